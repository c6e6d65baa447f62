"""Every keepalive-ctl command in the README, the handbook and the help texts can be parsed."""

from __future__ import annotations

import argparse
import ast
import re
import shlex
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from keepalive_py.cli.ctl import argument_parser

parser_of_all_commands = cache(argument_parser)
ROOT = Path(__file__).parents[3]
PAGES = (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md")))
OF_DOCSTRINGS = ("reference-kit.md", "reference-library.md")  # they name commands without their arguments
QUOTED = re.compile(r"`(keepalive-ctl [^`]+)`")
WHOLE = re.compile(r"^ *(?:\$ )?(keepalive-ctl .*?)(?:\s{2,}#.*)?$", re.MULTILINE)


def commands(text: str) -> Iterator[str]:
    text = re.sub(r" \\\n +", " ", text)  # a continued line
    for found in (*QUOTED.findall(text), *WHOLE.findall(text)):
        command = re.sub(r"<\(.*?\)", "FILE", found)  # process substitution of bash
        command = re.split(r"\s*(?:>|&&|\|\|)", command, maxsplit=1)[0]
        command = command.removesuffix(' "$@"')  # the further options of a script
        if "…" not in command and command != "keepalive-ctl: no daemon answers":
            yield command.strip()


def all_commands() -> list[str]:
    pages = [page.read_text() for page in PAGES if page.name not in OF_DOCSTRINGS]
    examples = [line.strip() for line in helps(argument_parser()) if line.startswith("  keepalive-ctl ")]
    pages.append("".join(f"`{line}`\n" for line in examples))
    return sorted({command for text in pages for command in commands(text)})


def helps(parser: argparse.ArgumentParser) -> Iterator[str]:
    yield from (parser.epilog or "").splitlines()
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for below in action.choices.values():
                yield from helps(below)


def test_there_are_some() -> None:
    assert len(all_commands()) > 20


@pytest.mark.parametrize("command", all_commands())
def test_a_command_of_the_pages(command: str) -> None:
    words = shlex.split(re.sub(r" N$", " 1", command.replace("SERVER", "10.0.0.5")))
    parser_of_all_commands().parse_args(words[1:])


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub makes of the headings."""
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_have_a_target(page: Path) -> None:
    for link in re.findall(r"\]\(([^):]+)\)", page.read_text()):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


@cache
def program_strings() -> list[str]:
    return [
        node.value
        for path in (ROOT / "keepalive_py").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]


@pytest.mark.slow
def test_the_problems_of_the_reference_exist() -> None:
    section = (ROOT / "docs/reference-api.md").read_text().partition("## Problems")[2].partition("\n## ")[0]
    first_column = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    kinds = {kind for cell in first_column for kind in re.findall(r"`(\w+)`", cell)}
    kinds.update(re.findall(r"(?m)^### (\w+)", (ROOT / "docs/problems.md").read_text()))

    assert len(kinds) > 40
    assert kinds <= set(program_strings())


def test_the_log_messages_of_operations_exist() -> None:
    """Compare the text around numbers, names and `…` with the string constants of the program."""
    section = (ROOT / "docs/operations.md").read_text().partition("## Read the log")[2].partition("\n## ")[0]
    first_column = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    messages = [message for cell in first_column for message in re.findall(r"`([^`]+)`", cell)]
    parts = {part.strip() for text in messages for part in re.split(r"\b(?:[A-Z]\b|\d+%?)|…", text)}
    constants = "\n".join(program_strings())

    assert len(messages) > 10
    assert [part for part in parts if part not in constants] == []
