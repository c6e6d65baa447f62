"""Attaches an eBPF program to the ingress or egress of interfaces, as a filter of tc(8).

An interface has at most one filter of ours in each direction, identified by its priority and handle.
Replacing it is atomic: a packet meets either the old or the new program. The filters of other programs stay,
and still see all packets. The functions block and raise KernelError, WireError or OSError.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from keepalive_py.errors import KernelError
from keepalive_py.kernel.links import iproute
from keepalive_py.kernel_resources import TC_PRIORITY

if TYPE_CHECKING:
    from pyroute2 import IPRoute

# TC_H_MIN_INGRESS and _EGRESS of the qdisc clsact, see linux/pkt_sched.h
INGRESS = 0xFFFFFFF2
EGRESS = 0xFFFFFFF3

HANDLE: Final = 0x746F61  # "toa" in ASCII
FILTER_POSITION: Final[dict[str, Any]] = {"prio": TC_PRIORITY, "protocol": 3}  # ETH_P_ALL
IFF_UP = 0x1
IFF_LOOPBACK = 0x8
ETHERNET: Final = 1  # ARPHRD_ETHER, linux/if_arp.h
# The link types without an Ethernet header: IPv4 and IPv6 tunnels, sit, GRE, and none (WireGuard, tun).
WITHOUT_HEADER: Final = (768, 769, 776, 778, 65534)


class Interface(NamedTuple):
    """An interface that can have the filter. `is_tunnel`: its packets have no Ethernet header."""

    ifindex: int
    name: str
    is_tunnel: bool


def interfaces() -> list[Interface]:
    """Return the interfaces that need the filter: those that are up and have an IP layer of their own.

    Left out are loopback, dummy and VRF devices, the members of a bond or bridge, and VLANs. The packets of a
    VLAN already pass the filter of the interface below it.
    """
    with iproute("read the interfaces") as route:
        links = list(route.get_links())
    usable = []
    for link in links:
        is_member = link.get_attr("IFLA_MASTER") is not None and not _is_in_vrf(link)
        kind = link.get_nested("IFLA_LINKINFO", "IFLA_INFO_KIND")
        is_up = link["flags"] & IFF_UP
        is_excluded_kind = link["flags"] & IFF_LOOPBACK or kind in ("vlan", "dummy", "vrf")
        if not is_up or is_member or is_excluded_kind:
            continue
        if link["ifi_type"] in (ETHERNET, *WITHOUT_HEADER):
            usable.append(
                Interface(link["index"], link.get_attr("IFLA_IFNAME"), link["ifi_type"] != ETHERNET)
            )
    return usable


def _is_in_vrf(link: object) -> bool:
    return link.get_nested("IFLA_LINKINFO", "IFLA_INFO_SLAVE_KIND") == "vrf"  # type: ignore[attr-defined, no-any-return]


def attach(interface: Interface, program: int, name: str, direction: int = INGRESS) -> None:
    """Attach the program with this file descriptor, in place of one that an earlier process has attached."""
    with iproute(f"attach {name} to {interface.name}") as route:
        _add_qdisc(route, interface.ifindex)
        options = FILTER_POSITION | {"parent": direction, "fd": program, "name": name, "direct_action": True}
        route.tc("replace-filter", "bpf", interface.ifindex, HANDLE, **options)


def _add_qdisc(route: IPRoute, index: int) -> None:
    from pyroute2 import NetlinkError

    try:
        route.tc("add", "clsact", index)
    except NetlinkError as error:
        if error.code != errno.EEXIST:
            raise


def detach(interfaces: Iterable[Interface], direction: int = INGRESS) -> None:
    """Remove our filter. The qdisc stays: others may use it."""
    for interface in interfaces:
        try:
            with iproute(f"remove the filter of {interface.name}") as route:
                route.tc("del-filter", "bpf", interface.ifindex, HANDLE, parent=direction, **FILTER_POSITION)
        except KernelError as error:
            # These errors mean that the filter, its qdisc or the interface is already gone.
            if error.errno not in (errno.ENOENT, errno.ENODEV, errno.EINVAL):
                raise


def find_attached(interfaces: Collection[Interface], direction: int = INGRESS) -> set[int]:
    """Return the indexes of the interfaces that have our filter."""
    indexes = set[int]()
    if not interfaces:
        return indexes
    with iproute("read the filters of the interfaces") as route:  # opening it costs more than a request
        for interface in interfaces:
            filters = route.get_filters(index=interface.ifindex, parent=direction)
            # The upper 16 bits of `info` are the filter's priority.
            if any(entry["handle"] == HANDLE and entry["info"] >> 16 == TC_PRIORITY for entry in filters):
                indexes.add(interface.ifindex)
    return indexes
