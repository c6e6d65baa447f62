"""Every public name of every release still works. A lost one needs a line in keepalive_py/aliases."""

from __future__ import annotations

import re

import pytest
from keepalive_py.aliases import metrics, names
from keepalive_py.cli.former_names import add_former_names
from releases import RELEASES, declared, recorded_names
from releases.observed import Observation

from keepalive_py.announcer.export_monitor import MismatchKind
from keepalive_py.announcer.render import BgpAnnouncer
from keepalive_py.announcer.uplink import UplinkState
from keepalive_py.checkers import REGISTRY
from keepalive_py.cli import ctl, options
from keepalive_py.config.build import language
from keepalive_py.config.event_kinds import EVENT_KINDS
from keepalive_py.config.schema.value_types import Ignored

# `config export` has the settings that have an effect. These keywords are accepted, and have none.
NOT_EXPORTED = re.compile(
    r"field keepalive-ctl config export (\.global_defs)?\.(child_wait_time"
    r"|lvs_netlink_(cmd|monitor)_rcv_bufs_force)"
)


@pytest.fixture(scope="module")
def present(tmp_path_factory):
    parser = ctl.argument_parser()
    add_former_names(parser)
    observed = Observation(tmp_path_factory.mktemp("surface"), full=False).run()
    return {*declared.declared_names(), *declared.command_names(parser, "command"), *observed}


def has_alias(name, present):
    """Decide for the names that the program accepts without declaring them."""
    match re.split("[ =]", name):
        case ["option", option]:
            return option[2:] in names.OPTIONS and bool(options.parse([option, "x"]).flags)
        case ["command", command, option, choice]:
            choices = names.COMMAND_CHOICES.get((command, option), {})
            return f"command {command} {option}={choices.get(choice)}" in present
        case ["keyword", path, *choice]:
            keyword = find_keyword(path)
            return keyword is not None and (not choice or isinstance(keyword.kind, Ignored))
        case ["metric", metric, kind]:
            return f"metric {metrics.METRICS.get(metric)} {kind}" in present
        case ["event", kind]:
            return f"event {names.EVENT_KINDS.get(kind)}" in present
        case ["template", file]:
            return (declared.PACKAGE.parent / "templates" / file).exists()
        case ["routing-variable", variable]:
            return variable.startswith("block.") and hasattr(BgpAnnouncer, variable.removeprefix("block."))
        case ["python", call, ")"]:
            function, _, argument = call.partition("(")
            tables = (names.OPTIONS_FIELDS, *names.PYTHON_ARGUMENTS.values())
            return any(f"python {function}({table.get(argument)}=)" in present for table in tables)
    return False


def find_keyword(path):
    grammar, (*blocks, word) = language(REGISTRY).top, path.split("/")
    for block in blocks:
        if (keyword := grammar.find(block)) is None:
            return None
        grammar = grammar.inner(keyword)
    return grammar.find(word)


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_no_name_is_lost(release, present):
    missing = sorted(recorded_names(release) - present)
    lost = [name for name in missing if not has_alias(name, present) and not NOT_EXPORTED.fullmatch(name)]
    assert not lost, "\n".join(lost)


@pytest.mark.parametrize(
    "name",
    [
        "option --x", "command sessions --sort=x", "keyword x/rise", "keyword bgp_announcer/on_stop=x",
        "metric keepalive_table_drift counter", "event x", "template x.j2", "routing-variable block.x",
        "python Options(x=)", "field GET /v1/status .x",
    ],
)  # fmt: skip
def test_a_name_that_does_not_work_counts_as_lost(name, present):
    assert name not in present
    assert not has_alias(name, present)


def test_a_webhook_can_select_each_kind_of_event(present):
    kinds = {name.removeprefix("event ") for name in present if name.startswith("event ")}
    kinds |= {*(kind.value for kind in MismatchKind), *(f"uplink_{state.value}" for state in UplinkState)}
    kinds |= {"session_up", "session_down"}
    assert kinds - {"check_reported"} == set(EVENT_KINDS), "update keepalive_py/config/event_kinds.py"
    page = (declared.PACKAGE.parent / "docs/reference-api.md").read_text()
    assert [kind for kind in EVENT_KINDS if f"`{kind}`" not in page] == []
