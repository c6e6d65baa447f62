"""Parses the counters of the modules: `name : one column for each CPU`. No I/O.

    syn_recv_sock_toa          handshakes with the option
    syn_recv_sock_no_toa       handshakes without it
    getname_toa_ok             addresses returned from the option
    getname_toa_mismatch       sockets with data of another module, or of another kernel version
    getname_toa_bypass         sockets with another sk_data_ready function
    getname_toa_empty          sockets without an address from the option

The counters of ttm have other names, which are translated to those of toa.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

__all__ = ["Counter", "parse", "warnings"]

RENAMED: Final = (("ttm", "toa"), ("synrecv_", "syn_recv_"))
WITH_OPTION = "syn_recv_sock_toa"
OK = "getname_toa_ok"
MISMATCH = "getname_toa_mismatch"


@dataclass(frozen=True, slots=True)
class Counter:
    """One counter. `name`: as in toa; `processors`: the value of each CPU."""

    name: str
    processors: tuple[int, ...]

    @property
    def total(self) -> int:
        return sum(self.processors)


def parse(text: str) -> dict[str, Counter]:
    """Return the counters by name. Other lines, such as the title, are ignored."""
    counters: dict[str, Counter] = {}
    for line in text.splitlines():
        name, colon, columns = line.partition(":")
        numbers = columns.split()
        if colon and numbers and all(word.isdecimal() for word in numbers):
            name = canonical(name.strip())
            counters[name] = Counter(name, tuple(map(int, numbers)))
    return counters


def canonical(name: str) -> str:
    for ttm_name, toa_name in RENAMED:
        name = name.replace(ttm_name, toa_name)
    return name


def warnings(before: Mapping[str, Counter], now: Mapping[str, Counter]) -> list[str]:
    """Return the problems that the growth between two readings shows."""
    texts = []
    if _growth(before, now, MISMATCH):
        texts.append(
            f"{MISMATCH} grows: another module uses the same field of the socket, or the kernel changed"
        )
    if _growth(before, now, WITH_OPTION) and not _growth(before, now, OK):
        texts.append(f"{WITH_OPTION} grows and {OK} does not: addresses arrive, and no application gets them")
    return texts


def _growth(before: Mapping[str, Counter], now: Mapping[str, Counter], name: str) -> int:
    """Return the growth of a counter, 0 if it was reset by loading the module again."""
    if name not in before or name not in now:
        return 0
    return max(0, now[name].total - before[name].total)
