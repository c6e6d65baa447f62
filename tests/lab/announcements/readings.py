"""Read routes and ask BIRD without starting a program, which takes long in the test kernel."""

from __future__ import annotations

import contextlib
import re
import socket
import struct
from ipaddress import ip_network

from keepalive_py.kernel.codecs import netlink
from keepalive_py.kernel.host_network import GET_ROUTE, ROUTE, RTA_DST, RTA_OIF, RTN_UNICAST, Host
from keepalive_py.kernel.route_entries import MAIN_TABLE
from keepalive_py.net import family_of
from lab.announcements.site import TIMEOUT

RTA_MULTIPATH = 9
NEXT_HOP = struct.Struct("=HBBi")  # rtnexthop: length, flags, weight, index of the interface
LAST_LINE = re.compile(r"\d{4} ")  # of a reply of BIRD
LINE_CODE = re.compile(r"^(\d{4}-| )")


class Routes(Host):
    def links_to(self, network):
        wanted = (family_of(network.network_address), network.prefixlen, MAIN_TABLE, RTN_UNICAST)
        packed = network.network_address.packed
        indexes = set()
        for (family, length, _, _, table, _, _, kind, _), fields in self._dump(GET_ROUTE, ROUTE):
            if (family, length, table, kind) != wanted or bytes(fields.get(RTA_DST, packed)) != packed:
                continue
            if RTA_OIF in fields:
                indexes.add(netlink.number(fields[RTA_OIF]))
            hops = fields.get(RTA_MULTIPATH, b"")
            while hops:
                size, _, _, index = NEXT_HOP.unpack_from(hops)
                indexes.add(index)
                hops = hops[size:]
        return {self.links[index].name for index in indexes if index in self.links}


def route_links(machine, destination):
    """Return the interfaces of a machine's routes to exactly this address or network."""
    with contextlib.closing(machine.call(Routes)) as routes:
        return routes.links_to(ip_network(destination))


def ask_bird(router, command):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT)
        connection.connect(str(router.control))
        with connection.makefile() as reply:
            reply.readline()  # the greeting
            connection.sendall(f"{command}\n".encode())
            text = ""
            for line in reply:
                if LAST_LINE.match(line):
                    break
                text += LINE_CODE.sub("", line)
            return text
