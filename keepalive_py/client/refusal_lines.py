"""Describe a refused reload. `config` is the daemon's reply to /v1/config."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from keepalive_py.client.formats import timestamp
from keepalive_py.config.reasons import TAKEN_BACK, WOULD_CHANGE

Json = dict[str, Any]


def refusal_lines(config: Json) -> Iterator[str]:
    refusal = config["refused"]
    title = "pending" if config["pending_confirmation"] else "refused"
    yield f"{title:<10} digest {refusal['digest']}, {timestamp(refusal['at'])}:"
    yield from (f"           {line}" for line in reason_lines(refusal["why"], refusal.get("reasons", ())))
    for diagnostic in refusal["diagnostics"]:
        where = diagnostic["where"]
        position = f"{where['file']}:{where['line']}:{where['column']}: " if where else ""
        yield f"  {position}{diagnostic['severity']}[{diagnostic['code']}]: {diagnostic['summary']}"
    yield from hold_lines(config)
    if refusal.get("remedy"):
        yield f"hint: {refusal['remedy']}"


def hold_lines(config: Json) -> Iterator[str]:
    """Describe the files that are on hold: they are damaged, or were undone or rolled back.

    A restart does not apply such files, provided that the daemon could save that.
    """
    causes = {}
    for hold in config.get("holds", ()):
        causes[", ".join(hold["files"])] = hold["cause"].replace("_", " ")
    restart = "does not run the files"
    if config["generation"] is None:
        restart = "may run the files, because no generation is saved"
    elif not config["is_saved"]:
        restart = "may run the files, because the state directory cannot be written"
    for files, cause in causes.items():
        yield f"on hold    {files} ({cause}): a restart {restart}"


def reason_lines(summary: str, reasons: Sequence[str]) -> list[str]:
    """Return the lines that explain a refusal.

    If `summary` is an abridged list of several reasons, each reason gets a line instead. A summary that does
    not quote the first reason says something else, and is kept.
    """
    if len(reasons) > 1 and reasons[0] in summary:
        lines = [f"{len(reasons)} reasons:", *(f"- {reason}" for reason in reasons)]
    else:
        lines = [summary]
    return [line for text in lines for line in _with_lists_of_hold(text)]


def _with_lists_of_hold(text: str) -> list[str]:
    """Give each change that the reason of a hold lists a line of its own."""
    first, *lists = re.split(f"; ({WOULD_CHANGE}|{TAKEN_BACK}) ", text)
    lines = [first]
    for title, changes in zip(lists[::2], lists[1::2], strict=True):
        lines += [f"  {title}", *(f"    {change}" for change in re.split(r", (?=[-+~] |and \d)", changes))]
    return lines
