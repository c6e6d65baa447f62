"""Run the files, commands and outputs of a guide, on machines with a systemd of their own.

With KEEPALIVE_PRINT=1 and `-s` it prints each output that differs from the page, and goes on.
"""

import contextlib
import os
import re
import time
from pathlib import Path

from keepalive_py.lab.namespace import Namespace, link
from lab.debian import LONG, Machine

STEP = re.compile(r"(?ms)^```(diff)?\n(.*?)^```|^    (\w+)# ([^\n]*)\n((?:    (?!\w+# )[^\n]*\n)*)")
FILE = "/etc/keepalived/keepalived.conf"
ADDRESSES = {"node1": 1, "node2": 2, "server1": 11, "server2": 12, "server3": 13}
# What differs in each run: version, process, digests, dates, and ages with the counter in front of them.
VARIABLE = re.compile(
    r"(?<=keepalive-py )\d\S+|pid \d+|digest \w+|since \S+ \S+|(\d+ +)?\b([\d.]+ ?[sm]\b ?)+"
)


@contextlib.contextmanager
def machines(tmp_path, names):
    with contextlib.ExitStack() as stack:
        made = {name: stack.enter_context(contextlib.closing(Machine(name, tmp_path))) for name in names}
        router, client = (
            stack.enter_context(contextlib.closing(Namespace(name))) for name in ("router", "client")
        )
        router.ip("link add bridge up type bridge forward_delay 0", "address add 10.0.0.254/24 dev bridge")
        router.sysctl("net.ipv4.ip_forward", 1)
        link(router, "out", client, "eth0")
        router.ip("address add 198.51.100.1/24 dev out")
        client.ip("address add 198.51.100.7/24 dev eth0", "route add default via 198.51.100.1")
        for name in names:
            link(router, name, made[name].namespace, "eth0")
            router.ip(f"link set {name} master bridge")
            made[name].namespace.ip(
                f"address add 10.0.0.{ADDRESSES[name]}/24 dev eth0", "route add default via 10.0.0.254"
            )
        shells = {name: [machine.shell] for name, machine in made.items()}
        shells["servers"] = [made[name].shell for name in names if "server" in name]
        shells["nodes"] = [made[name].shell for name in names if "node" in name]
        shells["client"] = [lambda command: client.output(["bash", "-c", f"{command}; true"])]
        nodes = [made[name] for name in names if "node" in name]
        for node in nodes:
            node.shell("apt-get install -y ./keepalive-py_*.deb")
        yield nodes, shells


def changed(text, diff):
    old, new = ("".join(line[1:] for line in diff.splitlines(True) if line[0] != other) for other in "+-")
    assert text.count(old) == 1, old
    return text.replace(old, new)


def words(output):
    return VARIABLE.sub("*", output).split()


def expect(shell, command, expected):
    """Checks and VRRP take their time, so commands that only look are repeated. One that counts
    failed requests is not."""
    is_printed = "KEEPALIVE_PRINT" in os.environ
    is_once = "reload" in command or "failed" in command or not expected
    end = time.monotonic() + (0 if is_once else 12 if is_printed else LONG)
    while words(output := shell(command)) != words(expected) and time.monotonic() < end:
        time.sleep(0.5)
    if is_printed and words(output) != words(expected):
        print(f"# {command}\n{output}")
    else:
        assert words(output) == words(expected), command


def follow(page, tmp_path, *names):
    """Return the last configuration."""
    guide, text = (Path(__file__).parents[2] / page).read_text().partition("\n## ")[2], ""
    with machines(tmp_path, names) as (nodes, shells):
        for is_diff, block, name, command, expected in STEP.findall(
            re.sub(r"(?s)```python.*?```", "", guide)
        ):
            if block:
                text = changed(text, block) if is_diff else block
                for node in nodes:
                    node.write(FILE, text)
            for shell in shells.get(name, ()):
                expect(shell, command, expected)
    return text
