"""Explains why a script cannot be executed.

execve(2) reports an error of the interpreter as an error of the script. For example, a missing interpreter
gives "No such file or directory" although the script exists. So the `#!` line is examined here.
"""

from __future__ import annotations

import os
import re
from typing import Final

from keepalive_py.checkers.operations import ProbeFailed
from keepalive_py.health.verdict import Reason
from keepalive_py.printable import printable

__all__ = ["cannot_execute"]

MAX_LINE_BYTES: Final = 256  # the kernel reads no more of the `#!` line


def cannot_execute(program: str, number: int) -> ProbeFailed:
    """Return the exception for the errno of execve(2)."""
    interpreter = _read_interpreter(program)
    cause = os.strerror(number)
    if interpreter.endswith("\r"):
        cause = "its #! line ends with a carriage return (CR): convert the line ends from CRLF to LF"
    elif interpreter and not os.path.exists(interpreter):
        cause = f"its interpreter {printable(interpreter)} does not exist"
    elif interpreter and not (os.path.isfile(interpreter) and os.access(interpreter, os.X_OK)):
        cause = f"its interpreter {printable(interpreter)} is not executable"
    return ProbeFailed(Reason.FAULT, f"cannot execute {program}: {cause}")


def _read_interpreter(program: str) -> str:
    if not os.path.isfile(program):
        return ""
    try:
        with open(program, "rb") as file:
            line = re.match(rb"#![ \t]*([^ \t\n\0]+)", file.read(MAX_LINE_BYTES))
    except OSError:
        return ""
    return os.fsdecode(line[1]) if line else ""
