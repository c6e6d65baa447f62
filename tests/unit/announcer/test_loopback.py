"""Addresses on interfaces, on a kernel that is a set."""

from __future__ import annotations

import errno
from collections.abc import Collection, Sequence
from ipaddress import ip_address
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement, Position
from keepalive_py.kernel.codecs.rtnetlink import AddressChange, Place
from keepalive_py.testing import MemoryNetwork

NAMES = {Position.ANNOUNCE: "kavip", Position.DRAIN: "kadrain", Position.HOLD: "kahold"}
INDEX = {"lo": 1, "kavip": 2, "kadrain": 3, "kahold": 4, "old": 5}
A, B = ip_address("192.0.2.1"), ip_address("2001:db8::1")


class Kernel(MemoryNetwork):
    """Dies after `patience` requests."""

    def __init__(self, *, marks: bool = True) -> None:
        super().__init__(*(name for name in INDEX if name != "lo"), marks=marks)
        self.patience = 10**9

    def change_addresses(
        self, changes: Sequence[AddressChange], *, announced: Collection[Place] = ()
    ) -> dict[int, int]:
        found: dict[int, int] = {}
        for place, change in enumerate(changes):
            if self.requests >= self.patience:
                raise KeyboardInterrupt  # the process dies here
            found.update((place, number) for number in super().change_addresses([change]).values())
        return found


@pytest.fixture(params=[True, False], ids=["marks", "no marks"])
def kernel(request: pytest.FixtureRequest) -> Kernel:
    return Kernel(marks=request.param)


def loopback(kernel: Kernel, directory: Path, names: dict[Position, str] = NAMES) -> AddressPlacement:
    ownership = Ownership(str(directory))
    ownership.load()
    return AddressPlacement(kernel, ownership, names)


def test_an_address_is_on_one_interface(kernel: Kernel, tmp_path: Path) -> None:
    ours = loopback(kernel, tmp_path)
    for position in (Position.HOLD, Position.ANNOUNCE, Position.DRAIN, Position.HOLD):
        outcome = ours.place({A: position, B: position})
        assert kernel.links_with(A) == kernel.links_with(B) == {NAMES[position]}
        assert (outcome.moved, outcome.repaired, outcome.refused) == ([A, B], [], [])


def test_nothing_is_done_twice(kernel: Kernel, tmp_path: Path) -> None:
    ours = loopback(kernel, tmp_path)
    ours.place({A: Position.ANNOUNCE})
    before = kernel.requests
    ours.place({A: Position.ANNOUNCE})
    assert kernel.requests == before


def test_a_deleted_address_is_restored_and_reported(kernel: Kernel, tmp_path: Path) -> None:
    ours = loopback(kernel, tmp_path)
    ours.place({A: Position.ANNOUNCE})
    kernel.held.clear()
    outcome = ours.place({A: Position.ANNOUNCE})
    assert outcome.repaired == [A]
    assert kernel.links_with(A) == {"kavip"}


def test_without_repair_a_moved_address_stays_until_its_next_change(kernel: Kernel, tmp_path: Path) -> None:
    ours = loopback(kernel, tmp_path)
    ours.place({A: Position.ANNOUNCE}, repair=False)
    assert kernel.links_with(A) == {"kavip"}
    kernel.held.clear()
    for _ in range(2):
        outcome = ours.place({A: Position.ANNOUNCE}, repair=False)
        assert (outcome.left, outcome.repaired, outcome.moved) == ([A], [], [])
    assert kernel.links_with(A) == set()
    ours.place({A: Position.HOLD}, repair=False)
    assert kernel.links_with(A) == {"kahold"}


def test_an_address_that_is_not_wanted_any_more_goes(kernel: Kernel, tmp_path: Path) -> None:
    loopback(kernel, tmp_path).place({A: Position.ANNOUNCE, B: Position.HOLD})
    loopback(kernel, tmp_path).place({})  # another life of the daemon
    assert kernel.held == {}


def test_a_full_disk_keeps_no_address_from_moving(
    kernel: Kernel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours = loopback(kernel, tmp_path)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("keepalive_py.system.stored_files.save", full)
    for position, name in ((Position.ANNOUNCE, "kavip"), (Position.DRAIN, "kadrain")):
        outcome = ours.place({A: position})
        assert (outcome.refused, kernel.links_with(A)) == ([], {name})
        assert "No space left" in outcome.unsaved


def test_a_foreign_address_is_never_touched(kernel: Kernel, tmp_path: Path) -> None:
    for name in ("lo", "kavip", "kahold"):
        kernel.add_address(A, name)
    ours = loopback(kernel, tmp_path)
    outcome = ours.place({A: Position.ANNOUNCE})
    assert outcome.foreign == [(A, "kavip")]
    ours.place({A: Position.HOLD})
    ours.place({A: Position.DRAIN})
    ours.place({})
    assert kernel.links_with(A) == {"lo", "kavip", "kahold"}


def test_with_other_interfaces_nothing_is_left_on_the_old_one(kernel: Kernel, tmp_path: Path) -> None:
    loopback(kernel, tmp_path, {**NAMES, Position.ANNOUNCE: "old"}).place({A: Position.ANNOUNCE})
    loopback(kernel, tmp_path).place({A: Position.ANNOUNCE})
    assert kernel.links_with(A) == {"kavip"}


def test_without_a_place_to_hold_it_a_held_address_is_nowhere(kernel: Kernel, tmp_path: Path) -> None:
    names = {Position.ANNOUNCE: "kavip", Position.DRAIN: "kadrain"}
    ours = loopback(kernel, tmp_path, names)
    ours.place({A: Position.ANNOUNCE})
    ours.place({A: Position.HOLD})
    assert kernel.links_with(A) == set()


def test_another_life_finds_what_is_announced(kernel: Kernel, tmp_path: Path) -> None:
    loopback(kernel, tmp_path).place({A: Position.ANNOUNCE, B: Position.DRAIN})
    assert loopback(kernel, tmp_path).found() == {A: Position.ANNOUNCE, B: Position.DRAIN}


def test_addresses_of_another_boot_are_not_ours(
    kernel: Kernel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loopback(kernel, tmp_path).place({A: Position.ANNOUNCE})
    kernel.held = {(A, INDEX["kavip"]): 0}
    monkeypatch.setattr("keepalive_py.kernel.address_ownership.boot_id", lambda: "another")
    loopback(kernel, tmp_path).place({})
    assert kernel.links_with(A) == {"kavip"}


WANTED = st.dictionaries(st.sampled_from([A, B]), st.sampled_from(list(NAMES)))


@pytest.mark.sampled
@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(st.booleans(), st.lists(WANTED, min_size=1, max_size=5), st.integers(0, 8))
def test_a_crash_at_any_point_leaks_nothing(
    tmp_path_factory: pytest.TempPathFactory, marks: bool, script: list[dict], timeout: int
) -> None:
    directory = tmp_path_factory.mktemp("state")
    kernel = Kernel(marks=marks)
    kernel.patience = timeout
    ours = loopback(kernel, directory)
    try:
        for wanted in script:
            ours.place(wanted)
    except KeyboardInterrupt:
        kernel.patience = 10**9
    kernel.patience = 10**9
    loopback(kernel, directory).place({})
    assert kernel.held == {}
