"""A VRRP pair with IPVS inside the image. This machine is the node lb1, and a namespace is the node lb2."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path
from typing import Final

from guest import CONFIG, HERE, LOG, VIRTUAL_ADDRESS, output, run, wait_until

NODES: Final = ("lb1", "lb2")
SECOND_CONFIG: Final = CONFIG.with_name("lb2.conf")
SECOND_OPTIONS: Final = f"-f {SECOND_CONFIG} -p /run/lb2.pid -c /run/lb2-checkers.pid -r /run/lb2-vrrp.pid"
SERVED_IN_A_ROW: Final = 10  # new connections that show that a node serves


def shell(command: str) -> str:
    """Run a command that has to succeed, and return its output."""
    done = run("bash", "-ec", command)
    if done.returncode:
        raise RuntimeError(f"`{command}` exits with {done.returncode}:\n{done.stdout}")
    return done.stdout


def configuration(priority: int, more: str) -> str:
    servers = "".join(f"real_server 10.1.0.{number} 80 {{\nTCP_CHECK {{\n}}\n}}\n" for number in (21, 22))
    return f"""
vrrp_instance web {{
    interface eth0
    virtual_router_id 17
    priority {priority}
    advert_int 1
    virtual_ipaddress {{
        {VIRTUAL_ADDRESS}/32
    }}
}}
virtual_server {VIRTUAL_ADDRESS} 80 {{
    lvs_sched rr
    lvs_method DR
    protocol TCP
    {more}
    {servers}
}}
"""


def prepare(more: str = "") -> None:
    """Start the network and the clients, and configure both nodes. `more` has lines for the service."""
    subprocess.run([HERE / "pair-network"], check=True)
    CONFIG.parent.mkdir(exist_ok=True)
    CONFIG.write_text(configuration(150, more))
    SECOND_CONFIG.write_text(configuration(100, more))


def masters() -> list[str]:
    """Return the nodes that have the virtual address."""
    addresses = (output("ip", "-brief", "address"), output("ip", "-n", "lb2", "-brief", "address"))
    return [node for node, listed in zip(NODES, addresses, strict=True) if f"{VIRTUAL_ADDRESS}/" in listed]


def serves_since(moment: float) -> bool:
    """Tell whether exactly one node is master, and the latest connections since that moment have worked."""
    rows = (line.split() for line in LOG.read_text().splitlines())
    results = [row[4] for row in rows if len(row) == 5 and row[3] == "new" and float(row[0]) > moment]
    return results[-SERVED_IN_A_ROW:] == ["ok"] * SERVED_IN_A_ROW and len(masters()) == 1


def wait_settled() -> None:
    """Wait until lb1 serves, and all long-lived connections are open again."""
    start = time.monotonic()

    def is_settled() -> bool:
        recent = [line for line in LOG.read_text().splitlines() if float(line.split()[0]) > start]
        unusual = [float(line.split()[0]) for line in recent if not line.endswith("new ok")]
        # A client notices a dead connection within a pause and a timeout of load.py.
        is_quiet = time.monotonic() > max(unusual, default=start) + 7.0
        return is_quiet and masters() == ["lb1"] and serves_since(start)

    wait_until(is_settled, "lb1 serves all clients")


def write(path: str, text: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)
