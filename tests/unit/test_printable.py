"""Texts from outside."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.checkers.agent import evaluate
from keepalive_py.control.event_log import EventLog
from keepalive_py.control.http.caller import Caller, Role
from keepalive_py.control.http.fields import Field
from keepalive_py.health.verdict import Failed, Passed, Reason, Unknown
from keepalive_py.printable import MAX_LENGTH, printable

TITLE_AND_CLEAR = "disk \x1b]0;owned\x07 full \x1b[2J"
ESCAPED = r"disk \u001b]0;owned\u0007 full \u001b[2J"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("Größe 5 € 服务器", "Größe 5 € 服务器"),
        (TITLE_AND_CLEAR, ESCAPED),
        ("\x7f\x9b2J", r"\u007f\u009b2J"),
        ("a\r\nb\tc", r"a\r\nb\tc"),
        ("\u202egnp\u2066", r"\u202egnp\u2066"),
        ("a\u2028b\u2029c", r"a\u2028b\u2029c"),
        ("\udcff\U000e0041", r"\udcff\udb40\udc41"),
    ],
)
def test_control_characters_are_escaped(text: str, shown: str) -> None:
    assert printable(text) == shown


@pytest.mark.sampled
@given(st.text(st.characters(exclude_characters='"\\')))
def test_a_text_is_one_printable_line_and_the_same_in_json(text: str) -> None:
    shown = printable(text, limit=None)
    assert shown.isprintable()
    assert json.loads(f'"{shown}"').encode("utf-16", "surrogatepass") == text.encode(
        "utf-16", "surrogatepass"
    )


@pytest.mark.parametrize("character", ["x", "\x1b"])
def test_a_long_text_is_cut(character: str) -> None:
    shown = printable(character * 1_000_000)
    assert len(shown) == MAX_LENGTH
    assert shown.endswith("…")


def test_an_agent_cannot_write_to_the_terminal() -> None:
    assert evaluate(f"down # {TITLE_AND_CLEAR}", 1) == Failed(Reason.AGENT, ESCAPED)


@pytest.mark.parametrize("verdict", [Passed, lambda text: Failed(Reason.TLS, text)])
def test_every_verdict_is_printable(verdict: object) -> None:
    assert verdict(TITLE_AND_CLEAR).detail == ESCAPED  # type: ignore[operator]
    assert Unknown(Reason.TLS, "\x1b" * 9999).detail.isprintable()


def test_texts_of_api_clients_are_printable() -> None:
    assert Field(name="reason", doc="").checked(TITLE_AND_CLEAR) == ESCAPED
    assert Caller(TITLE_AND_CLEAR, Role.READER).name == ESCAPED


def test_the_journal_is_printable() -> None:
    journal = EventLog()
    journal.record("uplink_down", TITLE_AND_CLEAR, name=TITLE_AND_CLEAR)
    ((entry,), _) = journal.after(0)
    assert (entry.fields["text"], entry.fields["name"]) == (ESCAPED, ESCAPED)
