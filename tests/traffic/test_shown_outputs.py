"""The commands and outputs in the `console` blocks of the manual, on a node with real traffic.

With KEEPALIVE_PRINT=1 it writes the present outputs into the pages.
"""

import os
import re
import textwrap
from pathlib import Path

import pytest
from lab.chain import Chain

from keepalive_py.lab.waiting import eventually

ROOT = Path(__file__).parents[2]
FILE = "/etc/keepalived/keepalived.conf"
STEP = re.compile(r"(?m)^( *)lb1# (.*)\n((?:(?! *(?:lb1# |```)).*\n)*)")
# What differs in each run: version, host, process, digests, dates and durations.
VARIABLE = re.compile(
    r"hold-[0-9a-f]{6}|"
    r"(?<=keepalive-py )\d\S+ on \S+|pid \d+|\b[0-9a-f]{16}\b|"
    r"\d{4}-\d\d-\d\d|\d\d:\d\d:\d\d|\b([\d.]+ ?[mµ]?[smh]\b ?)+"
)
SERVERS = ("10.0.0.11", "10.0.0.12", "10.0.0.13")


def configuration(servers):
    check = "TCP_CHECK {\n retry 0\n }"
    blocks = "".join(f"    real_server {each} 80 {{\n        weight 1\n{check}\n}}\n" for each in servers)
    settings = "delay_loop 600\nwarmup 0\nlvs_sched wrr\nlvs_method NAT\nprotocol TCP"
    return f"virtual_server 192.0.2.10 80 {{\n{settings}\n{blocks}}}\n"


@pytest.mark.parametrize(
    ("page", "servers"),
    [("docs/runbook.md", 3), ("docs/control.md", 3), ("docs/config.md", 3)],
)
def test_the_page_shows_what_the_commands_print(chain: Chain, page, servers):
    chain.server.add_addresses("up", *SERVERS)
    for host, gateway in ((chain.node, "10.3.0.2"), (chain.back, "10.4.0.2")):
        host.route("10.0.0.0/24", gateway)
    listeners = [chain.open(chain.server, 4) for _ in SERVERS[:2]]
    for listener, address in zip(listeners, SERVERS, strict=False):
        listener.bind((address, 80))
        listener.listen()
    chain.node.add_addresses("lo", "192.0.2.10")
    chain.daemon.config.write_text(configuration(SERVERS[:servers]))
    chain.daemon.start_and_wait()
    is_result = re.compile(r"success\.$|^Removing service").search
    eventually(
        lambda: len([*filter(is_result, chain.daemon.lines())]) == servers, within=60, what=chain.daemon.tail
    )
    path = f"{Path(chain.daemon.program).parent}:{os.environ['PATH']}"

    def printed(step):
        indent, command, _ = step.groups()
        command = f"{command.replace(FILE, str(chain.daemon.config))} 2>&1; true"
        variables = (f"PATH={path}", f"KEEPALIVE_CONTROL={chain.daemon.control}")
        output = chain.node.output(["env", *variables, "sh", "-c", command])
        return f"{indent}lb1# {step[2]}\n" + textwrap.indent(
            output.replace(str(chain.daemon.config), FILE), indent
        )

    shown = (ROOT / page).read_text()
    now = STEP.sub(printed, shown)
    if os.environ.get("KEEPALIVE_PRINT"):
        (ROOT / page).write_text(now)
    else:
        assert "lb1# " in shown
        assert VARIABLE.sub("*", now).split() == VARIABLE.sub("*", shown).split()
