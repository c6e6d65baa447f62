"""Configurations that are put together from fragments.

A fragment is a configuration in one line: `;` ends a line, and blocks with the same head are merged, unless
the heads end in different labels such as `@2`. Its `#` stands for the number of its case, which is the last
part of all addresses and names that the case owns.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import language
from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.config.schema.registry import Grammar

Tree = dict[str, "Tree | None"]  # lines have None
# In the facts about what a case owns.
OWN = r"(\b10\.\d+\.\d+\.|\b10\.5\.|\bN|\bvrid |\bvrrp\.|\bfd0\d::)#(?!\d)"


@dataclass(frozen=True)
class Configuration:
    """`programs` run beside the daemon: bird, dbus, etcd. The host has settled when its kernel has not
    changed for `patience` seconds. Clients use the services if there is `traffic`."""

    text: str
    stimuli: tuple[str, ...] = ()
    programs: frozenset[str] = frozenset()
    patience: float = 0.0
    traffic: bool = True
    needs_confirmation: bool = False


@dataclass(frozen=True)
class Case:
    """The `texts` are fragments for the block `place` of `context`: without the keyword, with it, and with
    another value. Cases of one `scene` run together.

    `shows` matches the facts that must differ between the texts; if none do, `unseen` says why. `stays`
    matches the facts that are live state, and may differ from those of a fresh start. `moves` matches those
    that may be interrupted, because the keyword makes their owner another one."""

    keyword: str
    scene: str
    context: str
    place: tuple[str, ...]
    texts: tuple[str, ...]
    stimulus: str = ""
    shows: str = OWN
    unseen: str = ""
    stays: str = ""
    moves: str = ""
    loses: str = ""  # why a reload to one of the texts must be confirmed
    programs: tuple[str, ...] = ()
    patience: float = 0.0

    def write(self, tree: Tree, number: int, level: int) -> None:
        """Put a text in the place of the keyword's lines."""
        for head in self.place:
            tree = tree.setdefault(numbered(head, number), {})
        name = self.keyword.rpartition("/")[2]
        for line in [line for line, inner in tree.items() if inner is None and line.split()[0] == name]:
            del tree[line]
        merge(tree, parse(numbered(self.texts[level], number)))


def numbered(text: str, number: int) -> str:
    return text.replace("#", str(number))


def parse(fragment: str) -> Tree:
    open_blocks: list[Tree] = [{}]
    for words, end in re.findall(r"([^;{}]*)([;{}]|$)", fragment):
        line = " ".join(words.split())
        if end == "{":
            open_blocks.append(open_blocks[-1].setdefault(line, {}))
            continue
        if line:
            open_blocks[-1][line] = None
        if end == "}":
            open_blocks.pop()
    (top,) = open_blocks
    return top


def merge(tree: Tree, other: Tree) -> None:
    for line, inner in other.items():
        if inner is None:
            tree[line] = None
        else:
            merge(tree.setdefault(line, {}), inner)


def lines_of(tree: Tree, indent: str = "") -> Iterator[str]:
    """Yield lines before blocks, and definitions before their users: keepalived depends on both."""
    users = ("virtual_server ", "vrrp_instance ", "vrrp_sync_group ", "real_server ")
    for line in sorted(tree, key=lambda line: (tree[line] is not None, line.startswith(users))):
        if (inner := tree[line]) is None:
            yield indent + line
        else:
            yield from (
                f"{indent}{line.partition(' @')[0]} {{",
                *lines_of(inner, indent + "    "),
                indent + "}",
            )


def compose(chosen: Iterable[tuple[Case, int, int]], *, traffic: bool = True) -> Configuration:
    """Return the configuration of cases, each with its number and the index of its text."""
    tree: Tree = {"global_defs": {}}
    cases = list(chosen)
    for case, number, _ in cases:
        merge(tree, parse(numbered(case.context, number)))
    for case, number, level in cases:
        case.write(tree, number, level)
    return Configuration(
        "\n".join(lines_of(tree)) + "\n",
        tuple(dict.fromkeys(numbered(case.stimulus, number) for case, number, _ in cases if case.stimulus)),
        frozenset(program for case, _, _ in cases for program in case.programs),
        max(case.patience for case, _, _ in cases),
        traffic,
        any(case.loses for case, _, _ in cases),
    )


def declared(grammar: Grammar | None = None, prefix: str = "") -> dict[str, Keyword]:
    """Return all keywords that have an effect by their path, such as `vrrp_instance/priority`."""
    grammar = grammar or language(REGISTRY).top
    found = {}
    for name, keyword in grammar.keywords.items():
        if name == keyword.name and not keyword.no_effect_reason:
            found[prefix + name] = keyword
            # These blocks are those of real_server.
            is_like_a_server = name in ("backup_real_server", "dns_pool")
            if name in grammar.blocks and not is_like_a_server and grammar.title != "vrrp_script":
                found |= declared(grammar.blocks[name], f"{prefix}{name}/")
    return found
