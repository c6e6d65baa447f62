"""Keep an empty value, Python's None, from becoming the word `None` in a rendered text.

Wherever a template turns it into text, it becomes a mark. A comment loses the mark, and any other line with
one is an error. Conditions and `default` still see None.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

from jinja2 import nodes

from keepalive_py.sources.rendered import Rendered, TemplateError

MARK: Final = "\ue002"  # from the private use area, which texts do not use
COMMENT: Final = re.compile(r"(^|\s)[#!]")
FILTER: Final = "mark_empty"
TEXT_FILTERS: Final = frozenset((
    "capitalize", "center", "e", "escape", "format", "join", "lower", "replace", "safe", "string", "title",
    "trim", "upper",
))  # fmt: skip


def mark(value: object) -> object:
    return MARK if value is None else value


def mark_entries(value: object) -> object:
    """Also mark the entries of a sequence, for `join` and `%`."""
    if type(value) is tuple:
        return tuple(map(mark, value))
    if isinstance(value, list | Iterator):
        return list(map(mark, value))
    return mark(value)


def keeping_marks(quote: Callable[[object], str]) -> Callable[[object], str]:
    return lambda value: MARK if MARK in str(mark(value)) else quote(value)


def mark_operands(node: nodes.Node) -> None:
    """Change the expressions that make text of their operands, except within comparisons."""
    if isinstance(node, nodes.Compare):
        return
    for child in node.iter_child_nodes():
        mark_operands(child)
    if isinstance(node, nodes.Concat):
        node.nodes = list(map(_marked, node.nodes))
    elif isinstance(node, nodes.Mod):
        node.right = _marked(node.right)
    elif isinstance(node, nodes.Filter) and node.name in TEXT_FILTERS and node.node is not None:
        node.node = _marked(node.node)
        if node.name == "format":
            node.args = list(map(_marked, node.args))
    elif isinstance(node, nodes.Call) and getattr(node.node, "attr", "") == "format":
        node.args = list(map(_marked, node.args))


def _marked(operand: nodes.Expr) -> nodes.Expr:
    return nodes.Filter(
        operand, FILTER, [], [], None, None, lineno=operand.lineno, environment=operand.environment
    )


def refuse_outside_comments(made: Rendered) -> None:
    """Remove the marks from the text. Raises TemplateError for one that is not in a comment."""
    if MARK not in made.text:
        return
    for index, line in enumerate(made.text.split("\n")):
        if MARK in line and not COMMENT.search(line.partition(MARK)[0]):
            place = made.places[index] if index < len(made.places) else None
            file, number = place or (made.files[0], None)
            raise TemplateError('a value is empty: set it, or write `| default("TEXT", true)`', file, number)
    made.text = made.text.replace(MARK, "")
