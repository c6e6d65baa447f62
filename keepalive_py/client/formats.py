"""Durations, counts and times as text."""

from __future__ import annotations

import time


def format_duration(seconds: float) -> str:
    """Format with the two largest units: 93784 as `1d 2h`, 75 as `1m 15s`."""
    rest = int(seconds)
    parts: list[str] = []
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        number, rest = divmod(rest, size)
        if number or (unit == "s" and not parts):
            parts.append(f"{number}{unit}")
    return " ".join(parts[:2])


def pluralize(number: int, word: str) -> str:
    return f"{number} {word}" + ("" if number == 1 else "s")


def timestamp(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))
