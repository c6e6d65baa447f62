"""The steps of the image test, performed inside the image.

    guest.py install COMMANDS PACKAGE NEWER-PACKAGE    until the node is ready for its first reboot
    guest.py reboot PACKAGE-OF-LINKS

A line `@@ {JSON}` is one step: its name, what it cost the clients, and what else the test wants to see.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

HERE: Final = Path(__file__).resolve().parent
UNIT: Final = "keepalive-py"
REAL_SERVER_UNIT: Final = "keepalive-py-realserver"
CONFIG: Final = Path("/etc/keepalived/keepalived.conf")
LOG: Final = Path("/run/load.log")
VIRTUAL_ADDRESS: Final = "192.0.2.10"
NETWORK_UNIT: Final = Path("/etc/systemd/system/test-network.service")
NETWORK: Final = f"""
[Unit]
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart={HERE}/network
[Install]
WantedBy=network-online.target multi-user.target
"""
NOTIFY: Final = Path("/etc/keepalived/notify")
NOTIFIED: Final = Path("/run/notified")
VRRP: Final = f"""
global_defs {{
    script_user root
    enable_script_security
}}
vrrp_instance web {{
    interface to0
    virtual_router_id 17
    priority 150
    advert_int 1
    virtual_ipaddress {{
        {VIRTUAL_ADDRESS}/32
    }}
    notify {NOTIFY}
}}
"""
LIMIT: Final = 300.0  # seconds for a condition
SETTLE: Final = 1.0  # seconds in which a step can still cut connections
CLIENT_TIMEOUT: Final = 5.0  # seconds, as in load.py


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)


def output(*command: str) -> str:
    return run(*command).stdout.strip()


def report(step: str, **facts: object) -> None:
    print("@@ " + json.dumps({"step": step, **facts}), flush=True)


def wait_until(condition: Callable[[], bool], what: str) -> None:
    end = time.monotonic() + LIMIT
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"{what}\n{output('journalctl', '--no-pager', '--lines=60')}")
        time.sleep(0.2)


def servers_in_table() -> int:
    try:
        return Path("/proc/net/ip_vs").read_text().count("  -> ") - 1  # the first is in the heading
    except FileNotFoundError:
        return 0


def measure(since: float) -> dict[str, float]:
    """Return what clients noticed since then; times in seconds in which this machine ran."""
    lost = failed = refused = 0
    longest, failing_since, last = 0.0, None, 0.0
    for line in LOG.read_text().splitlines():
        moment, start, end, kind, result = line.split()
        if float(moment) < since:
            continue
        if kind == "long-lived":
            lost += result != "opened"
            continue
        last = max(last, float(end))
        refused += result == "ConnectionRefusedError"
        failing_since = float(start) if failing_since is None else min(failing_since, float(start))
        longest = max(longest, last - failing_since)
        if result == "ok":
            failing_since = None
        else:
            failed += 1
    return {"lost": lost, "failed": failed, "refused": refused, "interruption": round(longest, 2)}


@contextmanager
def step(name: str) -> Iterator[dict[str, object]]:
    """Report the facts that the body collects, and what it cost the clients."""
    facts: dict[str, object] = {}
    start = time.monotonic()
    yield facts
    facts["seconds"] = round(time.monotonic() - start, 1)
    time.sleep(SETTLE)
    report(name, **facts, **measure(start))


def process() -> dict[str, str]:
    pid = output("systemctl", "show", "--property=MainPID", "--value", UNIT)
    return {"pid": pid, "name": Path(f"/proc/{pid}/comm").read_text().strip()}


def runs_keepalived() -> bool:
    """Return whether any process of keepalived is left."""
    return "/usr/sbin/keepalived" in output("sh", "-c", "readlink /proc/[0-9]*/exe").splitlines()


def wait_master() -> None:
    """Wait until a notify script was told that this node is master, which happens once after each start."""
    wait_until(lambda: NOTIFIED.exists() and " MASTER " in NOTIFIED.read_text(), "the node is master")
    NOTIFIED.unlink()


def install(commands: str, package: str, newer: str) -> None:
    """`commands` names a file with those of the README: install, configure, prepare the node, start, start a
    real server's agent, replace keepalived."""
    blocks = json.loads(Path(commands).read_text())
    done = run("sh", "-ec", f"cd {Path(package).parents[1]}; {blocks[0]}")
    report(
        "install",
        status=done.returncode,
        output=done.stdout[-2000:],
        active=output("systemctl", "is-active", UNIT),
    )

    run("systemctl", "disable", "keepalived")  # Debian enables it at the installation
    NETWORK_UNIT.write_text(NETWORK)
    run("systemctl", "enable", "--now", NETWORK_UNIT.name)
    configured = run("sh", "-ec", blocks[1])
    good = CONFIG.read_text().replace("10.0.0.11", "10.1.1.2").replace("10.0.0.12", "10.1.2.2")
    CONFIG.write_text(good)
    started = run("sh", "-ec", f"{blocks[2]}\n{blocks[3]}")
    agent = run("sh", "-ec", f"cd {Path(package).parent}; {blocks[4]}")
    report(
        "start",
        status=configured.returncode or started.returncode or agent.returncode,
        output=configured.stdout + started.stdout + agent.stdout[-1000:],
        servers=servers_in_table(),
        **process(),
    )
    wait_until(lambda: LOG.read_text().count("opened") >= 40, "clients are connected")

    with step("reload a broken file") as facts:
        CONFIG.write_text(good.replace("protocol TCP", "protocol TPC"))
        facts["status"] = run("systemctl", "reload", UNIT).returncode
        facts["output"] = output("systemctl", "status", "--no-pager", "--full", UNIT)
    CONFIG.write_text(good)
    with step("restart") as facts:
        facts["status"] = run("systemctl", "restart", UNIT).returncode

    NOTIFY.write_text(f'#!/bin/sh\necho "$@" >>{NOTIFIED}\n')
    NOTIFY.chmod(0o755)
    with step("reload with VRRP") as facts:
        CONFIG.write_text(VRRP + good)
        facts["status"] = run("systemctl", "reload", UNIT).returncode
        wait_master()
        run("ip", "address", "delete", f"{VIRTUAL_ADDRESS}/32", "dev", "lo")
    with step("upgrade") as facts:
        before = process()
        done = run("apt-get", "install", "--yes", newer)
        facts |= {"status": done.returncode, "output": done.stdout[-2000:]}
        facts |= {"version": output("keepalive-ctl", "version"), "before": before, "after": process()}
        facts["log"] = output("journalctl", "--no-pager", "--lines=25", f"--unit={UNIT}")

    NOTIFIED.unlink(missing_ok=True)
    *forth, back = (line.partition("#")[0].strip() for line in blocks[5].splitlines())
    for command in (back, *forth):
        with step(command) as facts:
            done = run(*command.split())
            facts |= {"status": done.returncode, "output": done.stdout}
            if "has taken over" in done.stdout:
                wait_master()
            facts["active"] = output("systemctl", "is-active", UNIT, "keepalived").split()
            facts["keepalived"] = runs_keepalived()
    # The owner of an address (RFC 9568) is master at once, so the next boot shows what is there first.
    CONFIG.write_text(CONFIG.read_text().replace("priority 150", "priority 255"))


def reboot(links: str) -> None:
    def wait_connections(since: float) -> None:
        wait_until(
            lambda: any(
                line.endswith("new ok") and float(line.split()[0]) > since
                for line in LOG.read_text().splitlines()
            ),
            "clients reach the virtual address",
        )

    wait_until(LOG.exists, "the network")
    wait_connections(0.0)
    units = ("systemctl", "is-active", UNIT, REAL_SERVER_UNIT)
    wait_until(lambda: "activating" not in output(*units), "the units have started")
    report(
        "reboot",
        active=output(*units).split(),
        failed_units=output("systemctl", "--failed", "--plain", "--no-legend"),
        alias=output("systemctl", "show", "--property=Id", "--value", "keepalived"),
        **process(),
        **measure(0.0),
    )

    # VRRP by keepalived, as in docs/migration.md. Both start again, with an empty table.
    complete = CONFIG.read_text()
    CONFIG.write_text(complete.partition("virtual_server")[0])
    run("systemctl", "reload", UNIT)
    empty = servers_in_table()
    run("systemctl", "stop", UNIT)
    CONFIG.write_text(complete)
    Path("/usr/local/lib/systemd/system/keepalived.service").unlink()  # as without the takeover
    run("systemctl", "daemon-reload")
    for name, options in ((UNIT, "--check"), ("keepalived", "--vrrp -p /run/keepalived_parent.pid")):
        defaults = Path("/etc/default", name)
        defaults.write_text(defaults.read_text().replace('DAEMON_ARGS="', f'DAEMON_ARGS="{options} '))
    start = time.monotonic()
    done = run("systemctl", "start", UNIT, "keepalived")
    wait_connections(start)
    report("VRRP by keepalived", status=done.returncode, servers_before=empty, **measure(start))
    time.sleep(CLIENT_TIMEOUT)  # for connections that began before the address was there

    run("ip", "address", "add", f"{VIRTUAL_ADDRESS}/32", "dev", "lo")
    run("systemctl", "stop", "keepalived")
    Path("/etc/default/keepalived").write_text("DAEMON_ARGS=--check\n")
    done = run("sh", "-ec", "keepalive-ctl takeover --back; keepalive-ctl takeover")
    report("takeover without VRRP", status=done.returncode, output=done.stdout)
    with step("install the links") as facts:
        before = process()
        done = run("apt-get", "install", "--yes", links)
        facts |= {
            "status": done.returncode,
            "output": done.stdout[-2000:],
            "before": before,
            "after": process(),
        }
    done = run("apt-get", "install", "--yes", "keepalived")
    report("a tool installs keepalived", status=done.returncode, output=done.stdout[-2000:])
    active = []
    for action in ("stop", "start"):
        run("systemctl", action, "keepalived")
        active.append(output("systemctl", "is-active", UNIT))
    report("rights", protected=output("systemctl", "show", "--property=ProtectSystem", "--value", UNIT))
    report("as keepalived", active=active, version=output("keepalived", "--version"), **process())

    with step("remove") as facts:
        done = run("apt-get", "remove", "--yes", UNIT)
        facts |= {"status": done.returncode, "output": done.stdout[-2000:], "servers": servers_in_table()}
    done = run("apt-get", "purge", "--yes", UNIT, f"{UNIT}-keepalived")
    left = output("find", "/etc", "/usr", "/var/lib", "/run", "-xdev", "-name", "*keepalive[-_]py*")
    report("purge", status=done.returncode, output=done.stdout[-2000:], left=left, servers=servers_in_table())


if __name__ == "__main__":
    {"install": install, "reboot": reboot}[sys.argv[1]](*sys.argv[2:])
