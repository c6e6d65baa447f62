"""The eBPF program of a real server that gives applications the client's address (`source program`).

It is attached to the root cgroup, because a socket belongs to the cgroup of the process that created it, and
with socket activation that is systemd. The program stays attached when this process ends. Each start loads
the current version, which takes over the maps of the old one, so connections keep their client address.

The functions block. They raise KeepaliveError or OSError.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_network
from pathlib import Path
from typing import Final

from keepalive_py.client_address.ebpf.counters import READ_COUNTERS, read_counters
from keepalive_py.client_address.kernel import LoadedModule
from keepalive_py.client_address.statistics import Counter
from keepalive_py.config.blocks.toa import ToaModule
from keepalive_py.errors import FeatureMissing
from keepalive_py.kernel.bpf import programs
from keepalive_py.kernel.bpf.syscall import Map
from keepalive_py.net import packed_ipv6

__all__ = ["load_program", "loaded_program", "program_counters", "unload_program"]

Network = IPv4Network | IPv6Network

FILE: Final = "toa_read"  # the source file of the program, which has one part for each hook
MOUNTS: Final = Path("/proc/self/mounts")
# The TCP option numbers that the known balancers use.
KINDS: Final = (254, 253, 200)
MAPPED_PREFIX_LENGTH: Final = 96  # the maps have IPv4 networks inside ::ffff:0:0/96
# Always trusted, because the test handshake uses these addresses. Only root can send the option from them.
LOOPBACK: Final = (ip_network("127.0.0.0/8"), ip_network("::1/128"))
# Trusted without `trust`, which `Loader` allows only on a host that has run like that.
PRIVATE: Final = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)


def cgroup_root(mounts: Path = MOUNTS) -> str:
    """Return where cgroups of version 2 are mounted."""
    for line in mounts.read_text().splitlines():
        _device, mount_point, kind, *_rest = line.split(" ")
        if kind == "cgroup2":
            return mount_point
    raise FeatureMissing("the eBPF program for client addresses", "control groups of version 2 (cgroup2)")


def load_program(module: ToaModule) -> bool:
    """Load and attach the program in place of an earlier one. Return whether there was none."""
    root = cgroup_root()
    with programs.find_attached(FILE, root) as earlier:
        maps = _maps_of(earlier)
        loaded = programs.load(FILE, maps)
        try:
            # The map has one entry, under the key 0: the option numbers to read, one byte each.
            # `option_kind` is the operator's further number, or 0 for none.
            loaded.maps["settings"][bytes(4)] = bytes((*KINDS, module.option_kind))
            _set_trusted(loaded.maps["trusted"], (*LOOPBACK, *(module.trust or PRIVATE)))
            programs.attach_all(loaded, root)
        finally:
            loaded.close()  # only our descriptors; the cgroup keeps what is attached
        programs.detach_all(earlier, root)
        return not earlier


def unload_program() -> None:
    root = cgroup_root()
    with programs.find_attached(FILE, root) as attached:
        programs.detach_all(attached, root)


def loaded_program(name: str) -> LoadedModule | None:
    """Describe the attached program like a kernel module, None without one."""
    with _attached_maps() as (tag, maps):
        if not maps:
            return None
        trusted = sorted(
            map(_network, maps["trusted"].keys()), key=lambda network: (network.version, network)
        )
        return LoadedModule(name, "eBPF", tag, parameters={"trust": " ".join(map(str, trusted))})


def program_kinds() -> frozenset[int]:
    """Return the numbers of the TCP options that the attached program reads; none without a program."""
    with _attached_maps() as (_tag, maps):
        return frozenset(maps["settings"][bytes(4)]) - {0} if maps else frozenset()


def program_counters() -> dict[str, Counter]:
    with _attached_maps() as (_tag, maps):
        if not maps:
            return {}
        values = read_counters(maps["counters"], READ_COUNTERS)
        return {name: Counter(name, processors) for name, processors in values.items()}


@contextlib.contextmanager
def _attached_maps() -> Iterator[tuple[str, dict[str, Map]]]:
    """Yield the tag (the kernel's hash) and the open maps of the attached program.

    The maps are empty unless all parts of the program are attached.
    """
    maps: dict[str, Map] = {}
    try:
        with programs.find_attached(FILE, cgroup_root()) as attached:
            if {program.name for program in attached} == programs.names(FILE):
                maps = _maps_of(attached)
            tag = next((program.tag for program in attached if program.name == "toa_accept"), "")
        yield tag, maps
    finally:
        for bpf_map in maps.values():
            bpf_map.close()


def _maps_of(attached: Iterable[programs.AttachedProgram]) -> dict[str, Map]:
    """Open the maps of the attached programs, by name. Of two with the same name, the later one is kept."""
    maps: dict[str, Map] = {}
    for program in attached:
        for name, bpf_map in program.maps().items():
            if name in maps:
                maps[name].close()
            maps[name] = bpf_map
    return maps


def _set_trusted(trusted: Map, networks: Iterable[Network]) -> None:
    wanted = {_key(network) for network in networks}
    present = set(trusted.keys())
    for key in wanted - present:
        trusted[key] = bytes(4)  # the map is a set, so the value means nothing
    for key in present - wanted:
        del trusted[key]


def _key(network: Network) -> bytes:
    """Return the key of a network in the map `trusted`: the prefix length, and the address as IPv6."""
    length = network.prefixlen + (MAPPED_PREFIX_LENGTH if network.version == 4 else 0)
    return struct.pack("I", length) + packed_ipv6(network.network_address)


def _network(key: bytes) -> Network:
    (length,) = struct.unpack_from("I", key)
    address = IPv6Address(key[4:])
    if address.ipv4_mapped is not None and length >= MAPPED_PREFIX_LENGTH:
        return ip_network((address.ipv4_mapped, length - MAPPED_PREFIX_LENGTH))
    return ip_network((address, length))
