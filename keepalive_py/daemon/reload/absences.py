"""How something that a new configuration lacks would change the nature of what runs. Pure."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from typing import Final

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.tools.diff import service_name

__all__ = ["changes_by_absence"]

TEMPLATE_DEFAULT: Final = b"  # by default"  # cluster.conf.j2 marks its `protocol` so, below the head

Finding = tuple[Span | None, str]


def changes_by_absence(
    old: Config, new: Config, texts: Mapping[str, bytes], lost_file: str
) -> Iterator[Finding]:
    """Yield each change with its place. `texts` are the new files, `lost_file` a deleted side file."""
    yield from _turned_to_multicast(old, new)
    marked = {
        (path, head)
        for path, text in texts.items()
        if TEMPLATE_DEFAULT in text
        for head, line in enumerate(text.split(b"\n"))
        if line.endswith(TEMPLATE_DEFAULT) and line.split()[0] == b"protocol"
    }
    suspects = [vs for vs in new.virtual_servers if vs.unwritten or lost_file or marked]
    if not suspects:
        return
    running = {(_head(vs), vs.protocol): vs for vs in reversed(old.virtual_servers)}
    ended = dict(running.keys() - {(_head(vs), vs.protocol) for vs in new.virtual_servers})
    for vs in suspects:
        before = running.get((_head(vs), vs.protocol))
        if before is None:
            is_marked = vs.where is not None and (vs.where.file, vs.where.line) in marked
            if (is_marked or "protocol" in vs.unwritten) and (protocol := ended.get(_head(vs))):
                effect = f"so the running {protocol.name} service would be lost"
                text = f"no protocol is set: {service_name(vs)} is used, {effect}: add `protocol`"
                yield None if is_marked else vs.where, text
        elif "forwarding" in vs.unwritten and (method := _replaced_method(before, vs)):
            effect = f"{service_name(vs)} would turn from {method} to {vs.forwarding.value}"
            yield vs.where, f"no lb_kind is set, so {effect}: add `lb_kind`"
        elif lost_file and before.allow_list and not vs.allow_list:
            yield vs.where, f"without {lost_file}, {service_name(vs)} would admit all clients"


def _head(vs: VirtualServer) -> Hashable:
    return vs.endpoint or vs.group or (vs.fwmark, vs.family)


def _replaced_method(before: VirtualServer, vs: VirtualServer) -> str:
    """Return the method that the default would replace, or "". Servers may have their own."""
    old, new = (
        {each.endpoint.address: each.forwarding for each in (*one.real_servers, one.sorry_server) if each}
        for one in (before, vs)
    )
    methods = [old.get(address, before.forwarding) for address in new if new[address] is vs.forwarding]
    return next(
        (each.value for each in (methods if new else [before.forwarding]) if each != vs.forwarding), ""
    )


def _turned_to_multicast(old: Config, new: Config) -> Iterator[Finding]:
    unicast = [each for each in old.vrrp_instances.values() if each.unicast_peers]
    for each in new.vrrp_instances.values():
        if each.unicast_peers or each.unicast_fault_no_peer or not each.has_unicast_keyword:
            continue
        router = each.family, each.virtual_router_id, each.interface
        if any(
            other.name == each.name or (other.family, other.virtual_router_id, other.interface) == router
            for other in unicast
        ):
            advice = "add a peer, or remove all its keywords of unicast"
            yield (
                each.where,
                f"vrrp_instance {each.name} has no unicast_peer left, and would turn to multicast: {advice}",
            )
