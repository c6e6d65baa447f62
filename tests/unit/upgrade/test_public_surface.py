"""Every public name of the last release still works."""

from __future__ import annotations

import pytest
from releases import declared, recorded_names
from releases.observed import Observation

from keepalive_py.announcer.export_monitor import MismatchKind
from keepalive_py.announcer.uplink import UplinkState
from keepalive_py.config.event_kinds import EVENT_KINDS

# Each has a step in docs/upgrade.md.
REMOVED = set()


@pytest.fixture(scope="module")
def present(tmp_path_factory):
    observed = Observation(tmp_path_factory.mktemp("surface"), full=False).run()
    return {*declared.declared_names(), *observed}


@pytest.mark.slow
def test_no_name_is_lost(present):
    lost = recorded_names() - present - REMOVED
    assert not lost, "\n".join(sorted(lost))


def test_a_webhook_can_select_each_kind_of_event(present):
    kinds = {name.removeprefix("event ") for name in present if name.startswith("event ")}
    kinds |= {*(kind.value for kind in MismatchKind), *(f"uplink_{state.value}" for state in UplinkState)}
    kinds |= {"session_up", "session_down"}
    assert kinds - {"check_reported"} == set(EVENT_KINDS), "update keepalive_py/config/event_kinds.py"
    page = (declared.PACKAGE.parent / "docs/reference-api.md").read_text()
    assert [kind for kind in EVENT_KINDS if f"`{kind}`" not in page] == []
