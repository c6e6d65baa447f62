"""Imitate keepalived when the program is started under that name: process name, version and syslog tags.

Tools that search for the process or read its version then keep working. Our processes stay recognizable: they
catch the signal for an upgrade, which keepalived does not.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Sequence
from typing import Final

__all__ = [
    "COMPATIBLE",
    "FORKED_VRRP",
    "KEEPALIVED",
    "OUR_SIGNAL",
    "SENDER",
    "catches_our_signal",
    "command_line",
    "set_command_line",
    "syslog_part",
]

COMPATIBLE: Final = "Keepalived v2.2.7 (01/16,2022)"  # the release that the tests compare with
KEEPALIVED: Final = "keepalived"
FORKED_VRRP: Final = "keepalive-vrrp"  # the command line of the VRRP process, unless we imitate keepalived
OUR_SIGNAL: Final = 44  # RTMIN+10, the signal for an upgrade; see `signals`
SENDER: Final = "_sender"  # a field of a log line: the title and the pid of the worker that sent it
# linux/prctl.h
PR_SET_MM = 35
PR_SET_MM_ARG_END = 9
ARGUMENTS: Final = slice(45, 47)  # arg_start and arg_end among the fields behind the name, see proc(5)
# The first words of the log lines that keepalived writes in its parent process, and in its VRRP process.
PARENT_LINES: Final = (
    "Starting ", "Running on ", "Command line: ", "Configuration file ", "Opening file ", "Startup complete",
    "Reloading ", "Reload ", "Printing parent ", "Stopping", "Stopped ", "daemon is already running",
)  # fmt: skip
VRRP_LINES: Final = ("VRRP_", "Script `", "Track script ", "Printing VRRP ")


def command_line() -> list[str]:
    """Return the command line if the program was started as keepalived, else []."""
    return sys.argv if sys.argv and os.path.basename(sys.argv[0]) == KEEPALIVED else []


def set_command_line(words: Sequence[str]) -> None:
    """Show these words as the command line of this process, as in ps(1). Raises OSError.

    They overwrite the original arguments in memory, so nothing changes if they need more room than those.
    """
    # A process that looks like keepalived must catch our signal, for `catches_our_signal`.
    if not callable(signal.getsignal(OUR_SIGNAL)):
        signal.signal(OUR_SIGNAL, lambda *_: None)
    with open("/proc/self/stat", "rb") as file:
        start, end = map(int, file.read().rpartition(b")")[2].split()[ARGUMENTS])
    text = b"".join(os.fsencode(word) + b"\0" for word in words)
    if len(text) <= end - start:
        ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)
        # Move the end of the arguments. That needs CAP_SYS_RESOURCE; without it, the padding shows as empty
        # words at the end.
        arguments = map(ctypes.c_ulong, (PR_SET_MM_ARG_END, start + len(text), 0, 0))
        ctypes.CDLL(None).prctl(PR_SET_MM, *arguments)


def catches_our_signal(pid: int) -> bool:
    """Return whether a process with the name keepalived is one of ours."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/status", "rb") as file:
        mask_line = next(line for line in file if line.startswith(b"SigCgt:"))
        caught_signals = int(mask_line.split()[1], 16)
        return bool(caught_signals & (1 << (OUR_SIGNAL - 1)))
    return False


def syslog_part(text: str, worker: str) -> str:
    """Return the suffix of `Keepalived` in the syslog tag of a line, as keepalived would log it.

    `worker` is the title of the worker process that has sent the line, or "" for the main process.
    """
    if worker == "VRRP" or text.startswith(VRRP_LINES):
        return "_vrrp"
    return "" if text.startswith(PARENT_LINES) else "_healthcheckers"
