"""A host in a network namespace of its own, for tests of the interface side."""

from __future__ import annotations

import json
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from keepalive_py.config.blocks.vrrp.addresses import AddressLine, VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.routes import RouteLine
from keepalive_py.config.blocks.vrrp.rules import RuleLine
from keepalive_py.config.language.diagnostics import Origin, Span
from keepalive_py.config.language.lines import LogicalLine, Word
from keepalive_py.config.schema.declarations import Kind
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from keepalive_py.vrrp.actions import InstanceStateLost, InterfaceEvent, InterfaceSettings
from keepalive_py.vrrp.interface.host_interfaces import HostInterfaces
from keepalive_py.vrrp.interface.linux import LinuxKernel

SPAN = Span(Origin("k"), 1)


def parse(kind: Kind, text: str) -> Any:
    return kind.parse(LogicalLine(tuple(Word(word, SPAN) for word in text.split()), text, SPAN))


def address(text: str) -> VirtualAddress:
    value: VirtualAddress = parse(AddressLine(), text)
    return value


def instance(*addresses: str, name: str = "A", **options: Any) -> VrrpInstance:
    options["virtual_routes"] = tuple(parse(RouteLine(), text) for text in options.pop("routes", ()))
    options["virtual_rules"] = tuple(parse(RuleLine(), text) for text in options.pop("rules", ()))
    return VrrpInstance(
        name=name, interface="eth0", virtual_addresses=tuple(map(address, addresses)), **options
    )


class Host:
    """`eth0` has 10.0.0.1/24 and is connected to `peer0`. `events` has what the interface side reported."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.space = Namespace("host")
        self.space.ip(
            "link add eth0 address 02:00:00:00:00:01 type veth peer name peer0",
            "link set eth0 up", "link set peer0 up", "addr add 10.0.0.1/24 dev eth0",
        )  # fmt: skip
        self.events: list[InterfaceEvent] = []
        self.interfaces = self.new_process()

    def new_process(self) -> HostInterfaces:
        self.interfaces = self.space.call(
            lambda: HostInterfaces(self.events.append, LinuxKernel(str(self.directory)))
        )
        return self.interfaces

    def configure(self, *instances: VrrpInstance, masters: tuple[str, ...] = (), **options: Any) -> None:
        settings = InterfaceSettings(instances=instances, **options)
        self.do(self.interfaces.configure, settings, masters)

    def do(self, work: Callable[..., None], *args: Any) -> None:
        """Call a method of the interface side, and wait until it has had its effect."""
        self.space.call(work, *args)
        self.space.run(self.interfaces.wait_idle())

    def ip(self, *words: str) -> Any:
        return json.loads(self.space.output(["ip", "-j", *words]) or "[]")

    def addresses(self, interface: str = "eth0") -> list[str]:
        """Return the addresses of an interface, without the link-local one that the kernel made."""
        entries = self.ip("address", "show", "dev", interface)[0]["addr_info"]
        return [
            f"{entry['local']}/{entry['prefixlen']}"
            for entry in entries
            if entry["local"] != "fe80::ff:fe00:1"
        ]

    def wait(self, holds: Callable[[], object]) -> None:
        eventually(holds, within=30, what="the state of the host", every=0.01)

    def lost(self) -> list[str]:
        return [event.what for event in self.events if isinstance(event, InstanceStateLost)]

    @contextmanager
    def captured(self) -> Iterator[Counter[str]]:
        """Collect the ARP and ICMPv6 frames that arrive at `peer0`."""
        frames: Counter[str] = Counter()

        def open_socket() -> socket.socket:
            channel = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(3))
            channel.bind(("peer0", 0))
            self.space.loop.add_reader(channel, lambda: frames.update([channel.recv(2000).hex()]))
            return channel

        channel = self.space.call(open_socket)
        yield frames
        self.space.call(self.space.loop.remove_reader, channel)
        channel.close()

    def close(self) -> None:
        self.space.run(self.interfaces.close(keep=False))
        self.space.close()
