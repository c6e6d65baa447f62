"""Ask the operator for a `rule` where several services share an address that BGP announces. Pure.

The `rule` says how many services of an address must work for the address to stay announced. With a single
site, the address should stay announced while any port works. With several sites, the address should be
withdrawn when one port fails, so that its clients move to another site. The daemon cannot know which case
applies, so it only shows a note. Any `rule` in `bgp_announcer` removes the note, even `rule auto`.

With session replication and a rendered file of the routing daemon, the default suits both cases: it lowers
the route instead of withdrawing it, and the connections that move go on. So there is no note then.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.net import Address
from keepalive_py.problem import Problem, Severity, merged

__all__ = ["addresses_of", "rule_notes", "rule_requests"]

WHAT: Final = "has several services and no `rule`, so the failure of one can move the clients of the others"
REMEDY: Final = (
    "in bgp_announcer, set `rule any` for one site, `rule all` if another site can take over, "
    "or `rule auto` to keep the default"
)


def rule_requests(config: Config) -> list[Problem]:
    """Return a list with one merged note for all addresses that lack a rule, or an empty list."""
    notes = []
    replicates = session_replication_of(config.extensions) is not None
    for block in config.extensions.get("bgp_announcer", ()):
        if not isinstance(block, BgpAnnouncer) or block.has_rule:
            continue
        if not (replicates and block.describes_routing_daemon):
            for address in _shared_addresses(config, block):
                notes.append(Problem("rule_not_chosen", WHAT, f"VIP {address}", "", REMEDY, Severity.NOTE))
    return merged(notes)


def rule_notes(config: Config | None) -> list[str]:
    """Return the notes of `rule_requests` as lines of text, for the configuration test (`-t`) and a
    reload."""
    return [] if config is None else [f"{note}; {note.remedy}" for note in rule_requests(config)]


def addresses_of(vs: VirtualServer, config: Config) -> list[Address]:
    """Return the address of a virtual server, or those of its group, each once."""
    return list(dict.fromkeys(vs.addresses(config.members_of(vs))))


def _shared_addresses(config: Config, block: BgpAnnouncer) -> list[Address]:
    """Return the announced addresses that depend on several services, and have no rule of their own."""
    counts = Counter(address for vs in config.virtual_servers for address in addresses_of(vs, config))
    announced = {
        address: count
        for address, count in counts.items()
        if any(address in prefix for prefix in block.prefixes)
    }
    # A `vip` block announces its address even outside the prefixes. If it lists services, only those count.
    for vip in block.vips:
        if vip.rule is None:
            announced[vip.address] = len(vip.services) or counts[vip.address]
        else:
            announced.pop(vip.address, None)
    return [address for address, count in announced.items() if count > 1]
