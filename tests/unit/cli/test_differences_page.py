"""docs/differences.md: its tables are those of the program.
`python tests/unit/cli/test_differences_page.py` writes the tables anew."""

from __future__ import annotations

import re
import signal
from pathlib import Path
from unittest.mock import MagicMock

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


if __name__ == "__main__":
    PAGE.write_text(fill(PAGE.read_text(encoding="utf-8"), language(REGISTRY)), encoding="utf-8")
