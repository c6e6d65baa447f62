"""What systemd runs when the daemon is gone."""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keepalive_py.announcer import left_addresses
from keepalive_py.announcer.status_file import Stop
from keepalive_py.cli import ctl
from keepalive_py.cli.commands.announcer import vips
from keepalive_py.dataplane.table_managers import OURS, Manager
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement, Outcome, Position
from keepalive_py.net import Address

UNITS = Path(__file__).parents[3] / "examples" / "systemd"
VIP = ip_address("192.0.2.10")


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Address]:
    """A daemon that is gone had one address; what was taken off."""
    ownership = Ownership(str(tmp_path))
    ownership.claim([(VIP, "kavip")])
    found: list[Address] = []

    class Kernel:
        def set_down(self, name: str) -> bool:
            return False

        def close(self) -> None:
            pass

    def place(self: AddressPlacement, wanted: Mapping[Address, Position]) -> Outcome:
        found.extend(self.ownership.places)
        return Outcome(moved=[*self.ownership.places])

    monkeypatch.setattr(left_addresses, "Rtnetlink", Kernel)
    monkeypatch.setattr(AddressPlacement, "place", place)
    return found


@pytest.mark.parametrize(
    ("result", "options", "goes"),
    [
        ("success", [], True),
        ("success", ["--after-crash"], False),
        ("", ["--after-crash"], False),
        ("signal", ["--after-crash"], True),
        ("watchdog", ["--after-crash"], True),
    ],
)
def test_withdraw_after_a_crash_or_always(
    taken: list[Address],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    result: str,
    options: list[str],
    goes: bool,
) -> None:
    if result:
        monkeypatch.setenv("SERVICE_RESULT", result)
    else:
        monkeypatch.delenv("SERVICE_RESULT", raising=False)
    assert ctl.main(["announcer", "withdraw", "--state-directory", str(tmp_path), *options]) == 0
    assert taken == ([VIP] if goes else [])


@pytest.mark.parametrize(("last", "goes"), [("active", False), ("failed", True), ("", True)])
def test_withdraw_waits_for_the_outcome_of_a_restart(taken, monkeypatch, tmp_path, last, goes):
    states = iter(("activating", "activating", last))
    monkeypatch.setattr(vips, "POLL_INTERVAL", 0)
    monkeypatch.setattr(vips, "run_blocking", lambda *_: SimpleNamespace(stdout=f"{next(states)}\n"))
    words = ["announcer", "withdraw", "--state-directory", str(tmp_path), "--unless-restarted=a.service"]
    assert ctl.main(words) == 0
    assert taken == ([VIP] if goes else [])


@pytest.mark.parametrize("drain_interface", ["kadrain", ""])
def test_the_record_of_a_daemon_in_another_network_namespace_stays(monkeypatch, tmp_path, drain_interface):
    Ownership(str(tmp_path)).claim([(VIP, "kavip")])
    monkeypatch.setattr(vips, "RESTART_TIME", 0)
    monkeypatch.setattr(vips, "last_stop", lambda _: Stop(0, "kavip", drain_interface, False))
    assert ctl.main(["announcer", "withdraw", "--state-directory", str(tmp_path), "--unless-restarted"]) == 0
    ownership = Ownership(str(tmp_path))
    ownership.load()
    assert ownership.owns(VIP, "kavip")


@pytest.mark.parametrize(("later", "goes"), [((), True), ((Manager(OURS, 8),), False)])
def test_a_daemon_that_ran_beside_the_stopped_one_keeps_no_address(taken, monkeypatch, tmp_path, later, goes):
    managers = [Manager(OURS, 7)]
    monkeypatch.setattr(vips, "find_managers", managers.copy)
    monkeypatch.setattr(vips, "is_followed_by_start", lambda *_: managers.extend(later))
    monkeypatch.setattr(vips, "last_stop", lambda _: Stop(0, "kavip", "", False))
    monkeypatch.setattr(vips, "has_left_addresses", lambda _: True)
    assert ctl.main(["announcer", "withdraw", "--state-directory", str(tmp_path), "--unless-restarted"]) == 0
    assert taken == ([VIP] if goes else [])


def settings(unit: str) -> dict[str, Any]:
    lines = (UNITS / unit).read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))


@pytest.mark.slow
def test_the_units_call_what_there_is() -> None:
    daemon, withdrawal = (settings(f"keepalive-py{more}.service") for more in ("", "-withdraw"))
    assert daemon["OnFailure"] == "keepalive-py-withdraw.service"
    _, program, *words = withdrawal["ExecStart"].split()
    assert program == "keepalive-ctl"
    given = ctl.argument_parser().parse_args([word for word in words if not word.startswith("$")])
    assert given.run is not None
