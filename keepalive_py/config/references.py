"""The interfaces, addresses and files that a configuration expects of its host. Pure.

Before a reload, the daemon looks these up on the host (`host_lookups` and `host_addresses` in
`daemon/reload/`). An empty name stands for a setting that is not written, and the callers skip it.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

from keepalive_py.config.blocks.vrrp.used_interfaces import used_interfaces
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.model import Config, GlobalDefs, VirtualServer
from keepalive_py.config.schema.declarations import Keyword, keywords_of
from keepalive_py.config.schema.value_types import Block, HostFile, HostInterface
from keepalive_py.net import Address

__all__ = ["InterfaceAddress", "Reference", "ipv6_addresses", "own_interfaces", "references"]


class Reference(NamedTuple):
    """Something that a configuration names, and that the host has to provide."""

    kind: str  # "interface", "address", "file", "script" or "account"
    name: str
    user: str  # the block or keyword that refers to it (not an account)
    where: Span | None = None
    lack: str = ""  # why the host cannot provide it; "" if it can
    # The file need not exist, because the daemon creates it (`init_file`).
    is_optional: bool = False


class InterfaceAddress(NamedTuple):
    """An address that the daemon adds to an interface, or to a link that it creates on that interface."""

    address: Address
    interface: str
    # The block or keyword that asks for the address.
    user: str
    where: Span | None = None


def ipv6_addresses(config: Config) -> Iterator[InterfaceAddress]:
    """Yield the IPv6 addresses that the daemon adds to interfaces, which the host's settings can refuse.

    A range is represented by its first address."""
    return (entry for entry in _interface_addresses(config) if entry.address.version == 6 and entry.interface)


def _interface_addresses(config: Config) -> Iterator[InterfaceAddress]:
    yield from _vrrp_addresses(config)
    yield from _announced_addresses(config)
    if _has_local_dataplane(config):
        yield from _fullnat_addresses(config)


def _has_local_dataplane(config: Config) -> bool:
    """Whether the dataplane uses the kernel's interfaces of this network namespace."""
    return "dpvs" not in config.extensions and config.global_defs.net_namespace_ipvs is None


def _vrrp_addresses(config: Config) -> Iterator[InterfaceAddress]:
    for instance in config.vrrp_instances.values():
        for line in instance.all_addresses:
            if line.is_tracked:  # with `no_track`, the instance works without the address
                interface = line.interface or instance.interface
                yield InterfaceAddress(
                    line.address, interface, f"vrrp_instance {instance.name}", instance.where
                )
    for line in config.static_addresses:
        interface = line.interface or config.global_defs.default_interface
        yield InterfaceAddress(line.address, interface, "static_ipaddress")


def _announced_addresses(config: Config) -> Iterator[InterfaceAddress]:
    announcers: tuple[Any, ...] = config.extensions.get("bgp_announcer", ())
    for block in announcers:
        for vip in block.vips:
            yield InterfaceAddress(vip.address, block.interface, "bgp_announcer", block.where)
        for address, vs in _service_addresses(config):
            if address.version == 6 and any(address in prefix for prefix in block.prefixes):
                yield InterfaceAddress(address, block.interface, "bgp_announcer", vs.where)


def _fullnat_addresses(config: Config) -> Iterator[InterfaceAddress]:
    for address, vs in _service_addresses(config):
        if vs.vip_device:
            yield InterfaceAddress(address, vs.vip_device, "vip_bind_dev", vs.where)
    for name, group in config.local_address_groups.items():
        for address_range in group.addresses:
            # Only a range whose line names an interface (`LocalSpan`) has that attribute.
            yield InterfaceAddress(
                address_range.first, getattr(address_range, "interface", ""), f"local_address_group {name}"
            )


def _service_addresses(config: Config) -> Iterator[tuple[Address, VirtualServer]]:
    for vs in config.virtual_servers:
        if vs.endpoint is not None:
            yield vs.endpoint.address, vs
        elif vs.group is not None:
            ranges = (member.addresses for member in config.groups[vs.group].members)
            yield from ((address_range.first, vs) for address_range in ranges if address_range is not None)


def references(config: Config) -> Iterator[Reference]:
    """Yield each use of an interface or a file. The files with VRRP keys and BFD passwords are not included,
    because they have diagnostics of their own."""
    positions = {f"vrrp_instance {name}": instance.where for name, instance in config.vrrp_instances.items()}
    for name, user in used_interfaces(config):
        # `user` reads like "vrrp_instance NAME, track_interface". The part before the comma names the block.
        yield Reference("interface", name, user, positions.get(user.partition(",")[0]))
    default = config.global_defs.default_interface
    # The built-in default has to exist only if an address uses it, which `used_interfaces` covers.
    if default != GlobalDefs().default_interface:
        yield Reference("interface", default, "default_interface")
    for delay in config.link_delays:
        yield Reference("interface", delay.interface, "interface_up_down_delays")
    for file in config.track_files.values():
        user = f"track_file {file.name} without init_file"
        yield Reference("file", file.path, user, file.where, is_optional=file.init_value is not None)
    if config.ssl:
        yield from _block_references(config.ssl)
    for blocks in config.extensions.values():
        for block in blocks:
            yield from _block_references(block)
    for check in config.all_checks():
        yield from _block_references(check)
    if _has_local_dataplane(config):
        yield from _dataplane_references(config)


def _dataplane_references(config: Config) -> Iterator[Reference]:
    """Yield the interfaces that the kernel's dataplanes need in this network namespace."""
    daemon = config.global_defs.lvs_sync_daemon
    if daemon is not None:
        yield Reference("interface", daemon.interface, "lvs_sync_daemon")
    for instance in config.vrrp_instances.values():
        if name := instance.sync_daemon_interface:
            yield Reference("interface", name, "lvs_sync_daemon_interface", instance.where)
    for vs in config.virtual_servers:
        if vs.vip_device:
            yield Reference("interface", vs.vip_device, "vip_bind_dev", vs.where)
    for name, group in config.local_address_groups.items():
        for address_range in group.addresses:
            yield Reference(
                "interface", getattr(address_range, "interface", ""), f"local_address_group {name}"
            )
    blocks: tuple[Any, ...] = config.extensions.get("flowtable", ())
    for block in blocks:
        for name in block.interfaces:
            yield Reference("interface", name, "flowtable")


def _block_references(block: Any) -> Iterator[Reference]:
    """Yield the values of the `HostFile` and `HostInterface` keywords of a block and of its inner blocks."""
    for keyword in _host_keywords(block.__class__):
        value = getattr(block, keyword.into, None)
        if not value:
            continue
        entries = value if keyword.repeated else (value,)
        for entry in entries:
            if isinstance(keyword.kind, Block):
                yield from _block_references(entry)
            else:
                kind = "file" if isinstance(keyword.kind, HostFile) else "interface"
                yield Reference(kind, entry, keyword.name, getattr(block, "where", None))


@cache
def _host_keywords(block: type) -> tuple[Keyword, ...]:
    """Return the keywords of a block class that name a file or an interface, or contain a keyword that
    does."""
    return tuple(
        keyword
        for keyword in keywords_of(block)
        if isinstance(keyword.kind, HostFile | HostInterface)
        or (isinstance(keyword.kind, Block) and _host_keywords(keyword.kind.block))
    )


def own_interfaces(config: Config) -> Iterator[str]:
    """Yield the interfaces that the daemon creates."""
    for instance in config.vrrp_instances.values():
        if link := instance.virtual_mac or instance.ipvlan:
            yield link.interface or f"vrrp.{instance.virtual_router_id}"
    announcers: tuple[Any, ...] = config.extensions.get("bgp_announcer", ())
    for block in announcers:
        yield from (block.interface, block.drain_interface, block.not_announced_interface)
