"""Finds lines whose absence in a new configuration would silently change what runs. Pure.

`reload_checks` refuses a reload with one of these findings. The last two are damage:

| absent | effect |
|---|---|
| the last `unicast_peer` | a VRRP instance turns to multicast |
| `protocol` | a UDP service, for example, is replaced by a TCP service |
| `lb_kind` | a service gets the default forwarding method |

`VirtualServer.unwritten` names the settings for which a block has no line. A template can hide such an
absence by writing its own default, so it marks that line with the comment DEFAULT_MARKER.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.config.template_markers import DEFAULT_MARKER
from keepalive_py.config.tools.diff import service_title
from keepalive_py.net import Address, Protocol

__all__ = ["changes_by_absence", "turned_to_multicast"]

Finding = tuple[Span | None, str]  # the place in a file, and the message


def changes_by_absence(old: Config, new: Config, texts: Mapping[str, bytes]) -> Iterator[Finding]:
    """Yield each change of a service with its location. `texts` are the new files by path."""
    template_defaults = set(_blocks_with_default_protocol(texts))
    suspects = [vs for vs in new.virtual_servers if vs.unwritten or template_defaults]
    if not suspects:
        return
    # The list is reversed so that the first of several equal virtual servers wins in the dict.
    running = {vs.identity: vs for vs in reversed(old.virtual_servers)}
    removed = running.keys() - {vs.identity for vs in new.virtual_servers}
    removed_protocols = {gone.head: gone.protocol for gone in removed if gone.head.fwmark is None}
    for vs in suspects:
        before = running.get(vs.identity)
        if before is None:
            if removed_protocol := removed_protocols.get(vs.head):
                yield from _forgotten_protocol(vs, removed_protocol, template_defaults)
            continue
        method = _replaced_method(before, vs) if "forwarding" in vs.unwritten else ""
        if method:
            effect = f"{service_title(vs)} would turn from {method} to {vs.forwarding.value}"
            yield vs.where, f"no lb_kind is set, so {effect}: add `lb_kind`"


def _forgotten_protocol(
    vs: VirtualServer, removed_protocol: Protocol, template_defaults: Container[tuple[str, int]]
) -> Iterator[Finding]:
    """Report `vs`, which replaces a service with `removed_protocol`, if its protocol is only a default."""
    is_from_template = vs.where is not None and (vs.where.file, vs.where.line) in template_defaults
    if is_from_template or "protocol" in vs.unwritten:
        effect = f"so the running {removed_protocol.name} service would be lost"
        text = f"no protocol is set: {service_title(vs)} is used, {effect}: add `protocol`"
        where = None if is_from_template else vs.where  # the mistake is in the template's values then
        yield where, text


def _blocks_with_default_protocol(texts: Mapping[str, bytes]) -> Iterator[tuple[str, int]]:
    """Yield the file and first line of each virtual server to which the template has given its protocol."""
    marker = DEFAULT_MARKER.encode()
    for path, text in texts.items():
        if marker not in text:
            continue
        for number, line in enumerate(text.split(b"\n"), 1):
            if line.endswith(marker) and line.split()[0] == b"protocol":
                yield path, number - 1  # the template writes it right below the block's first line


def _replaced_method(before: VirtualServer, vs: VirtualServer) -> str:
    """Return the running forwarding method that the default of `vs` would replace, or "".

    A real server can have a method of its own, so the servers are compared one by one.
    """
    old_methods = _methods_by_server(before)
    new_methods = _methods_by_server(vs)
    if not new_methods:
        return "" if before.forwarding is vs.forwarding else before.forwarding.value
    for address, method in new_methods.items():
        old_method = old_methods.get(address, before.forwarding)
        if method is vs.forwarding and old_method is not method:
            return old_method.value
    return ""


def _methods_by_server(vs: VirtualServer) -> dict[Address, Forwarding]:
    servers = (*vs.real_servers, vs.sorry_server)
    return {server.endpoint.address: server.forwarding for server in servers if server}


def turned_to_multicast(old: Config, new: Config) -> Iterator[Finding]:
    """Yield the VRRP instances that have lost their last unicast peer, but still have keywords of unicast."""
    unicast = [instance for instance in old.vrrp_instances.values() if instance.unicast_peers]
    for instance in new.vrrp_instances.values():
        # With `unicast_fault_no_peer`, an instance without peers goes to FAULT instead of multicast.
        if instance.unicast_peers or instance.unicast_fault_no_peer or not instance.has_unicast_keyword:
            continue
        if any(_is_same_router(instance, other) for other in unicast):
            what = f"vrrp_instance {instance.name} has no unicast_peer left, and would turn to multicast"
            yield instance.where, f"{what}: add a peer, or remove all its keywords of unicast"


def _is_same_router(one: VrrpInstance, other: VrrpInstance) -> bool:
    if one.name == other.name:
        return True
    is_same_link = one.family is other.family and one.interface == other.interface
    return is_same_link and one.virtual_router_id == other.virtual_router_id
