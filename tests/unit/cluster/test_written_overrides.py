"""Overrides that other programs write into etcd."""

from __future__ import annotations

import json

import pytest

from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.maintenance import MaintenanceLock
from keepalive_py.cluster.overrides import VALUE, format_value, lint_value, parse_value
from keepalive_py.health.override import Action, Override

DRAIN = {"action": "drain"}


def read(name, fields):
    """Return the overrides of a key, and the kinds of its problems."""
    keys = Keys(VALUE, parse_value, lint_value)
    value = keys.read(name, json.dumps(fields))
    problems = list(keys.problems("/"))
    assert all(str(problem).isprintable() for problem in problems)
    return [each.action_text() for each in value.overrides] if value else [], [each.kind for each in problems]


@pytest.mark.parametrize(
    "server", ["10.0.0.5", "10.0.0.5:80", "10.0.0.5:0", "2001:db8::5", "[2001:db8::5]:80"]
)
@pytest.mark.parametrize("service", ["", "@[192.0.2.1]:tcp:80", "@[2001:db8::1]:udp:0", "@FWM 7", "@[web]:0"])
def test_a_right_key_is_no_problem_also_with_unknown_fields(server, service):
    assert read(server + service, {**DRAIN, "ticket": 7, "by": "deploy"}) == (["drain"], [])


def test_what_a_node_writes_is_no_problem():
    overrides = [Override(action=action, server="10.0.0.5", reason=action.value) for action in Action]
    assert read("10.0.0.5", json.loads(format_value(overrides, "root")))[1] == []


@pytest.mark.parametrize(
    "name",
    ["10.0.0.5@shop", "10.0.0.5@192.0.2.1:80", "10.0.0.5@[192.0.2.1]:80", "10.0.0.5@[192.0.2.1]:TCP:80",
     "10.0.0.5@[2001:DB8::1]:tcp:80", "[10.0.0.5]:80", "2001:db8:0::5", "web1", ":80", ""],
)  # fmt: skip
def test_a_name_that_selects_no_server_is_a_problem(name):
    assert read(name, DRAIN)[1] == ["etcd_key_doubtful"]


@pytest.mark.parametrize(
    "weight", [{}, {"value": 5}, *({"weight": w} for w in (-5, 0.5, "5", True, None, 2**31))]
)
def test_a_weight_override_without_a_valid_weight_changes_nothing(weight):
    assert read("10.0.0.5", {"action": "weight", **weight}) == ([], ["stored_data_unreadable"])


@pytest.mark.parametrize("action", ["drain", "disable"])
@pytest.mark.parametrize(
    "more",
    [{"seconds": 1}, {"service": "shop"}, {"weight": 5}, {"weight": -1}, {"reason": 7},
     {"reason": "x" * 2000}, {"expires_at": "4000000000"}, {"expire_at": 1}, {"keep_others": "true"}],
    ids=lambda more: str(more)[:30],
)  # fmt: skip
def test_a_doubtful_field_is_a_problem_and_the_server_still_leaves(action, more):
    assert read("10.0.0.5", {"action": action, **more}) == ([action], ["etcd_key_doubtful"])


def test_no_text_of_a_key_begins_a_new_line():
    assert read("10.0.0.5\nx", DRAIN) == ([], ["stored_data_unreadable"])
    (override,) = parse_value("10.0.0.5", {**DRAIN, "reason": "a\nb", "by": "c\nd"}).overrides
    assert (override.reason + override.by).isprintable()


def test_an_outage_with_an_impossible_time_is_unreadable():
    keys = MaintenanceLock("lb1").keys
    assert (
        keys.read("", json.dumps({"node": "lb2", "action": "drained", "by": "", "created_at": 1e99})) is None
    )
    assert keys.unreadable


@pytest.mark.parametrize("covered", [None, True, 7, "yes", {"a": 1}, [1], [{}], [{"action": []}]], ids=str)
def test_a_drain_is_in_effect_whatever_its_field_covered_has(covered):
    assert read("10.0.0.5", {**DRAIN, "covered": covered}) == (["drain"], ["etcd_key_doubtful"])


def test_no_text_of_an_outage_begins_a_new_line():
    fields = dict.fromkeys(("node", "action", "by", "reason"), "a\nb")
    outage = MaintenanceLock("lb1").keys.read("", json.dumps(fields))
    assert outage.reason == "a\\nb"
    assert str(outage).isprintable()
