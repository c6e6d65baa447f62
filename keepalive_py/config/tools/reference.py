"""Generate the keyword reference, docs/reference.md, from the declarations. Pure.

A `Grammar` describes one kind of block: `title` is its keyword, `block` its dataclass, and `blocks` has the
grammars of the blocks inside it. The `kind` of a `Keyword` is the type of its value. Its `since` is the first
version of keepalived that has it, "" if 2.2.7 has it, or "ours" if no version does.

A test checks that the page equals what `reference` returns.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig
from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.config.blocks.real_server import RealServer
from keepalive_py.config.keywords.unsupported_globals import UNSUPPORTED_GLOBALS
from keepalive_py.config.schema.declarations import UNSET, Keyword, SameAs, keywords_of
from keepalive_py.config.schema.registry import Grammar, Language
from keepalive_py.config.schema.value_types import Block, Choice, Flag, Integer, Lines, LogOnly
from keepalive_py.config.tools.block_examples import (
    EXAMPLE_OF_ANY_CHECK,
    EXAMPLE_OF_NETWORK_CHECK,
    Example,
    example_of,
)

__all__ = ["TOP", "WHOLE_BLOCK", "reference", "row", "status"]

OPENING: Final = """\
# Keywords

This page lists every keyword of the configuration, block by block. Each block has an example, and a link
to the guide that explains its purpose. Longer rules follow the table of their block.
`keepalive-ctl config keyword WORD` prints the facts and the rules of one keyword.

- The column "in keepalived" says whether keepalived has the keyword: "yes" from its version 2.2.7, "since" a
  later version, "after 2.2.7" from an unknown later one, or "no". If keepalived must still read your main
  file, put the keywords with "no" into `keepalive_py.conf` beside it.
- "Inherits" means that the value comes from the real server or the virtual server. The default applies if
  neither sets it.
- A flag has no value. A switch takes `on` or `off`; written alone, it means `on`.
- `reverse` negates the effect of a weight. With weight 0, it swaps success and failure.
- A VMAC is an interface with VRRP's virtual MAC address.
- A check over the network also has the keywords of [every check](#every-check).
- A keyword with "No effect" is accepted, and the daemon logs the reason.
"""
HEADER: Final = (
    "| keyword | value | unit | default | in keepalived | meaning |",
    "|---|---|---|---|---|---|",
)
TOP: Final = "top"  # stands for the top level in the details
WHOLE_BLOCK: Final = "block"  # the key of the details about a block as a whole
NONE: Final = "–"
BASE_CHECK_HEADINGS: Final = {CheckConfig: "Every check", NetworkCheckConfig: "Every check over the network"}
SHARED_EXAMPLES: Final = {CheckConfig: EXAMPLE_OF_ANY_CHECK, NetworkCheckConfig: EXAMPLE_OF_NETWORK_CHECK}


class _Section(NamedTuple):
    heading: str
    grammar: Grammar
    since: str  # of the block, or else of its parents


class KeywordFacts(NamedTuple):
    """The description of a keyword, in Markdown."""

    names: str
    value: str
    unit: str
    default: str
    since: str
    meaning: str
    status: str


def reference(language: Language, details: Mapping[str, Mapping[str, str]]) -> str:
    """Build the page with all keywords, one table for each kind of block.

    `details` has the longer rules in Markdown, by block and keyword.
    """
    sections = list(_sections(language.top))
    top_links = _links(language.top, sections, details.get(TOP, {}))
    lines = [OPENING, "## The top level", "", *_table(_distinct_keywords(language.top), links=top_links)]
    lines += _details(details.get(TOP, {}))
    for title, grammar, since in sections:
        lines += [
            "",
            f"## {title}",
            "",
            *_example_paragraph(example_of(grammar.title, grammar.block)),
            *_inheritance_paragraph(grammar.block),
        ]
        lines += _table(
            _unshared_keywords(grammar), since, _links(grammar, sections, details.get(grammar.title, {}))
        )
        lines += _details(details.get(grammar.title, {}))
    for block, title in BASE_CHECK_HEADINGS.items():
        lines += [
            "",
            f"## {title}",
            "",
            *_example_paragraph(SHARED_EXAMPLES[block]),
            *_table(_uninherited_keywords(block)),
        ]
    lines += ["", "## Other keywords of `global_defs` without effect", "", *_unsupported_table()]
    return "\n".join(lines) + "\n"


def _links(grammar: Grammar, sections: Iterable[_Section], rules: Iterable[str]) -> dict[str, str]:
    """Return the link that ends a keyword's row: to its longer rule, or to the section of its block."""
    headings = {section.grammar.block: section.heading for section in sections}
    links = {
        name: f"[Its keywords](#{_anchor(headings[inner.block])})."
        for name, inner in grammar.blocks.items()
        if inner.block in headings
    }
    return links | {name: f"[Its rules](#{_anchor(name)})." for name in rules if name != WHOLE_BLOCK}


def _anchor(heading: str) -> str:
    return heading.replace("`", "").replace(" ", "-").lower()


def _details(texts: Mapping[str, str]) -> Iterator[str]:
    """Yield the longer rules of a block and of its keywords, which follow its table."""
    for name, text in texts.items():
        heading = () if name == WHOLE_BLOCK else ("", f"### `{name}`")
        yield from (*heading, "", text.rstrip())


def _unsupported_table() -> list[str]:
    by_reason: dict[str, list[str]] = {}
    for keyword in sorted(UNSUPPORTED_GLOBALS, key=lambda keyword: keyword.name):
        by_reason.setdefault(keyword.no_effect_reason, []).append(f"`{keyword.name}`")
    rows = (f"| {', '.join(names)} | {reason} |" for reason, names in by_reason.items())
    return ["| keywords | reason |", "|---|---|", *rows]


def _sections(grammar: Grammar, path: tuple[str, ...] = (), since: str = "") -> Iterator[_Section]:
    """Yield a section for each class of the inner blocks, recursively."""
    seen: set[type] = set()
    for inner in grammar.blocks.values():
        # The checks of a `vrrp_script` are those of a real server, so they get no second section.
        is_described = grammar.title == "vrrp_script"
        if inner.block not in seen and not is_described:
            seen.add(inner.block)
            names = (*path, inner.title)
            inner_since = grammar.keywords[inner.title].since or since
            heading = f"`{inner.title}` in `{path[-1]}`" if path else f"`{inner.title}`"
            yield _Section(heading, inner, inner_since)
            # The checks of a `dns_pool` are also described under `real_server`.
            if inner.block is not DnsPool:
                yield from _sections(inner, names, inner_since)


def _example_paragraph(example: Example) -> list[str]:
    return ["```", example.text(), "```", "", f"The guide is {example.guide}.", ""]


def _inheritance_paragraph(block: type) -> list[str]:
    """Return the paragraph that says which keywords a `dns_pool` or a check shares with other sections."""
    if block is DnsPool:
        return ["It also has the keywords and checks of `real_server`.", ""]
    if not issubclass(block, CheckConfig):
        return []
    overrides = [
        f"`{name}` is {_describe_check_default(value)}" for name, value in own_defaults(block).items()
    ]
    defaults = f" Its own defaults: {', '.join(overrides)}." if overrides else ""
    base = BASE_CHECK_HEADINGS[NetworkCheckConfig if issubclass(block, NetworkCheckConfig) else CheckConfig]
    sentence = f"It has the keywords of [{base.lower()}](#{base.lower().replace(' ', '-')})"
    without = [f"`{name}`" for name in block.WITHOUT if name]  # inherited keywords that it does not accept
    if without:
        sentence += f", except {', '.join(without)}"
    return [f"{sentence}.{defaults}", ""]


def own_defaults(block: type[CheckConfig]) -> dict[str, Any]:
    """Return the defaults that this kind of check gives to shared keywords, except those of `CheckConfig`."""
    return {name: value for name, value in block.DEFAULTS.items() if name not in CheckConfig.DEFAULTS}


def _describe_check_default(value: Any) -> str:
    return f"that of `{value.field}`" if isinstance(value, SameAs) else f"{value:g}"


def _unshared_keywords(grammar: Grammar) -> list[Keyword]:
    """Return the keywords for a block's table: all but those that another section lists."""
    shared = {keyword.name for keyword in UNSUPPORTED_GLOBALS}
    if issubclass(grammar.block, CheckConfig):
        shared = {keyword.name for keyword in keywords_of(NetworkCheckConfig)}
    if grammar.block is DnsPool:
        shared = {keyword.name for keyword in keywords_of(RealServer)} | grammar.blocks.keys()
    return [keyword for keyword in _distinct_keywords(grammar) if keyword.name not in shared]


def _distinct_keywords(grammar: Grammar) -> list[Keyword]:
    """Return each keyword once. `grammar.keywords` also has an entry for each alias."""
    return list({keyword.name: keyword for keyword in grammar.keywords.values()}.values())


def _uninherited_keywords(block: type) -> list[Keyword]:
    """Return the keywords of a class without those of its base."""
    inherited: set[str] = set()
    if block is not CheckConfig:
        inherited = {keyword.name for keyword in keywords_of(block.__mro__[1])}
    return [keyword for keyword in keywords_of(block) if keyword.name not in inherited]


def _table(
    keywords: Iterable[Keyword], since_of_block: str = "", links: Mapping[str, str] | None = None
) -> list[str]:
    rows = [
        _table_row(keyword, since_of_block, (links or {}).get(keyword.name, ""))
        for keyword in sorted(keywords, key=lambda keyword: keyword.name)
    ]
    return [*HEADER, *rows] if rows else ["It has no keywords of its own."]


def row(keyword: Keyword) -> KeywordFacts:
    return KeywordFacts(
        names=", ".join(f"`{name}`" for name in (keyword.name, *keyword.aliases)),
        value=_describe_value(keyword),
        unit=keyword.unit,
        default=_describe_default(keyword),
        since=keyword.since,
        meaning=_describe_meaning(keyword),
        status=status(keyword),
    )


def _in_keepalived(since: str) -> str:
    if not since:
        return "yes"
    if since.startswith("after "):
        return since
    return "no" if since == "ours" else f"since {since}"


def _table_row(keyword: Keyword, since_of_block: str, link: str) -> str:
    facts = row(keyword)
    meaning = facts.meaning
    if keyword.no_effect_reason:
        meaning += f" No effect: {keyword.no_effect_reason}."
    if link:
        meaning += f" {link}"
    in_keepalived = _in_keepalived(facts.since or since_of_block)
    cells = [facts.names, facts.value, facts.unit, facts.default, in_keepalived, meaning]
    return "| " + " | ".join(cell.replace("|", "\\|") or NONE for cell in cells) + " |"


def _describe_value(keyword: Keyword) -> str:
    kind = keyword.kind
    if isinstance(kind, Choice):
        return ", ".join(f"`{word}`" for word in kind.values)
    if isinstance(kind, (Block, Lines)):
        head = getattr(kind, "head", None)  # the type of the words before the brace
        return f"{head.name} {{ }}" if head is not None else "block"
    # `LogOnly` wraps another type, and changes only how its errors count.
    inner = kind.kind if isinstance(kind, LogOnly) else kind
    return f"{inner.name} {getattr(inner, 'range', '')}".strip()


def _describe_default(keyword: Keyword) -> str:
    kind = keyword.kind
    default = keyword.default
    if keyword.default_text:
        return keyword.default_text
    if isinstance(kind, Flag):
        return "off"
    if default in (UNSET, None, (), "") or isinstance(kind, (Block, Lines)):
        return NONE
    if isinstance(kind, Integer) and not kind.low <= default <= kind.high:
        # A default outside the valid range stands for "not written".
        return NONE
    if isinstance(default, enum.Enum) and not isinstance(kind, Choice):
        # The member NO, as of `lvs_flush_on_stop`, means that the feature is off.
        return "off" if default.name == "NO" else f"`{default.name}`"
    text = kind.write(default)
    return f"`{text}`" if text.strip("\"'") else NONE


def status(keyword: Keyword) -> str:
    """Return "does" if the keyword takes effect, and otherwise "no effect" with the reason."""
    return f"no effect: {keyword.no_effect_reason}" if keyword.no_effect_reason else "does"


def _describe_meaning(keyword: Keyword) -> str:
    parts = [keyword.doc]
    if keyword.deprecated:
        parts.append(f"Deprecated: use {keyword.deprecated}.")
    if keyword.inherit:
        parts.append("Inherits.")
    if keyword.repeated and not isinstance(keyword.kind, (Block, Lines)):
        parts.append("May be repeated.")
    return " ".join(part for part in parts if part)
