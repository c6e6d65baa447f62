"""What two nodes with VRRP go through: a configuration of each kind, and the steps."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from keepalive_py.lab.waiting import eventually
from lab.vrrp_pair import Pair

__all__ = ["SCENARIOS", "Scenario"]

INSTANCE = """\
vrrp_instance {name} {{
 interface eth0
 virtual_router_id {number}
 priority {priority}
 {options}
 virtual_ipaddress {{
  {addresses}
 }}
}}
"""
HMAC = f"auth_hmac {{\n key 1 {'x' * 32}\n active_key 1\n}}"
PASSWORD = "authentication {{\n auth_type {}\n auth_pass secret\n}}"
NOTIFY = "notify NOTIFY\n"
MANY = "\n".join(f"10.1.0.{number}/16" for number in range(1, 101))
MORE = "\n".join(f"10.2.{number // 250}.{number % 250 + 1}/16" for number in range(900))
SCRIPT = 'vrrp_script good {{\n script "/usr/bin/test -e DIRECTORY/good"\n interval 1\n weight {}\n}}\n'
TRACK_SCRIPT = "track_script {\n good\n}"
OWNER = 255

Configuration = Callable[[int], str]
Steps = Callable[[str], None]  # with the name of the step that both nodes have finished


class Scenario(NamedTuple):
    """`configuration` returns the text for a priority: 150 on the first node, 100 on the second. `SELF`,
    `PEER`, `DIRECTORY` and `NOTIFY` stand for addresses and paths of the node. `play` goes through the
    steps."""

    configuration: Configuration
    play: Callable[[Pair, Steps], None]


def instance(
    options: str = "",
    addresses: str = "10.0.0.100/24",
    *,
    name: str = "V",
    number: int = 51,
    notifies: bool = True,
) -> Configuration:
    more = NOTIFY * notifies + options
    return lambda priority: INSTANCE.format(
        name=name, number=number, priority=priority, options=more, addresses=addresses
    )


def several(count: int) -> Configuration:
    """The first ten have a script: hundreds of processes at the same moment would delay all nodes."""
    return lambda priority: "".join(
        instance("", f"10.0.1.{number}/32", name=f"V{number}", number=number, notifies=number <= 10)(priority)
        for number in range(1, count + 1)
    )


def group(priority: int) -> str:
    return several(2)(priority) + "vrrp_sync_group G {\n group {\n V1\n V2\n }\n notify NOTIFY\n}\n"


def group_with_script(priority: int) -> str:
    """One member depends on a script."""
    first = instance(TRACK_SCRIPT, "10.0.1.1/32", name="V1", number=1)(priority)
    second = instance("", "10.0.1.2/32", name="V2", number=2)(priority)
    return SCRIPT.format(0) + first + second + "vrrp_sync_group G {\n group {\n V1\n V2\n }\n}\n"


def with_script(weight: int) -> Configuration:
    options = f"{TRACK_SCRIPT}\nnotify_priority_changes"
    return lambda priority: SCRIPT.format(weight) + instance(options)(priority)


def fast(priority: int) -> str:
    """Keepalived has the real-time priority of ours: a busy machine delays its adverts by more than 0.3 s
    otherwise, and the other node takes over. With that priority and the default limit, the kernel kills
    keepalived's VRRP process when it runs for 10 ms without a pause, and its successor starts as a backup."""
    real_time = "global_defs {\n vrrp_rt_priority 10\n vrrp_rlimit_rttime 10000000\n}\n"
    return real_time + instance("version 3\nadvert_int 0.1")(priority)


def owner(priority: int) -> str:
    """The first node has priority 255, and nobody can reach the address."""
    return instance("no_accept")(OWNER if priority > 100 else priority)


# ------------------------------------------------------------ steps


def start_both(pair: Pair, steps: Steps) -> None:
    pair.a.daemon.start()
    pair.wait("MASTER", "")
    pair.b.daemon.start()
    pair.wait("MASTER", "BACKUP")
    steps("both started")


def restart(pair: Pair, steps: Steps, *, preempts: bool = True) -> None:
    """Stop and start the better node, and kill it."""
    start_both(pair, steps)
    pair.a.daemon.stop()
    pair.wait("STOP", "MASTER")
    steps("a stopped")
    pair.a.daemon.start()
    pair.wait(*(("MASTER", "BACKUP") if preempts else ("BACKUP", "MASTER")))
    steps("a started again")
    pair.a.kill()
    pair.wait("", "MASTER")
    steps("a killed")


def restart_without_preemption(pair: Pair, steps: Steps) -> None:
    restart(pair, steps, preempts=False)


def restart_with_crossing_adverts(pair: Pair, steps: Steps) -> None:
    """Adverts of the old master are on their way while hundreds of instances preempt, or a fast one. Their
    number depends on the load of the machine: 0 to 16 in runs of two keepaliveds."""
    pair.a.ignored_events.add("MASTER_RX_LOWER_PRI")
    restart(pair, steps)


def cut_cable(pair: Pair, steps: Steps) -> None:
    start_both(pair, steps)
    pair.a.set_cable("down")
    pair.wait("FAULT", "MASTER")
    steps("link of a down")
    pair.a.set_cable("up")
    pair.wait("MASTER", "BACKUP")
    steps("link of a up")


def fail_script(pair: Pair, steps: Steps, *, state: str = "FAULT") -> None:
    for node in (pair.a, pair.b):
        (node.directory / "good").touch()
    start_both(pair, steps)
    (pair.a.directory / "good").unlink()
    pair.wait(state, "MASTER")
    steps("script of a failed")
    (pair.a.directory / "good").touch()
    pair.wait("MASTER", "BACKUP")
    steps("script of a succeeded")


def fail_weighted_script(pair: Pair, steps: Steps) -> None:
    fail_script(pair, steps, state="BACKUP")


def reload(pair: Pair, steps: Steps) -> None:
    """Change the priority, an address of both nodes, and the name."""
    start_both(pair, steps)
    configure = pair.a.configure
    configure(instance()(50))
    pair.a.daemon.reload()
    pair.wait("BACKUP", "MASTER")
    steps("a has priority 50")
    configure(instance()(150))
    pair.a.daemon.reload()
    pair.wait("MASTER", "BACKUP")
    steps("a has priority 150")
    for node, priority in ((pair.b, 100), (pair.a, 150)):
        node.configure(instance(addresses="10.0.0.101/24")(priority))
        node.daemon.reload()
    pair.a.wait_for_address("10.0.0.101/24 eth0")
    steps("another address")
    more = "virtual_ipaddress_excluded {\n10.0.0.102/24\n}"
    configure(instance(more, "10.0.0.101/24", name="W")(150))
    pair.a.daemon.reload()
    pair.a.wait_for_address("10.0.0.102/24 eth0")
    steps("a has another name")
    pair.a.daemon.stop()
    pair.wait("", "MASTER")
    steps("a stopped")


def reload_mistake(pair: Pair, steps: Steps) -> None:
    """Reload a file in which a value is missing. A backup of this scenario takes over after 0.8 s."""
    start_both(pair, steps)
    pair.a.configure("vrrp_instance V {\n interface eth0\n virtual_router_id\n}\n")
    daemon = pair.a.daemon
    daemon.reload()
    eventually(
        lambda: daemon.exit_status() is not None or "Reload refused" in daemon.log.read_text(),
        within=60,
        what="the end of the reload",
    )
    time.sleep(1.5)
    steps("mistake")


SCENARIOS: dict[str, Scenario] = {
    "plain": Scenario(instance(), restart),
    "PASS": Scenario(instance(PASSWORD.format("PASS"), "10.0.0.100/24\n10.0.0.101/24 label eth0:1"), restart),
    "AH": Scenario(instance("state BACKUP\n" + PASSWORD.format("AH")), restart),
    "HMAC": Scenario(instance(HMAC), restart),
    "HMAC, version 3": Scenario(
        instance(f"version 3\nunicast_src_ip SELF\nunicast_peer {{\n PEER\n}}\n{HMAC}"), restart
    ),
    "HMAC, IPv6": Scenario(instance(HMAC, "fe80::100/64\n2001:db8::100/64"), restart),
    "unicast": Scenario(instance("unicast_src_ip SELF\nunicast_peer {\n PEER\n}"), restart),
    "version 3": Scenario(instance("version 3\nadvert_int 0.5"), restart),
    "0.1 s": Scenario(fast, restart_with_crossing_adverts),
    "IPv6": Scenario(instance("advert_int 0.5", "fe80::100/64\n2001:db8::100/64"), restart),
    "VMAC": Scenario(instance("use_vmac"), restart),
    "nopreempt": Scenario(instance("state BACKUP\nnopreempt"), restart_without_preemption),
    "preempt_delay": Scenario(instance("state BACKUP\npreempt_delay 2"), restart),
    "priority 255": Scenario(owner, restart),
    "sync group": Scenario(group, restart),
    "100 instances": Scenario(several(100), restart),
    "255 instances": Scenario(several(255), restart_with_crossing_adverts),
    "100 addresses": Scenario(instance(addresses=MANY), restart),
    "1000 addresses": Scenario(instance("virtual_ipaddress_excluded {\n" + MORE + "\n}", MANY), restart),
    "routes": Scenario(
        instance(
            "virtual_routes {\n10.9.0.0/16 via 10.0.0.2 dev eth0 metric 5\n}\n"
            "virtual_rules {\nfrom 10.0.0.100 table 100 priority 5\n}"
        ),
        restart,
    ),
    "link": Scenario(instance("track_interface {\n lo\n}"), cut_cable),
    "link of a VMAC": Scenario(instance("use_vmac"), cut_cable),
    "link of a group": Scenario(group, cut_cable),
    "script": Scenario(with_script(0), fail_script),
    "script with weight": Scenario(with_script(-60), fail_weighted_script),
    "script of a group": Scenario(group_with_script, fail_script),
    "reload": Scenario(instance(), reload),
    "mistake": Scenario(instance("version 3\nadvert_int 0.2"), reload_mistake),
}
