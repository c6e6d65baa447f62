"""The extension block `dpvs { }`: the agent for `--dataplane dpvs`. Pure.

DPVS is a load balancer that runs outside the kernel. The daemon configures it through the HTTP API of its
agent, `dpvs-agent`.

A `Kind` reads the value of a keyword from a line, in which word 0 is the keyword. Its `name` is the syntax
that messages show. The parser warns if more than WORDS words follow the keyword.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network, ip_interface, ip_network
from typing import Final

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind, keyword
from keepalive_py.config.schema.value_types import (
    INTERFACE_NAME_LIMIT,
    Flag,
    Interface,
    Seconds,
    Word,
    first_argument,
)
from keepalive_py.net import Address, parse_address

__all__ = ["CONTROL_SOCKET", "DEFAULT_AGENT", "DpvsAddress", "DpvsAgent", "DpvsRoute"]

DEFAULT_AGENT: Final = "http://127.0.0.1:6601"
# The default path of DPVS's own control socket.
CONTROL_SOCKET: Final = "/var/run/dpvs.ipc"
SCHEMES: Final = ("http://", "https://", "unix:/")


@dataclass(frozen=True, slots=True)
class AgentAddress(Kind):
    """An http URL, or `unix:` and a path."""

    WORDS = 1
    IS_TEXT = True  # blanks, `!` and `#` can be a part of the value
    name: str = "http://HOST:PORT | unix:PATH"

    def parse(self, line: LogicalLine) -> str:
        text = first_argument(line, self.name)
        # The second test refuses a scheme with nothing after it.
        if not text.startswith(SCHEMES) or text in SCHEMES:
            raise BadValue(f"`{text}` is not the address of an agent", expected=self.name)
        return text.rstrip("/")


@dataclass(frozen=True, slots=True)
class DpvsAddress:
    """An address of DPVS itself, with its network. Without `device` it uses the device of the block."""

    interface: IPv4Interface | IPv6Interface
    device: str = ""

    def __str__(self) -> str:
        return f"{self.interface} dev {self.device}" if self.device else str(self.interface)


@dataclass(frozen=True, slots=True)
class DpvsRoute:
    """A route of DPVS. Without `device` it uses the device of the block."""

    network: IPv4Network | IPv6Network
    gateway: Address
    device: str = ""

    def __str__(self) -> str:
        text = f"{self.network if self.network.prefixlen else 'default'} via {self.gateway}"
        return f"{text} dev {self.device}" if self.device else text


@dataclass(frozen=True, slots=True)
class AddressLine(Kind):
    """An address with the length of its prefix, as for `dpip addr add`."""

    WORDS = 3
    name: str = "IP/LENGTH [dev NAME]"

    def parse(self, line: LogicalLine) -> DpvsAddress:
        text = first_argument(line, self.name)
        try:
            interface = ip_interface(text)
        except ValueError:
            raise BadValue(f"`{text}` is not an address", expected=self.name) from None
        if "/" not in text:
            raise BadValue(f"`{text}` lacks the length of its prefix", expected=self.name)
        return DpvsAddress(interface, _read_device(line, position=2, expected=self.name))

    def write(self, value: DpvsAddress) -> str:
        return str(value)


@dataclass(frozen=True, slots=True)
class RouteLine(Kind):
    """A network and its gateway, as for `dpip route add`."""

    WORDS = 5
    name: str = "NETWORK | default via IP [dev NAME]"

    def parse(self, line: LogicalLine) -> DpvsRoute:
        target = first_argument(line, self.name)
        if line.text(2) != "via":
            raise BadValue("the route has no gateway", expected=self.name)
        try:
            gateway = parse_address(line.text(3) or "")
            everything = "0.0.0.0/0" if gateway.version == 4 else "::/0"
            network = ip_network(everything if target == "default" else target)
        except ValueError as error:
            raise BadValue(f"this is not a route: {error}", expected=self.name) from None
        if network.version != gateway.version:
            raise BadValue(f"the gateway is not of the family of {network}", word=3)
        return DpvsRoute(network, gateway, _read_device(line, position=4, expected=self.name))

    def write(self, value: DpvsRoute) -> str:
        return str(value)


def _read_device(line: LogicalLine, position: int, expected: str) -> str:
    """Read `dev NAME` from this word on, if the line has it. Raises BadValue."""
    if line.text(position) is None:
        return ""
    name = line.text(position + 1)
    if line.text(position) != "dev" or not name or len(name) > INTERFACE_NAME_LIMIT:
        raise BadValue("only `dev` and the name of a device can follow", expected=expected, word=position)
    return name


@dataclass(frozen=True, slots=True, kw_only=True)
class DpvsAgent:
    """Connect to the agent of DPVS, for `--dataplane dpvs`. Changes need a restart."""

    agent: str = keyword(
        "agent",
        AgentAddress(),
        default=DEFAULT_AGENT,
        doc="Address of dpvs-agent. The agent has no standard port, so the default works only if you start "
        "the agent with `--port 6601`.",
    )
    device: str = keyword(
        "device", Interface(), default="", doc="DPVS device for local addresses without an interface."
    )
    timeout: float = keyword("timeout", Seconds(), default=5.0, unit="s", doc="Timeout of one request.")
    vip_device: str = keyword(
        "vip_device",
        Interface(),
        default="",
        doc="DPVS device for virtual addresses. The default is `device` if that is set, otherwise dpdk0.",
    )
    manual_vips: bool = keyword(
        "manual_vips",
        Flag(),
        default=False,
        doc="Do not add the virtual addresses to DPVS, so that you can add them with `dpip addr`. The "
        "daemon also adds none if the configuration has a vrrp_instance.",
    )
    addresses: tuple[DpvsAddress, ...] = keyword(
        "address",
        AddressLine(),
        default=(),
        repeated=True,
        doc="An address of DPVS itself, which is added before the services, also after each restart of DPVS.",
    )
    routes: tuple[DpvsRoute, ...] = keyword(
        "route",
        RouteLine(),
        default=(),
        repeated=True,
        doc="A route of DPVS, which is added before the services, also after each restart of DPVS.",
    )
    control_socket: str = keyword(
        "control_socket",
        Word(),
        default=CONTROL_SOCKET,
        doc="Path of the control socket of DPVS on this host (its `--ipc-file`). While dpvs-agent does not "
        "answer, the daemon connects to this socket to find out whether DPVS itself has stopped.",
    )
    where: Span | None = field(default=None, compare=False)  # the block's first line; the parser sets it
