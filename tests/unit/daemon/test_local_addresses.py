"""The local addresses of FULLNAT: added, and kept while in use."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from daemon_rig import config_of
from until import until

from keepalive_py.dataplane.fullnat import local_addresses as room
from keepalive_py.dataplane.fullnat.local_addresses import LocalAddresses, configured_addresses
from keepalive_py.net import Address
from keepalive_py.sessions.port_usage import may_be_crowded
from keepalive_py.sessions.proc import Services
from keepalive_py.system import log
from keepalive_py.testing import MemoryNetwork

ONE, TWO, THREE = (ip_address(f"10.200.0.{number}") for number in (1, 2, 3))


class Kernel(MemoryNetwork):
    """One network namespace's addresses; it outlives the daemon."""

    def bound(self) -> set[Address]:
        return self.addresses_of("back")


def config(*lines: str, method: str = "FNAT") -> Any:
    text = "\n".join(lines)
    return config_of(
        f"local_address_group pool {{\n{text}\n}}\nvirtual_server 10.0.0.1 80 {{\n lvs_sched rr\n"
        f" lvs_method {method}\n laddr_group_name pool\n protocol TCP\n real_server 10.2.0.1 80 {{\n }}\n}}\n"
    )


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    made = Kernel("back")
    monkeypatch.setattr(room, "Rtnetlink", lambda: made)
    monkeypatch.setattr(room, "Listener", made.listener)
    monkeypatch.setattr(room, "REMOVAL_INTERVAL", 0.01)
    return made


@pytest.fixture
def warned(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    said: list[str] = []
    monkeypatch.setattr(log, "warning", lambda text, **_: said.append(text))
    return said


def daemon(directory: Path, used: Callable[[], set[Address]] = set) -> LocalAddresses:
    return LocalAddresses("ipvs", str(directory), in_use=lambda among: used() & set(among))


def test_only_addresses_with_an_interface_are_added() -> None:
    assert configured_addresses(config("10.200.0.1-2 back", "10.200.0.3")) == {ONE: "back", TWO: "back"}
    assert configured_addresses(config("10.200.0.1-2 back", method="NAT")) == {}


async def test_configured_addresses_are_added_and_removed_with_the_table(
    kernel: Kernel, tmp_path: Path
) -> None:
    ours = daemon(tmp_path)
    await ours.prepare(config("10.200.0.1-2 back"))
    assert kernel.bound() == {ONE, TWO}
    await ours.close(keep_table=False)
    assert kernel.held == {}


async def test_with_another_dataplane_nothing_is_bound(kernel: Kernel, tmp_path: Path) -> None:
    await LocalAddresses("dpvs", str(tmp_path)).prepare(config("10.200.0.1-2 back"))
    assert kernel.held == {}


async def test_an_address_stays_while_a_session_has_it(kernel: Kernel, tmp_path: Path) -> None:
    used = {ONE}
    ours = daemon(tmp_path, lambda: set(used))
    await ours.prepare(config("10.200.0.1-2 back"))
    after = config("10.200.0.3 back")
    await ours.prepare(after)
    assert kernel.bound() == {ONE, TWO, THREE}, "nobody has looked yet"
    await ours.configure(after)
    await until(lambda: kernel.bound() == {ONE, THREE})
    assert ours.status()["leaving"] == {"10.200.0.1": "back"}
    used.clear()
    await until(lambda: kernel.bound() == {THREE})
    await ours.close(keep_table=True)
    assert kernel.bound() == {THREE}


async def test_an_address_that_loses_only_its_interface_leaves_although_it_is_busy(kernel, tmp_path):
    ours = daemon(tmp_path, lambda: {ONE, TWO})
    await ours.prepare(config("10.200.0.1-2 back"))
    after = config("10.200.0.1")
    await ours.prepare(after)
    await ours.configure(after)
    await until(lambda: kernel.bound() == {TWO})
    await ours.close(keep_table=False)


async def test_a_restarted_daemon_knows_its_addresses(kernel: Kernel, tmp_path: Path) -> None:
    await daemon(tmp_path).prepare(config("10.200.0.1-2 back"))
    ours = daemon(tmp_path)
    none = config("10.200.0.3")
    await ours.prepare(none)
    await ours.configure(none)
    await until(lambda: not kernel.held)
    await ours.close(keep_table=True)


async def test_a_removed_address_is_added_again(kernel: Kernel, tmp_path: Path, warned: list[str]) -> None:
    ours = daemon(tmp_path)
    await ours.prepare(config("10.200.0.1 back"))
    kernel.held.clear()
    assert ours.task is not None
    await ours.task.check()
    assert kernel.bound() == {ONE}
    assert warned == ["Local address 10.200.0.1 was removed from back, added again"]
    await ours.close(keep_table=False)


async def test_foreign_addresses_are_used_and_kept(kernel: Kernel, tmp_path: Path, warned: list[str]) -> None:
    kernel.held[ONE, kernel.links()["back"].ifindex] = 0
    ours = daemon(tmp_path)
    await ours.prepare(config("10.200.0.1 back", "10.200.0.2 nowhere"))
    assert warned == [
        "Problem: local addresses: there is no interface nowhere; "
        "remedy: correct the interface in the local_address_group, or create it",
        "Local address 10.200.0.1 on back was not added by keepalive-py: used, never removed",
    ]
    await ours.close(keep_table=False)
    assert kernel.bound() == {ONE}


def test_sessions_are_only_read_when_a_server_has_very_many() -> None:
    services = Services()
    services.connections[b"\x0a\x02\x00\x01", 80] = 1000
    assert not may_be_crowded(services)
    services.connections[b"\x0a\x02\x00\x02", 80] = 60_000
    assert may_be_crowded(services)


def test_the_search_for_sessions_ends_when_each_leaving_address_has_shown_one(monkeypatch) -> None:
    found = iter([SimpleNamespace(local=each.packed) for each in (TWO, ONE, TWO, ONE)])
    monkeypatch.setattr(room.sessions, "read", lambda shorten: found)
    assert room.addresses_in_use({ONE}) == {ONE}
    assert len(list(found)) == 2
    assert room.addresses_in_use({ONE}) == set()


async def test_a_long_search_for_sessions_is_followed_by_a_long_pause(kernel, tmp_path, monkeypatch) -> None:
    async def one_second(namespace, work):
        return work(), 1.0

    monkeypatch.setattr(room, "timed_in_thread", one_second)
    ours = daemon(tmp_path, lambda: {ONE})
    await ours.prepare(config("10.200.0.1 back"))
    await ours.prepare(config("10.200.0.2 back"))
    await ours.task._remove_unused()
    assert ours.task.removal_timer.when() - asyncio.get_running_loop().time() > 40
    await ours.close(keep_table=True)


async def test_an_address_that_leaves_during_a_search_stays(kernel, tmp_path, monkeypatch) -> None:
    async def with_a_reload(namespace, work):
        await ours.prepare(config("10.200.0.3 back"))
        return work(), 0.0

    monkeypatch.setattr(room, "timed_in_thread", with_a_reload)
    ours = daemon(tmp_path, lambda: {TWO})
    await ours.prepare(config("10.200.0.1 back"))
    await ours.prepare(config("10.200.0.2 back"))
    await ours.task._remove_unused()
    assert ours.status()["leaving"] == {str(TWO): "back"}
    await ours.close(keep_table=True)
