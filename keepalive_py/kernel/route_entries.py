"""Read which entry of the routing tables leads to an address, and who has made that entry."""

from __future__ import annotations

from typing import Final, NamedTuple

from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs import netlink
from keepalive_py.kernel.host_network import NO_ROUTE, PREFIX_LENGTH, RTM_F_FIB_MATCH, Host
from keepalive_py.net import Address

# linux/rtnetlink.h
TABLE: Final = 4  # indexes of the fields of rtmsg
PROTOCOL: Final = 5
RTA_PRIORITY: Final = 6
RTA_TABLE: Final = 15
MAIN_TABLE: Final = 254


class RouteEntry(NamedTuple):
    """`protocol` is the number of its maker, which `ip route` shows after `proto`."""

    prefix_length: int
    protocol: int
    metric: int
    table: int = MAIN_TABLE


class RouteEntries(Host):
    def entry(self, address: Address) -> RouteEntry | None:
        """Return the entry that this host's packets to an address use, or None if they have no route.

        Before Linux 4.13, the kernel answers with a host route that does not name its maker.
        """
        if self.route(address) is None:
            return None
        try:
            header, fields = self._get_route(address, b"", RTM_F_FIB_MATCH)
        except KernelError as error:
            if error.errno in NO_ROUTE:  # it has gone between the two questions
                return None
            raise
        metric = netlink.number(fields[RTA_PRIORITY]) if RTA_PRIORITY in fields else 0
        table = netlink.number(fields[RTA_TABLE]) if RTA_TABLE in fields else header[TABLE]
        return RouteEntry(header[PREFIX_LENGTH], header[PROTOCOL], metric, table)
