"""docs/differences.md: its tables are those of the program, and what it promises is held by a test.
`python tests/unit/cli/test_differences_page.py` writes the tables anew."""

from __future__ import annotations

import re
import signal
import tomllib
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from lab.scenario import load
from migration_tables import SIGNALS, fill

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import language
from keepalive_py.control.metrics import FAMILIES
from keepalive_py.daemon.runtime import DaemonRuntime

TESTS = Path(__file__).parents[2]
PAGE = TESTS.parent / "docs" / "differences.md"


def test_the_tables_are_those_of_the_program() -> None:
    page = PAGE.read_text(encoding="utf-8")

    assert page == fill(page, language(REGISTRY))
    assert "| `random_seed`, `debug` | keepalived does not use it" in page


def number_of(name: str) -> int:
    """Of `RTMIN+2`, `RTMAX-1` or a plain name."""
    word, sign, offset = re.fullmatch(r"([A-Z0-9]+?)(?:([+-])(\d+))?", name).groups()  # type: ignore[union-attr]
    return int(getattr(signal, f"SIG{word}")) + int(f"{sign or '+'}{offset or 0}")


def test_the_signals_are_those_that_are_taken() -> None:
    taken = DaemonRuntime.signal_handlers(MagicMock())

    assert {number_of(name): number for name, number, _ in SIGNALS} == {each: each for each in sorted(taken)}


def test_the_metrics_that_replace_snmp_exist() -> None:
    named = re.findall(r"`keepalive_(\w+)`", PAGE.with_name("snmp.md").read_text(encoding="utf-8"))

    assert len(named) >= 4
    assert set(named) <= FAMILIES.keys()


def held_by() -> list[tuple[str, str]]:
    """Each subject of the table of files and checks, with each of the names that hold it."""
    held = tomllib.loads(Path(__file__).with_name("differences.toml").read_text(encoding="utf-8"))
    return [(subject, name) for subject, names in held.items() for name in names]


@pytest.fixture(scope="module")
def known() -> set[str]:
    defined = re.compile(r"^(?:async )?def (test_\w+)", re.MULTILINE)
    names = {name for path in TESTS.rglob("test_*.py") for name in defined.findall(path.read_text())}
    return names | {one.id for one in load(TESTS / "differential" / "scenarios")}


@pytest.mark.parametrize(("subject", "name"), held_by())
def test_what_differs_is_held_by_a_test(subject: str, name: str, known: set[str]) -> None:
    assert name in known


def test_every_row_has_a_test() -> None:
    section = PAGE.read_text(encoding="utf-8").partition("## Files, reloads, checks and scripts")[2]
    _, *subjects = re.findall(r"(?m)^\| (.*?) \|", section.partition("\n## ")[0])

    assert sorted(subjects) == sorted({subject for subject, _ in held_by()})


if __name__ == "__main__":
    PAGE.write_text(fill(PAGE.read_text(encoding="utf-8"), language(REGISTRY)), encoding="utf-8")
