"""What a handshake with the option proves."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from keepalive_py.cli.commands import toa
from keepalive_py.client_address.flavours import ToaModule, wanted
from keepalive_py.client_address.state import LoadedModule, ModuleState
from keepalive_py.client_address.verdict import (
    Listener,
    ModuleOutcome,
    OptionPosition,
    Result,
    Seen,
    Trial,
    evaluate,
    overall_status,
    summary,
)
from keepalive_py.health.eligibility import Tristate
from keepalive_py.net import Endpoint

TOLD = Endpoint(ip_address("198.18.0.1"), 4711)
SENDER = Endpoint(ip_address("127.0.0.1"), 40000)
RIGHT, WRONG = Seen(TOLD, TOLD, TOLD), Seen(SENDER, SENDER, SENDER)
LATE = Seen(SENDER, SENDER, TOLD)


def trial(seen: Seen | None, place: OptionPosition = OptionPosition.ALL, trouble: str = "") -> Trial:
    return Trial("toa4", Listener.V4, place, TOLD, seen, trouble)


@pytest.mark.parametrize(
    ("seen", "loaded", "verdict", "words"),
    [
        (RIGHT, True, ModuleOutcome.WORKS, ""),
        (RIGHT, False, ModuleOutcome.WORKS, "without the module"),
        (WRONG, True, ModuleOutcome.BROKEN, "sent 198.18.0.1:4711; the application saw 127.0.0.1:40000"),
        (WRONG, False, ModuleOutcome.NOT_LOADED, "saw 127.0.0.1:40000"),
        (LATE, True, ModuleOutcome.BROKEN, "right only after the first data"),
        (
            Seen(SENDER, TOLD, TOLD),
            True,
            ModuleOutcome.BROKEN,
            "accept() gave 127.0.0.1:40000 and getpeername()",
        ),
        (Seen(TOLD, TOLD, SENDER), True, ModuleOutcome.BROKEN, ""),
        (None, True, ModuleOutcome.UNTRIED, "no answer"),
    ],
)
def test_what_the_listener_saw_decides(
    seen: Seen | None, loaded: bool, verdict: ModuleOutcome, words: str
) -> None:
    result = evaluate([trial(seen, trouble="no answer")], loaded=loaded)

    assert result.verdict is verdict
    assert words in result.detail


def test_single_segments_say_what_the_module_looks_at() -> None:
    trials = [
        trial(RIGHT),
        trial(WRONG, OptionPosition.SYN),
        trial(RIGHT, OptionPosition.ACK),
        trial(LATE, OptionPosition.DATA),
    ]

    assert evaluate(trials, loaded=True).read_from == (OptionPosition.ACK,)


def results(*verdicts: ModuleOutcome, listener: Listener = Listener.V4) -> list[Result]:
    return [Result("toa4", listener, verdict) for verdict in verdicts]


@pytest.mark.parametrize(
    ("verdicts", "loaded", "stands", "word"),
    [
        ([ModuleOutcome.WORKS, ModuleOutcome.WORKS], True, Tristate.YES, ModuleOutcome.WORKS),
        ([ModuleOutcome.WORKS, ModuleOutcome.BROKEN], True, Tristate.NO, ModuleOutcome.BROKEN),
        ([ModuleOutcome.UNTRIED], True, Tristate.UNKNOWN, ModuleOutcome.UNTRIED),
        ([ModuleOutcome.UNTRIED], False, Tristate.NO, ModuleOutcome.UNTRIED),
        ([ModuleOutcome.NOT_LOADED], False, Tristate.NO, ModuleOutcome.NOT_LOADED),
        ([], True, Tristate.YES, ModuleOutcome.UNTRIED),
        ([], False, Tristate.NO, ModuleOutcome.NOT_LOADED),
    ],
)
def test_all_layouts_must_work(
    verdicts: list[ModuleOutcome], loaded: bool, stands: Tristate, word: ModuleOutcome
) -> None:
    assert overall_status(results(*verdicts), loaded=loaded) is stands
    assert summary(results(*verdicts), loaded=loaded) is word


def test_a_dual_stack_listener_is_shown_and_does_not_decide() -> None:
    both = results(ModuleOutcome.WORKS) + results(ModuleOutcome.BROKEN, listener=Listener.DUAL)

    assert overall_status(both, loaded=True) is Tristate.YES
    assert summary(both, loaded=True) is ModuleOutcome.WORKS


@pytest.mark.parametrize("dual_stack", [ModuleOutcome.WORKS, ModuleOutcome.BROKEN])
def test_the_first_line_of_verify_names_a_failure_with_dual_stack_listeners(dual_stack):
    both = results(ModuleOutcome.WORKS) + results(dual_stack, listener=Listener.DUAL)
    state = ModuleState(wanted(ToaModule(name="toa")), LoadedModule("toa"), results=tuple(both))
    assert ("not for dual-stack" in next(toa._verify_lines(state))) == (dual_stack is ModuleOutcome.BROKEN)
