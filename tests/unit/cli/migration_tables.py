"""Generate the tables of docs/differences.md from the declarations of options, signals and keywords.

A test compares the page with the result of `fill`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from keepalive_py.cli.options import FLAGS
from keepalive_py.config.keywords.unsupported_globals import UNSUPPORTED_GLOBALS
from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.config.schema.registry import Grammar, Language
from keepalive_py.config.tools.reference import status

SIGNALS: Final = (
    ("HUP", 1, "reload"),
    ("INT", 2, "stop, unless `--ignore-sigint`"),
    ("USR1", 10, "dump `keepalived.data`, `_check.data`, `_parent.data`"),
    ("USR2", 12, "dump `keepalived.stats`, and our `_check.stats`"),
    ("TERM", 15, "stop"),
    ("RTMIN+2", 36, "dump `keepalived.json`, and our `_check.json`"),
    ("RTMIN+10", 44, "[upgrade](upgrade.md); only here"),
    ("RTMAX-1", 63, "as USR2, then clear VRRP's counters"),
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
    """Group the options that differ by what they do here."""
    by_effect: dict[str, list[str]] = {}
    for flag in FLAGS:
        if flag.difference:
            by_effect.setdefault(flag.difference, []).append(f"`--{flag.long}`")
    yield "| options | here |"
    yield "|---|---|"
    for effect, names in by_effect.items():
        yield f"| {', '.join(names)} | {effect} |"


def signals() -> Iterator[str]:
    yield "| signal | effect |"
    yield "|---|---|"
    for name, number, effect in SIGNALS:
        yield f"| {name} ({number}) | {effect} |"


def ignored_keywords(language: Language) -> Iterator[str]:
    """Group keepalived's keywords without effect by the reason."""
    by_reason: dict[str, list[str]] = {}
    for keyword in _all(language.top):
        if keyword.since != "ours" and status(keyword) != "does":
            name = f"`{keyword.name}`"
            by_reason.setdefault(status(keyword).partition(": ")[2], []).append(name)
    yield "| keywords | why they have no effect |"
    yield "|---|---|"
    for why, names in by_reason.items():
        yield f"| {', '.join(dict.fromkeys(names))} | {why} |"
    rest = f"{len(UNSUPPORTED_GLOBALS)} of `global_defs`, at the end of [reference.md](reference.md)"
    yield f"| {rest} | the reference has the reasons |"


def _all(grammar: Grammar) -> Iterator[Keyword]:
    """Yield every keyword, except inside blocks that keepalived does not have."""
    unsupported = {keyword.name for keyword in UNSUPPORTED_GLOBALS}
    for name, keyword in grammar.keywords.items():
        if name == keyword.name and name not in unsupported:
            yield keyword
    for name, inner in grammar.blocks.items():
        if grammar.keywords[name].since != "ours":
            yield from _all(inner)
