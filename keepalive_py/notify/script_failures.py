"""Notify scripts that have failed, as one problem for each program.

A failed notification is not repeated, because its news may be out of date by then.

A `Condition` shows the problems in the daemon's status, each with the program's path as its `where`.
`Condition.retry` calls a function once after a growing pause, unless all problems have ended. Here that
function only looks whether the files have changed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import partial
from typing import Final

from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.script_needs import with_rights_remedy
from keepalive_py.problem import Problem
from keepalive_py.system import disk
from keepalive_py.system.conditions import Condition

REPORT_TIME: Final = 600.0  # s for which the failure of a program that exists is a problem

Version = tuple[int, int] | None  # the inode and ctime of a file; None: it cannot be executed


class ScriptFailures:
    """The programs that have failed, each as a problem in the status.

    A problem ends when the same command succeeds, when the program's file changes and can be executed, or
    when the configuration no longer uses the program. If the file could be executed at the time of the
    failure, the problem also expires after REPORT_TIME.
    """

    def __init__(self) -> None:
        self._condition = Condition()
        self._failed: dict[str, tuple[Script, Version]] = {}  # the last failure of each program

    def note(self, script: Script, failure: str) -> None:
        """Record the result of a run. `failure` says how it has failed, and is "" for a success."""
        program = script.argv[0]
        if failure:
            version = version_of(program)
            self._failed[program] = script, version
            evidence = f"{script.program}: {failure}"
            line = f"the command at {script.where.file}:{script.where.line}" if script.where else program
            remedy = with_rights_remedy(f"fix {line}, and do what it should have done")
            problem = Problem("script_failed", "the script has failed", program, evidence, remedy)
            self._condition.report(problem, lasts=None if version is None else REPORT_TIME)
            self._condition.retry(self._recheck)
        elif program in self._failed:
            failed_script, _ = self._failed[program]
            if failed_script == script:  # a success with other arguments proves nothing
                self._condition.clear(program)

    def retain(self, scripts: Iterable[Script]) -> None:
        """Forget the problems of the programs that none of these scripts uses."""
        self._condition.retain(script.argv[0] for script in scripts if script.argv)

    def _recheck(self) -> None:
        """End the problem of each program whose file has changed and can be executed."""
        for problem in self._condition.problems:
            _, failed_version = self._failed[problem.where]
            if version_of(problem.where) not in (None, failed_version):
                self._condition.clear(problem.where)
        self._condition.retry(self._recheck)


def version_of(program: str) -> Version:
    """Return the inode and ctime of a program, to detect changes. Return None if it cannot be executed."""
    try:
        status = disk.call(program, partial(os.stat, program))  # gives up if the disk has stalled
    except OSError:
        return None
    return (status.st_ino, status.st_ctime_ns) if status.st_mode & 0o111 else None
