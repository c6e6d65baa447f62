"""States of servers in words."""

from __future__ import annotations

import time

import pytest

from keepalive_py.cli.commands.daemon.describe import server_state, service_state, state_age
from keepalive_py.client.server_reasons import state_reason

UP = {
    "state": "up",
    "alive": True,
    "kept_despite_failure": False,
    "suppressed": False,
    "penalty": 0.0,
    "slow_start_percent": 100,
    "override": None,
    "pool_weight": 1,
    "effective_weight": 1,
    "configured_weight": 1,
    "age_seconds": 60.0,
    "checks": [],
}
FAILING = {
    "kind": "TCP_CHECK",
    "up": False,
    "last": {"result": "failed", "reason": "refused", "detail": "Connection refused"},
}
RISING = {**FAILING, "last": {"result": "passed", "detail": ""}, "successes": 1, "rise": 3}
DRAIN = {"action": "drain", "by": "root", "reason": "new kernel", "created_at": 0.0, "expires_at": 0.0}


@pytest.mark.parametrize(
    ("more", "word"),
    [
        ({}, "up"),
        ({"alive": False, "state": "down"}, "down"),
        ({"alive": False, "state": "kept"}, "kept"),
        ({"state": "suppressed"}, "suppressed"),
        ({"slow_start_percent": 40, "override": {"action": "weight"}, "departure": "standing_in"}, "up"),
        ({"state": "drained"}, "drained"),
        ({"alive": False, "state": "drained"}, "down"),
        ({"state": "waiting"}, "waiting"),
    ],
)
def test_the_state_of_a_server(more: dict[str, object], word: str) -> None:
    assert server_state({**UP, **more})[1] == word


def test_servers_held_in_are_told_of_their_service() -> None:
    servers = [UP, {**UP, "alive": False, "kept_despite_failure": True}]
    assert service_state(service(1, servers)) == ("yellow", "up, 1 of 2 servers, 1 kept although down")


def service(kept: int, servers: list[dict[str, object]]) -> dict[str, object]:
    return {
        "suspended": False,
        "quorum_up": True,
        "guards": {"kept_despite_failure": kept},
        "real_servers": servers,
    }


def test_a_service_whose_servers_operators_took_is_not_well() -> None:
    drained = {**UP, "override": DRAIN, "effective_weight": 0}
    assert service_state(service(0, [UP, drained])) == ("yellow", "up, 2 of 2 servers, 1 drained")
    gone = {**UP, "override": {**DRAIN, "action": "disable"}, "effective_weight": None}
    words = "no server gets connections, 2 of 2 servers up, 1 disabled, 1 drained"
    assert service_state(service(0, [gone, drained])) == ("red", words)


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ({}, ""),
        ({"alive": False, "checks": [FAILING]}, "TCP_CHECK refused: Connection refused"),
        ({"alive": False, "checks": [{**FAILING, "last": None}]}, "TCP_CHECK not yet run"),
        ({"alive": False, "checks": [RISING]}, "TCP_CHECK passed 1 of 3 times in a row"),
        ({"effective_weight": 0}, "its checks set weight 0"),
        ({"effective_weight": 0, "configured_weight": 0}, ""),
        ({"suppressed": True, "penalty": 3.24}, "flapping: penalty 3.2"),
        ({"override": DRAIN}, "by root: new kernel"),
        ({"override": {**DRAIN, "action": "weight", "weight": 5}}, "weight 5 by root: new kernel"),
        ({"state": "waiting"}, "the sorry server is in use, or the result of a check is awaited"),
        ({"slow_start_percent": 40}, "slow start, 40 %"),
    ],
)
def test_why_a_server_is_so(more: dict[str, object], words: str) -> None:
    assert state_reason({**UP, **more}) == words


def test_since_when() -> None:
    """A server that was drained just now was up for long before."""
    drained = {**UP, "state": "drained", "override": {**DRAIN, "created_at": time.time() - 5}}
    assert state_age(drained) == pytest.approx(5, abs=1)
    assert state_age({**UP, "alive": False, "state": "drained", "override": DRAIN}) == 60.0
