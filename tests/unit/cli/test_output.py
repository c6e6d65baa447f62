"""What the commands print."""

from __future__ import annotations

import contextlib
import io
import json
import subprocess
import sys
from collections.abc import Callable, Sequence

import pytest

from keepalive_py.cli import ctl, daemon
from keepalive_py.cli.commands.config.versions import history_line
from keepalive_py.cli.commands.daemon import vrrp
from keepalive_py.cli.commands.daemon.cluster_config import print_failure
from keepalive_py.cli.commands.daemon.status import replication_state
from keepalive_py.cli.output import clear_screen, print_diagnostics, safe_output, write_document
from keepalive_py.cli.terminal import COLOURS, Colorizer, wrap_message
from keepalive_py.config.language.diagnostics import Diagnostic, Severity

CLEAR = "\x1b[2J"


class Terminal(io.TextIOWrapper):
    def __init__(self) -> None:
        super().__init__(io.BytesIO(), "utf-8")

    def isatty(self) -> bool:
        return True

    def shown(self) -> str:
        self.flush()
        assert isinstance(self.buffer, io.BytesIO)
        return self.buffer.getvalue().decode()


def on_terminal(monkeypatch: pytest.MonkeyPatch) -> Terminal:
    """Make standard output a terminal. No fixture: pytest replaces it again before the test begins."""
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    terminal = Terminal()
    monkeypatch.setattr(sys, "stdout", terminal)
    return terminal


@pytest.mark.parametrize(
    ("main", "words"), [(ctl.main, [f"status{CLEAR}"]), (daemon.main, [f"--signum={CLEAR}"])]
)
def test_all_that_a_program_prints_is_escaped(
    main: Callable[[Sequence[str]], int], words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with contextlib.suppress(SystemExit):  # argparse's way out
        main(words)
    shown = capsys.readouterr().err
    assert r"\u001b[2J" in shown
    assert "\x1b" not in shown


def test_our_own_colours_reach_the_terminal_and_others_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = on_terminal(monkeypatch)
    with safe_output():
        paint = Colorizer()
        print(*(paint(colour, f"{colour}{CLEAR}") for colour in COLOURS), "\x1b[8mhidden\rx\ty\r\nz")
    expected = [f"\x1b[{code}m{colour}\\u001b[2J\x1b[0m" for colour, code in COLOURS.items()]
    assert terminal.shown() == " ".join([*expected, "\\u001b[8mhidden\\rx\ty\r\nz\n"])


def test_a_terminal_can_show_a_note_and_each_state_of_vrrp(monkeypatch):
    paint = Colorizer(on_terminal(monkeypatch))
    assert paint.on
    for colour in vrrp.COLORS.values():  # a note has the colour of BACKUP
        assert paint(colour, "text").startswith("\x1b[")


def test_the_colours_of_diagnostics_reach_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = on_terminal(monkeypatch)
    with safe_output():
        print_diagnostics([Diagnostic(severity, "code", "text") for severity in Severity], sys.stdout)
    assert "\\u" not in terminal.shown()
    assert terminal.shown().count("\x1b[0m") >= len(Severity)


def test_the_screen_is_cleared_on_a_terminal_only(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal = on_terminal(monkeypatch)
    with safe_output():
        clear_screen()
    assert terminal.shown() == "\x1b[H\x1b[2J"
    monkeypatch.undo()
    with safe_output():
        clear_screen()
    assert capsys.readouterr().out == ""


def test_json_keeps_its_meaning(capsys: pytest.CaptureFixture[str]) -> None:
    value = {"text": "\x7f\x9b\u202e\n"}
    with safe_output():
        print(json.dumps(value, ensure_ascii=False, indent=2))
    shown = capsys.readouterr().out
    assert "\x9b" not in shown
    assert json.loads(shown) == value


def test_a_document_is_exact_in_a_file_and_escaped_on_a_terminal(
    capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal = on_terminal(monkeypatch)
    with safe_output():
        write_document(f"# {CLEAR}\n")
    assert terminal.shown() == "# \\u001b[2J\n"
    monkeypatch.undo()
    with safe_output():
        write_document(f"# {CLEAR}\n")
    assert capsysbinary.readouterr().out == b"# \x1b[2J\n"


@pytest.mark.parametrize(
    ("events", "warnings"),
    [({}, []), ({"refused": 3, "lost_events": 2}, ["3 refused by the kernel", "events lost 2 times"])],
)
def test_status_shows_losses_of_replication(events: dict[str, int], warnings: list[str]) -> None:
    replication = {"can_stop": False, "copies_held": 1, "events": events, "members": {}}
    parts = list(replication_state(replication, Colorizer(io.StringIO())))
    assert parts == ["not copied to another node yet", "1 connection kept for other nodes", *warnings]


def test_the_failure_of_a_rollout_has_short_lines(capsys):
    failure = (
        "lb1: VIP 192.0.2.10: is withdrawn (quorum: TCP 192.0.2.10:443): start the servers of its new "
        "service first, or set `rule any` in bgp_announcer. "
        'If this is meant, add `expected_problem address_lost "VIP 192.0.2.10"` to global_defs'
    )

    print_failure("stopped", failure)

    assert capsys.readouterr().err.splitlines() == [
        "keepalive-ctl: stopped:",
        "  lb1: VIP 192.0.2.10: is withdrawn (quorum: TCP 192.0.2.10:443): start the servers of its new",
        "    service first, or set `rule any` in bgp_announcer.",
        '  If this is meant, add `expected_problem address_lost "VIP 192.0.2.10"` to global_defs',
    ]


def test_a_line_to_copy_is_never_wrapped():
    line = "`expected_problem quorum_lost" + ' "TCP 192.0.2.10:80"' * 6 + "`"

    assert wrap_message(f"add {line} to it") == ["  add", f"    {line}", "    to it"]


def test_the_history_counts_one_service_in_the_singular():
    generation = {"number": 1, "applied_at": 0, "digest": "", "origin": "files", "services": 1, "servers": 3}

    assert history_line(generation).endswith("  1 service, 3 servers")


PRINTS_WHILE_A_COMMAND_ENDS = """
import threading
from keepalive_py.cli.output import safe_output

has_begun, has_ended = threading.Event(), threading.Event()

class SlowText:
    def __str__(self):
        has_begun.set()
        has_ended.wait()
        return "a line of the log"

with safe_output():
    threading.Thread(target=print, args=(SlowText(),)).start()
    has_begun.wait()
has_ended.set()
"""


@pytest.mark.slow
def test_another_thread_may_print_while_a_command_ends():
    """The development mode overwrites freed memory."""
    words = [sys.executable, "-X", "dev", "-c", PRINTS_WHILE_A_COMMAND_ENDS]
    done = subprocess.run(words, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "a line of the log\n"), done.stderr
