"""The runbook's script that drains a server, restarts its application and brings it back."""

import os
import re
import textwrap
from pathlib import Path

from lab.chain import Chain

RUNBOOK = Path(__file__).parents[2] / "docs" / "runbook.md"
SERVERS = ("10.0.0.11", "10.0.0.12")
# The application is back when the daemon has noticed its absence.
SSH = """#!/bin/sh
rm {flag}
timeout 60 sh -c 'until keepalive-ctl servers --state down | grep -q MISC_CHECK; do sleep 0.2; done'
touch {flag}
"""


def test_the_server_is_up_when_the_script_ends(chain: Chain, tmp_path):
    script = re.search(r"(?m)^    #!/bin/sh\n(    .*\n)+", RUNBOOK.read_text())[0]
    flag, ssh = tmp_path / "running", tmp_path / "ssh"
    flag.touch()
    ssh.write_text(SSH.format(flag=flag))
    ssh.chmod(0o755)
    chain.node.route("10.0.0.0/24", "10.3.0.2")
    check = f'MISC_CHECK {{\nmisc_path "/usr/bin/test -e {flag}"\n}}'
    chain.daemon.config.write_text(
        "virtual_server 192.0.2.10 80 {\ndelay_loop 1\nlvs_sched wrr\nlvs_method NAT\nprotocol TCP\n"
        f"real_server {SERVERS[0]} 80 {{\nrise 6\n{check}\n}}\n"
        f"real_server {SERVERS[1]} 80 {{\n}}\n}}\n"
    )
    chain.daemon.start_and_wait()
    path = f"{tmp_path}:{Path(chain.daemon.program).parent}:{os.environ['PATH']}"
    text = textwrap.dedent(script)

    variables = (f"PATH={path}", f"KEEPALIVE_CONTROL={chain.daemon.control}")
    chain.node.output(["env", *variables, "sh", "-c", text, "deploy", SERVERS[0]])

    assert chain.daemon.status()["servers"]["alive"] == len(SERVERS)
    assert any(line.startswith("Removing service") for line in chain.daemon.lines())
