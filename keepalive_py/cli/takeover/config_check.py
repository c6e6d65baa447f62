"""Find out whether the new program can run the configuration, before anything is stopped.

The new program is keepalive-py, or keepalived with `takeover --back`. Our parser reads the configuration in
both cases. `step` prints a line of progress.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterable, Sequence
from typing import Final

from keepalive_py.cli.config_test import DIALECT_NOTES
from keepalive_py.cli.output import print_diagnostics
from keepalive_py.cli.takeover.baseline import FORCE_HINT
from keepalive_py.cli.takeover.programs import KEEPALIVED_PROGRAM, Program, step
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.errors import KeepaliveError

__all__ = ["check_config"]

# Exit statuses of `keepalived -t`.
NO_ERRORS: Final = 0
IGNORES_LINES: Final = 5
LACKS_SCRIPT_SECURITY: Final = 6  # only the worst problem sets the status, so this one hides IGNORES_LINES

ELSEWHERE: Final = "if it was built from source, run `PATH=ITS-DIRECTORY:$PATH keepalive-ctl takeover --back`"

# The codes of our diagnostics for lines without effect.
IGNORED_LINES: Final = ("unknown-keyword", "unknown-block", "not-implemented")
# keepalived's complaint about a file that both programs skip. For a link to /dev/null we have no diagnostic.
SKIPPED_FILE: Final = re.compile(r"(?m)^.* is not a regular non-executable file - skipping$")


def check_config(new: Program, arguments: Sequence[str], options: Options, *, is_forced: bool) -> Config:
    """Return the configuration, and print its warnings. Raises KeepaliveError if `new` cannot run it."""
    loaded = load(options)
    if loaded.config is None or loaded.lacks_a_file:
        print_diagnostics(loaded.diagnostics, sys.stderr)
        raise KeepaliveError("the configuration cannot be used")
    ignored = [_warning(diagnostic) for diagnostic in loaded.diagnostics if diagnostic.code in IGNORED_LINES]
    for warning in dict.fromkeys(ignored):
        step(f"Warning: {warning}")
    for problem in loaded.left_out:  # scripts and keys that cannot be used on this host now
        step(f"Warning: {problem}")
    if new is KEEPALIVED_PROGRAM:
        _require_real_keepalived()
        _check_start_of_keepalived(loaded.config)
        if not is_forced:
            _run_test_of_keepalived(arguments, loaded.diagnostics)
    return loaded.config


def _warning(ignored: Diagnostic) -> str:
    """Describe an ignored line. A keyword that is not implemented works in a fork, so add the consequence."""
    notes = ignored.notes if ignored.code == "not-implemented" else ()
    return ": ".join((ignored.summary, *notes))


def _run_keepalived(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*KEEPALIVED_PROGRAM.command, *arguments], capture_output=True, text=True)


def _require_real_keepalived() -> None:
    try:
        version = _run_keepalived("--version").stderr
    except FileNotFoundError:
        raise KeepaliveError(f"there is no `keepalived` in PATH: install it first; {ELSEWHERE}") from None
    if "Keepalive_py" in version:
        raise KeepaliveError(f"`keepalived` is a link to keepalive-py: install keepalived first; {ELSEWHERE}")


def _check_start_of_keepalived(config: Config) -> None:
    """Warn of `alpha` and refuse `lvs_flush`: with these, keepalived interrupts traffic when it starts."""
    servers = [rs for vs in config.virtual_servers for rs in vs.real_servers]
    if any(check.alpha for rs in servers for check in rs.checks):
        step("Warning: keepalived takes servers with `alpha` out until their first check has passed")
    if config.global_defs.lvs_flush:
        raise KeepaliveError("`lvs_flush` would empty the table at the start of keepalived: remove it first")


def _run_test_of_keepalived(arguments: Sequence[str], diagnostics: Iterable[Diagnostic]) -> None:
    """Raise KeepaliveError if `keepalived -t` finds errors that would change what the node does."""
    result = _run_keepalived(*arguments, "--config-test")
    if result.returncode == NO_ERRORS:
        return
    # keepalived may ignore some lines. That is harmless if keepalive-py ignores all of them too.
    is_usable = result.returncode in (IGNORES_LINES, LACKS_SCRIPT_SECURITY)
    if is_usable and _lines_named_in(SKIPPED_FILE.sub("", result.stderr)) <= _wrong_lines(diagnostics):
        return
    errors = result.stderr.strip()
    raise KeepaliveError(f"keepalived has errors in its configuration; {FORCE_HINT}:\n{errors}")


def _lines_named_in(complaints: str) -> set[tuple[str, str]]:
    """Return the file and line number of each complaint. keepalived names no file if it has read only one."""
    return set(re.findall(r"(?m)^\((?:(.+?): )?Line (\d+)\)", complaints))


def _wrong_lines(diagnostics: Iterable[Diagnostic]) -> set[tuple[str, str]]:
    """Return the lines for which keepalive-py has a diagnostic, as (file, number).

    Each is also listed with the file "", to match a complaint of keepalived that names no file. Notes about
    keywords that only keepalive-py knows do not count, because those lines work here.
    """
    lines = set()
    for shown in diagnostics:
        # A closing "and N more" has examples of the diagnostics that it stands for in `omitted`.
        for diagnostic in (shown, *shown.omitted):
            if diagnostic.subject and diagnostic.code not in DIALECT_NOTES:
                number = str(diagnostic.subject.line)
                lines.add((diagnostic.subject.file, number))
                lines.add(("", number))
    return lines
