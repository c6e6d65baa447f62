"""Which services get client addresses, and when the eBPF program is loaded, changed and removed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from daemon_rig import config_of

from keepalive_py.client_address.ebpf import inserter
from keepalive_py.client_address.ebpf.inserter import OptionInserter, fullnat_services, missing_insertion
from keepalive_py.errors import KernelError
from keepalive_py.kernel.bpf.filters import Interface
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory

INSERT = "toa {\n insert {\n }\n}\n"
GROUP = "local_address_group local {\n 10.200.0.1\n}\n"
WEB, DNS = "192.0.2.1:80", "192.0.2.1:53"


def service(endpoint: str, method: str = "FNAT", protocol: str = "TCP") -> str:
    address, port = endpoint.split(":")
    return (
        f"virtual_server {address} {port} {{\n lvs_method {method}\n laddr_group_name local\n"
        f" protocol {protocol}\n real_server 10.0.0.1 {port} {{\n }}\n}}\n"
    )


class Kernel:
    """Takes the place of `programs` and `filters`."""

    def __init__(self) -> None:
        self.links = [Interface(2, "eth0", is_tunnel=False), Interface(3, "tun0", is_tunnel=True)]
        self.filters: dict[str, int] = {}
        self.egress: dict[str, int] = {}
        self.maps: dict[str, Any] = {"services": {}, "settings": {}, "counters": self}
        self.programs = {"toa_ethernet": 7, "toa_tunnel": 8, "toa_out": 9, "toa_tunnel_out": 10}
        self.error: Exception | None = None

    def load(self, _file: str, *_maps: Any, without: Any) -> Kernel:
        if self.error is not None:
            raise self.error
        return self

    def close(self) -> None:
        self.maps["services"].clear()

    def per_cpu(self, index: int) -> tuple[int, ...]:
        return (index, 1)

    def interfaces(self) -> list[Interface]:
        return self.links

    def at(self, direction: int) -> dict[str, int]:
        return self.egress if direction == inserter.filters.EGRESS else self.filters

    def find_attached(self, interfaces: set[Interface], direction: int) -> set[int]:
        return {interface.ifindex for interface in interfaces if interface.name in self.at(direction)}

    def attach(self, interface: Interface, program: int, _name: str, direction: int) -> None:
        self.at(direction)[interface.name] = program

    def detach(self, interfaces: set[Interface], direction: int) -> None:
        for interface in interfaces:
            self.at(direction).pop(interface.name, None)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    made = Kernel()
    monkeypatch.setattr(inserter.programs, "load", made.load)
    for name in ("interfaces", "find_attached", "attach", "detach"):
        monkeypatch.setattr(inserter.filters, name, getattr(made, name))
    return made


def daemon(directory: Path) -> OptionInserter:
    return OptionInserter("ipvs", StateDirectory(str(directory), log.warning))


def test_only_tcp_services_with_fullnat_need_it() -> None:
    config = config_of(GROUP + service(WEB) + service(DNS, protocol="UDP") + service("192.0.2.2:80", "NAT"))

    assert {str(endpoint) for endpoint in fullnat_services(config)} == {WEB}


def test_config_test_tells_that_nobody_sends_client_addresses() -> None:
    assert WEB in missing_insertion(config_of(GROUP + service(WEB)))
    assert missing_insertion(config_of(INSERT + GROUP + service(WEB))) == ""
    assert missing_insertion(config_of(service(WEB, "NAT"))) == ""


async def test_services_are_known_before_and_until_after_the_table(kernel: Kernel, tmp_path: Path) -> None:
    component = daemon(tmp_path)
    services = kernel.maps["services"]
    await component.prepare(config_of(INSERT + GROUP + service(WEB)))
    assert len(services) == 1
    assert kernel.filters == {"eth0": 7, "tun0": 8}
    await component.configure(config_of(INSERT + GROUP + service(WEB)))

    changed = config_of(INSERT + GROUP + service("192.0.2.1:81"))
    await component.prepare(changed)
    assert len(services) == 2
    await component.configure(changed)
    assert len(services) == 1
    assert component.status()["services"] == 1
    assert component.status()["counters"]["inserted_ack"] == 2

    without = config_of(INSERT)
    await component.prepare(without)
    assert kernel.filters
    await component.configure(without)
    assert kernel.filters == {}
    assert component.status() == {}


async def test_the_program_stays_if_the_table_does(kernel: Kernel, tmp_path: Path) -> None:
    first = daemon(tmp_path)
    await first.prepare(config_of(INSERT + GROUP + service(WEB)))
    await first.close(keep_table=True)
    assert kernel.filters

    second = daemon(tmp_path)  # its configuration does not insert any more
    await second.prepare(config_of(GROUP + service(WEB)))
    await second.configure(config_of(GROUP + service(WEB)))
    assert kernel.filters == {}


async def test_an_error_is_reported_and_repaired(kernel: Kernel, tmp_path: Path) -> None:
    config = config_of(INSERT + GROUP + service(WEB))
    component = daemon(tmp_path)
    kernel.error = KernelError("load", 1)
    await component.prepare(config)
    assert "not sent" in component.status()["trouble"]
    assert component.status()["interfaces"] == []

    kernel.error = None
    await component.configure(config)
    assert component.status()["trouble"] == ""
    await component.close(keep_table=False)
    assert kernel.filters == {}


async def test_a_missing_interface_does_not_prevent_the_others(kernel: Kernel, tmp_path: Path) -> None:
    block = "toa {\n insert {\n interface eth0\n interface eth9\n }\n}\n"
    component = daemon(tmp_path)
    await component.prepare(config_of(block + GROUP + service(WEB)))

    assert kernel.filters == {"eth0": 7}
    assert "eth9" in component.status()["trouble"]
    await component.close(keep_table=False)


async def test_only_syn_proxy_needs_a_program_at_the_egress(kernel, tmp_path):
    component = daemon(tmp_path)
    for line, egress in (("syn_proxy", {"eth0": 9, "tun0": 10}), ("", {})):
        config = config_of(INSERT + GROUP + service(WEB).replace("protocol", f"{line}\n protocol"))
        await component.prepare(config)
        await component.configure(config)
        assert kernel.egress == egress
    await component.close(keep_table=False)
