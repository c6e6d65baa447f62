"""Build the VRRP sections of keepalived.data, the text dump that has keepalived's layout.

`data_lines` is the entry point. Each of the other generators yields the lines of one section or part.

They read two objects:

- An `Instance` has its `block` as written in the file, its resolved settings (`router`), the global
  definitions (`defs`), and its present `status`, which `vrrp/routers/status.py` builds.
- The `State` has the configuration, the result of each tracker by kind and name (`values`), and the names of
  the scripts that are `running`. Its `dump` has the interfaces and the states of the sync groups.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Final

from keepalive_py.config.vrrp_consistency import first_set
from keepalive_py.vrrp.dumps import State
from keepalive_py.vrrp.dumps.instance import Instance, instances, quoted, route_text
from keepalive_py.vrrp.protocol.settings import Authentication

Lines = Iterator[str]

AUTHENTICATION: Final = {
    Authentication.NONE: "none",
    Authentication.PASS: "SIMPLE_PASSWORD",
    Authentication.AH: "IPSEC_AH",
}
TRACKED: Final = {
    "interface": "interfaces",
    "script": "scripts",
    "file": "files",
    "process": "processes",
    "bfd": "BFDs",
}
# The titles of notify scripts that are not just the capitalized state. "" is the general `notify` script.
SCRIPT_TITLES: Final = {"": "Generic", "master_rx_lower_pri": "Master rx lower priority advert"}
SCRIPT_STATUS: Final = {None: "INIT", 0: "BAD", 1: "GOOD"}  # by the script's result; None: it has none yet
IFF_UP: Final = 0x1  # linux/if.h
IFF_RUNNING: Final = 0x40
LINK_FLAGS: Final = {IFF_UP: "UP", IFF_RUNNING: "RUNNING"}


def data_lines(state: State) -> Lines:
    all_instances = list(instances(state))
    yield from _section(
        "Static Routes", (f"     {route_text(route)}" for route in state.config.static_routes)
    )
    yield from _section("Static Rules", (f"     {rule.text}" for rule in state.config.static_rules))
    yield from _section(
        "VRRP Topology", (line for instance in all_instances for line in _instance(instance, state))
    )
    yield from _section("VRRP Sync groups", _groups(state, all_instances))
    yield from _section("VRRP Scripts", _scripts(state, all_instances))
    yield from _section("VRRP Track files", _files(state, all_instances))
    yield from _section("VRRP Track processes", _processes(state, all_instances))
    yield from _section("Interfaces", _links(state))


def _section(title: str, lines: Iterable[str]) -> Lines:
    return _titled(f"------< {title} >------", lines, "")


def _titled(title: str, lines: Iterable[str], indent: str = "     ") -> Lines:
    """Yield the title and the indented lines, or nothing if there are no lines."""
    for number, line in enumerate(lines):
        if number == 0:
            yield title
        yield indent + line


def _timestamp(seconds: float) -> str:
    date = time.strftime(f"%a %b %d %H:%M:%S.{int(seconds % 1 * 1e6):06} %Y", time.localtime(seconds))
    return f"{seconds:.6f} ({date})"


def _choose(value: object, yes: str, no: str) -> str:
    return yes if value else no


def _instance(instance: Instance, state: State) -> Lines:
    yield f" VRRP Instance = {instance.router.name}"
    for part in (
        _state(instance),
        _link(instance, state),
        _settings(instance),
        _addresses_and_routes(instance),
    ):
        yield from (f"   {line}" for line in part)
    for kind, title in TRACKED.items():
        comma = "," if kind in ("file", "process") else ""
        texts = (
            f"{tracker.name}{comma} weight {tracker.weight}{_choose(tracker.reverse, ' reverse', '')}"
            for tracker in instance.tracked(kind)
        )
        yield from _titled(f"   Tracked {title} :", texts)
    block = instance.block
    defs = instance.defs
    yield f"   Using smtp notification = {_choose(instance.sends_mail, 'yes', 'no')}"
    yield f"   Notify deleted = {_choose(block.notify_deleted, 'Deleted', 'Fault')}"
    for word, script in instance.scripts():
        yield f"   {SCRIPT_TITLES.get(word, word.capitalize())} state transition script = {quoted(script)}"
    notifies = first_set(block.notify_priority_changes, defs.vrrp_notify_priority_changes)
    yield f"   Notify priority changes = {_choose(notifies, 'true', 'false')}"


def _state(instance: Instance) -> Lines:
    status = instance.status
    router = instance.router
    yield f"VRRP Version = {router.version}"
    if status["group"]:
        yield f"Sync group = {status['group']}"
    yield f"State = {status['state']}"
    if status["state"] == "BACKUP":
        yield f"Master router = {status['master'] or '0.0.0.0'}"
        yield f"Master priority = {status['master_priority']}"
        if router.version == 3:
            yield f"Master advert int = {status['master_interval_seconds']:.2f} sec"
    yield f"Wantstate = {status['state']}"
    yield f"Number of interface and track script faults = {len(status['faults'])}"
    # `awaited` counts the trackers whose first result the router needs before it starts.
    yield f"Number of track scripts init = {status['awaited']}"
    yield f"Last transition = {_timestamp(status['changed_at'])}"
    timer = status["next_timer_seconds"]
    yield f"Read timeout = {'DISABLED' if timer is None else _timestamp(time.time() + timer)}"
    yield f"Master down timer = {int(status['master_down_seconds'] * 1e6)} usecs"


def _link(instance: Instance, state: State) -> Lines:
    block = instance.block
    interface = instance.status["own_interface"]
    if interface == block.interface:
        yield f"Interface = {interface}"
    else:
        if block.virtual_mac:
            has_link_up = any(
                link["name"] == interface and link["flags"] & IFF_UP for link in state.dump.links
            )
            is_up = _choose(has_link_up, "true", "false")
            from_base = _choose(block.transmit_from_base, "true", "false")
            yield f"Use VMAC, i/f name {interface}, is_up = {is_up}, xmit_base = {from_base}"
        yield f"Interface = {interface}, {_choose(block.virtual_mac, 'vmac', 'ipvlan')} on {block.interface}"
    yield f"Using src_ip = {instance.status['source'] or '0.0.0.0'}"
    if instance.router.group is not None:
        yield f"Multicast address {instance.router.group}"


def _settings(instance: Instance) -> Lines:
    block = instance.block
    router = instance.router
    status = instance.status
    yield f"Gratuitous ARP delay = {router.garp_delay:g}"
    yield f"Gratuitous ARP repeat = {router.garp_repeat}"
    yield f"Gratuitous ARP refresh = {router.garp_refresh:g}"
    yield f"Gratuitous ARP refresh repeat = {router.garp_refresh_repeat}"
    yield f"Gratuitous ARP lower priority delay = {router.garp_lower_prio_delay:g}"
    yield f"Gratuitous ARP lower priority repeat = {router.garp_lower_prio_repeat}"
    yield f"Down timer adverts = {router.down_timer_adverts}"
    for word, sends in (
        ("lower", not router.lower_prio_no_advert),
        ("higher", router.higher_prio_send_advert),
    ):
        yield f"Send advert after receive {word} priority advert = {_choose(sends, 'true', 'false')}"
    yield f"Virtual Router ID = {router.virtual_router_id}"
    yield f"Priority = {router.priority}"
    yield f"Effective priority = {status['effective_priority']}"
    yield f"Total priority = {status['total_priority']}"
    interval = router.advert_interval
    yield "Advert interval = " + (
        f"{interval:g} sec" if router.version == 2 else f"{interval * 1000:g} milli-sec"
    )
    yield f"Accept = {_choose(block.accept, 'enabled', 'disabled')}"
    yield f"Preempt = {_choose(router.preempt, 'enabled', 'disabled')}"
    if router.preempt_delay:
        yield f"Preempt delay = {router.preempt_delay:g} secs"
    yield f"Promote_secondaries = {_choose(block.promote_secondaries, 'enabled', 'disabled')}"
    if router.version == 2:
        yield f"Authentication type = {AUTHENTICATION[router.authentication]}"
    if block.hmac is not None:
        yield "Authentication extension = HMAC-SHA256-128"


def _addresses_and_routes(instance: Instance) -> Lines:
    block = instance.block
    router = instance.router
    addresses, excluded = instance.addresses()
    yield from _titled(f"Virtual IP ({len(addresses)}):", addresses, "  ")
    yield from _titled("Virtual IP Excluded :", excluded, "  ")
    if router.peers:
        yield f"Unicast TTL = {255 if router.ttl is None else router.ttl}"
        yield f"Check unicast src : {_choose(router.checks_source, 'yes', 'no')}"
        peers = (f"{peer.address} min_ttl {peer.min_ttl} max_ttl {peer.max_ttl}" for peer in router.peers)
        yield from _titled("Unicast Peer :", peers, "  ")
        compatibility = {None: "no", True: "config", False: "never"}[router.old_unicast_checksum]
        yield f"Unicast checksum compatibility = {compatibility}"
    yield from _titled("Virtual Routes :", map(route_text, block.virtual_routes), "  ")
    yield from _titled("Virtual Rules :", (rule.text for rule in block.virtual_rules), "  ")


def _groups(state: State, all_instances: list[Instance]) -> Lines:
    for group in state.settings.groups:
        members = [instance.status for instance in all_instances if instance.router.name in group.members]
        faults = sum(bool(status["faults"]) for status in members)
        waiting = sum(bool(status["awaited"]) for status in members)
        yield f" VRRP Sync Group = {group.name}, {state.dump.status.groups.get(group.name, 'INIT')}"
        yield f"   Num member fault {faults}, num member init {waiting}"
        yield from _titled("   VRRP member instances :", group.members)
        defs = state.config.global_defs
        group_setting = state.config.vrrp_groups[group.name].smtp_alert
        sends_mail = first_set(group_setting, defs.smtp_alert_vrrp, defs.smtp_alert, False)
        yield f"   Using smtp notification = {_choose(sends_mail, 'yes', 'no')}"


def _tracking_instances(all_instances: list[Instance], kind: str, name: str) -> Lines:
    users = (
        f"{instance.router.name}, weight {tracked.weight}"
        for instance in all_instances
        for tracked in instance.tracked(kind)
        if tracked.name == name
    )
    return _titled("   Tracking instances :", users)


def _scripts(state: State, all_instances: list[Instance]) -> Lines:
    for name, script in state.config.vrrp_scripts.items():
        yield f" VRRP Script = {name}"
        yield f"   Command = {quoted(script.script)}"
        yield f"   Interval = {script.interval:g} sec"
        yield f"   Timeout = {script.timeout or 0:g} sec"
        yield f"   Weight = {script.weight}{_choose(script.reverse, ' reverse', '')}"
        yield f"   Rise = {script.rise}"
        yield f"   Fall = {script.fall}"
        yield f"   Status = {SCRIPT_STATUS[state.values.get(('script', name))]}"
        yield from _tracking_instances(all_instances, "script", name)
        yield f"   State = {_choose(name in state.running, 'running', 'idle')}"


def _files(state: State, all_instances: list[Instance]) -> Lines:
    for name, file in state.config.track_files.items():
        if ("file", name) in state.values:
            yield f" Track file = {name}"
            yield f"   File = {file.path}"
            yield f"   Status = {state.values['file', name]}"
            yield f"   Weight = {file.weight}{_choose(file.reverse, ' reverse', '')}"
            yield from _tracking_instances(all_instances, "file", name)


def _processes(state: State, all_instances: list[Instance]) -> Lines:
    for name, process in state.config.vrrp_processes.items():
        yield f" VRRP Track process = {name}"
        yield f"   Process = {process.process}"
        yield f"   Min processes = {process.quorum}"
        yield f"   Have quorum = {_choose(state.values.get(('process', name)), 'true', 'false')}"
        yield f"   Weight = {process.weight}{_choose(process.reverse, ' reverse', '')}"
        yield from _tracking_instances(all_instances, "process", name)


def _links(state: State) -> Lines:
    for link in state.dump.links:
        yield f" Name = {link['name']}"
        yield f"   index = {link['ifindex']}"
        for version in (4, 6):
            addresses = (address for address in link["addresses"] if (":" in address) == (version == 6))
            yield f"   IPv{version} address = {next(addresses, '(none)')}"
        yield f"   MAC = {link['hardware_address']}"
        yield "   State = " + ", ".join(
            _choose(link["flags"] & bit, "", "not ") + word for bit, word in LINK_FLAGS.items()
        )
        yield f"   MTU = {link['mtu']}"
