"""The addresses and ports that `sessions --service` stands for. The kernel knows no names, so the daemon is
asked for a name or a group."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import Any

from keepalive_py.client.blocking import Client
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import Protocol
from keepalive_py.plan.selection import parse_name
from keepalive_py.sessions.model import ServiceRange


def find_ranges(text: str, control: str) -> tuple[ServiceRange, ...]:
    """Return the address ranges that `text` selects. Raises KeepaliveError.

    An address is parsed here, and port 0 stands for any port. For other names, the daemon at the socket
    `control` is asked.
    """
    wanted = parse_name(text)
    if wanted.address is not None:
        address = wanted.address.packed
        return (ServiceRange(wanted.protocol, address, address, wanted.port or 0),)
    services = Client(control).get("/v1/overview", service=text)["overview"]
    if not services:
        raise KeepaliveError(f"there is no virtual server `{text}`: `keepalive-ctl services` lists them")
    return tuple(addresses for service in services for addresses in ranges_of(service))


def ranges_of(service: Mapping[str, Any]) -> Iterator[ServiceRange]:
    """Yield the address ranges of a service, given its row of /v1/overview.

    A group lists its members as "ADDRESS PORT", "FIRST-LAST PORT" or "fwmark N" (see `snapshot.location`).
    Raises KeepaliveError for a service with a firewall mark.
    """
    members = [f"{service['address']} {service['port']}"] if "address" in service else service.get("members")
    if members is None or any(member.startswith("fwmark ") for member in members):
        raise KeepaliveError(
            f"{service['service']} has a firewall mark, which connections do not show: "
            "select them by ADDRESS:PORT, or with --server"
        )
    for member in members:
        addresses, port = member.split()
        first, _, last = addresses.partition("-")
        protocol = Protocol[service["protocol"]]
        yield ServiceRange(protocol, ip_address(first).packed, ip_address(last or first).packed, int(port))
