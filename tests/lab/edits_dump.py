"""What keepalived makes of a file: the dump that it logs at its start.

keepalived runs in namespaces of its own, whose links have no carrier. So it sends nothing, and its instances
stay in the state FAULT. It runs the file's scripts, so give it only files of our own generators.
"""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

SETUP = """
mount -t tmpfs run /run; mount -t tmpfs state /var/lib
for n in 0 1 2; do
    echo "link add eth$n address 02:00:00:00:00:1$n up type veth peer name end$n"
    echo "address add 172.16.$n.1/24 dev eth$n"
    echo "address add fe80::1/64 dev eth$n nodad"
done | ip -batch -
TMPDIR=/run exec timeout 60 "$@"
"""
STAMP = re.compile(r"^\w{3} \w{3} [ \d]\d [\d:]{8} \d{4}: ")
LAST_SECTION = "< Interfaces >"


def dump_of(file: Path) -> list[str] | None:
    """Return the lines of the dump of VRRP, or None if keepalived ends without one."""
    keepalived = [os.environ.get("KEEPALIVED", "keepalived"), "-n", "-l", "-G", "-d", "-P", "-f", file]
    command = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "sh", "-ec", SETUP, "sh"]
    with subprocess.Popen(
        [*command, *keepalived], stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as process:
        try:
            lines: list[str] = []
            for raw in process.stdout:
                line = STAMP.sub("", raw.decode(errors="replace").rstrip())
                if LAST_SECTION in line:
                    return lines
                if "< Global definitions >" in line or (lines and line.startswith((" ", "---"))):
                    lines.append(line.replace(str(file.parent), "."))
            return None
        finally:
            process.kill()


def blocks_of(dump: list[str]) -> list[list[str]]:
    """Return a dump in a form in which the order of blocks, and of the lines in each, does not count."""
    blocks: list[list[str]] = []
    for line in dump:
        if not line.startswith("  "):
            blocks.append([])
        blocks[-1].append(line)
    return sorted([block[0], *sorted(block[1:])] for block in blocks)
