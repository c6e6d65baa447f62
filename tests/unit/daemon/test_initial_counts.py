"""Counters have a series with the value 0 before their first event."""

import re
from pathlib import Path

import pytest
from daemon_rig import virtual_server
from prometheus_client.parser import text_string_to_metric_families

import keepalive_py
from keepalive_py.daemon.status import initial_counts
from keepalive_py.health import events
from keepalive_py.health.messages.event_fields import kind
from keepalive_py.health.verdict import Reason

SOURCE = Path(keepalive_py.__file__).parent
ALL_KINDS = {
    *initial_counts.HEALTH_EVENTS,
    *initial_counts.NODE_EVENTS,
    *initial_counts.ANNOUNCER_EVENTS,
    *initial_counts.VRRP_EVENTS,
}


def literals(pattern, directory):
    texts = (path.read_text() for path in directory.rglob("*.py"))
    return {word for text in texts for word in re.findall(pattern, text)}


def test_each_class_of_health_event_is_listed():
    classes = [value for value in vars(events).values() if isinstance(value, type)]
    never_counted = (events.Event, events.ServerEvent, events.CheckEvent, events.CheckReported)
    counted = [cls for cls in classes if issubclass(cls, events.Event) and cls not in never_counted]
    assert {kind(cls.__name__) for cls in counted} == set(initial_counts.HEALTH_EVENTS)


@pytest.mark.slow
def test_each_kind_that_the_source_records_is_listed():
    recorded = literals(r'(?:event_log\.record|\.log_event)\(\s*"(\w+)"', SOURCE)
    recorded |= literals(r'self\._report\(\s*"(\w+)"', SOURCE / "daemon/overrides")
    assert len(recorded) > 15
    assert recorded - ALL_KINDS == set()


def test_each_failure_of_a_check_is_listed():
    reasons = [reason.value for reason in Reason]
    assert list(initial_counts.CHECK_FAILURES) == reasons[: reasons.index("start")]


def test_each_counter_of_replication_is_listed():
    counted = literals(r'counters\["(\w+)"\] \+=', SOURCE / "sessions/replication")
    assert counted == set(initial_counts.REPLICATION_EVENTS)


async def test_the_first_failure_begins_no_series(start):
    rig = await start(virtual_server("10.1.0.1"))

    async def counters():
        text = b"".join(await rig.runtime.backend.metrics()).decode()
        families = [family for family in text_string_to_metric_families(text) if family.type == "counter"]
        return {(row.name, *sorted(row.labels.items())): row.value for f in families for row in f.samples}

    before = await counters()
    rig.balancer.on_drift("service-missing", "a service is missing", "")
    rig.balancer.on_step_error("EINVAL", "a step is refused")
    after = await counters()
    drift = ("keepalive_transitions_total", ("kind", "drift"), ("reason", "service-missing"))
    assert (before[drift], after[drift]) == (0, 1)
    assert before["keepalive_transitions_total", ("kind", "server_down"), ("reason", "timeout")] == 0
    assert {key for key in after if key[0] == "keepalive_transitions_total"} <= before.keys()
