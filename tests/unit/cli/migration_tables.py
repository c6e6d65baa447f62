"""Generate the tables of docs/migration.md from the declarations of options, signals and keywords.

A test compares the page with the result of `fill`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from keepalive_py.cli.options import FLAGS, Flag
from keepalive_py.config.keywords.unsupported_globals import UNSUPPORTED_GLOBALS
from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.config.schema.registry import Grammar, Language
from keepalive_py.config.tools.reference import status

SAME: Final = "same"

# Name and number of the signal, its effect on keepalived's parent process, its effect here.
SIGNALS: Final = (
    ("HUP", 1, "reload", "reload; refused if the new configuration has new errors"),
    ("INT", 2, "stop (`--ignore-sigint`: ignored)", SAME),
    ("USR1", 10, "dump of data, one file of each process", SAME),
    ("USR2", 12, "dump of VRRP's statistics", "same, and those of IPVS and the checks, `_check.stats`"),
    ("TERM", 15, "stop", SAME),
    ("RTMIN+2", 36, "VRRP as JSON", "same, and services, servers and checks, `_check.json`"),
    ("RTMIN+10", 44, "–", "restart into the new version"),
    ("RTMAX-1", 63, "dump of VRRP's statistics, then clear them", SAME),
)

TABLE: Final = re.compile(r"(<!-- table: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def fill(page: str, language: Language) -> str:
    """Return the page with new tables between its markers."""
    tables: dict[str, Callable[[], Iterable[str]]] = {
        "flags": flags,
        "signals": signals,
        "keywords": lambda: ignored_keywords(language),
    }

    def replace(marker: re.Match[str]) -> str:
        return "".join((marker[1], *(f"{line}\n" for line in tables[marker[2]]()), marker[3]))

    return TABLE.sub(replace, page)


def flags() -> Iterator[str]:
    yield "| option | meaning | here |"
    yield "|---|---|---|"
    for flag in FLAGS:
        yield f"| {_spelling(flag)} | {flag.help} | {flag.here or SAME} |"


def _spelling(flag: Flag) -> str:
    names = ", ".join(f"`{name}`" for name in (f"-{flag.short}", f"--{flag.long}") if name.strip("-"))
    return f"{names} {flag.argument}".rstrip()


def signals() -> Iterator[str]:
    yield "| signal | number | keepalived | here |"
    yield "|---|---|---|---|"
    for name, number, there, here in SIGNALS:
        yield f"| {name} | {number} | {there} | {here} |"


def ignored_keywords(language: Language) -> Iterator[str]:
    """Group keepalived's keywords without effect by the reason."""
    by_reason: dict[str, list[str]] = {}
    for title, keyword in _all(language.top):
        if keyword.since != "ours" and status(keyword) != "does":
            name = f"`{keyword.name}`" + (f" of {title}" if title else "")
            by_reason.setdefault(status(keyword).partition(": ")[2], []).append(name)
    yield "| keywords | why they have no effect |"
    yield "|---|---|"
    for why, names in by_reason.items():
        yield f"| {', '.join(dict.fromkeys(names))} | {why} |"
    rest = f"{len(UNSUPPORTED_GLOBALS)} of `global_defs`, at the end of [reference.md](reference.md)"
    yield f"| {rest} | see there |"


def _all(grammar: Grammar, title: str = "") -> Iterator[tuple[str, Keyword]]:
    """Return every keyword with the title of its block, except inside blocks that keepalived does not
    have."""
    unsupported = {keyword.name for keyword in UNSUPPORTED_GLOBALS}
    for name, keyword in grammar.keywords.items():
        if name == keyword.name and name not in unsupported:
            yield title, keyword
    for name, inner in grammar.blocks.items():
        if grammar.keywords[name].since != "ours":
            yield from _all(inner, f"`{inner.title}`")
