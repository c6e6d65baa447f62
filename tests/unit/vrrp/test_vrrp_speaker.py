"""The speaker with an interface side that only knows links."""

from __future__ import annotations

import asyncio
from ipaddress import IPv4Address
from typing import Any

import pytest

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.interfaces import LinkDelay
from keepalive_py.config.model import Config
from keepalive_py.vrrp.actions import Link, LinkChanged
from keepalive_py.vrrp.messages import Configure, StateChanged
from keepalive_py.vrrp.routers.speaker import Speaker
from keepalive_py.vrrp.settings import build_settings

VIP = VirtualAddress(address=IPv4Address("192.0.2.1"), prefix_length=32)


class Interfaces:
    """Has one link, and no socket can be opened on it: its name is too long."""

    def __init__(self) -> None:
        self.is_up = True

    is_prepared = True

    def lacks_address(self, instance):
        return False

    def fault_of(self, instance):
        return ""

    def configure(self, settings: Any, masters: Any = (), renamed: Any = ()) -> None: ...

    def link(self, name: str) -> Link | None:
        return Link(name, 1, self.is_up, 1500, b"") if name == "lo" else None

    def source_address(self, interface: str, family: Any) -> IPv4Address:
        return IPv4Address("127.0.0.1")

    def transmit_interface(self, instance: VrrpInstance) -> str:
        return "missing"


def config(interface: str, *delays: LinkDelay) -> Config:
    instance = VrrpInstance(name="V", virtual_router_id=51, interface=interface, virtual_addresses=(VIP,))
    return Config(vrrp_instances={"V": instance}, link_delays=delays)


async def test_a_missing_interface_is_a_fault_of_its_instance() -> None:
    sent: list[Any] = []
    speaker = Speaker(Interfaces(), sent.append)  # type: ignore[arg-type]
    speaker.configure(Configure(build_settings(config("eth9"))))
    assert sent == [StateChanged("V", "FAULT", 100, "start", "interface eth9 does not exist")]


@pytest.mark.slow
async def test_a_link_that_is_down_for_a_moment_does_not_count() -> None:
    interfaces = Interfaces()
    speaker = Speaker(interfaces, lambda message: None)  # type: ignore[arg-type]
    speaker.configure(Configure(build_settings(config("lo", LinkDelay("lo", 0.1, 0.0)))))
    interfaces.is_up = False
    speaker.on_interface_event(LinkChanged("lo"))
    assert speaker.links.is_up("lo")
    await asyncio.sleep(0.15)
    assert not speaker.links.is_up("lo")
    assert speaker.ports["V"].router.faults["interface"] == "interface lo down"
