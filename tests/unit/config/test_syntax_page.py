"""The examples of docs/syntax.md give what the page says."""

import re
from pathlib import Path

import pytest
from strategies import loaded

from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import LineReader, ReadOptions

PAGE = (Path(__file__).parents[3] / "docs/syntax.md").read_text()


def read(text):
    reader = LineReader("/c", Documents({"/c": text, "/a": "#"}), ReadOptions(config_id="lb1"))
    return [line.texts for line in reader], [each.severity.name for each in reader.diagnostics]


def test_expansions():
    pairs = re.findall(r"```\n([^`]*)```\n\ngives\n\n```\n([^`]*)```", PAGE)
    assert len(pairs) == 3
    for text, result in pairs:
        assert read(text) == read(result)


def test_comments_and_quotes():
    rows = re.findall(r"\| `(router_id .*)` \| `(.*)` \|", PAGE)
    assert len(rows) == 6
    for line, value in rows:
        assert loaded(f"global_defs {{\n{line}\n}}\n").config.global_defs.router_id == value


@pytest.mark.parametrize(
    ("line", "severity"),
    [
        ("include x*", ""),
        ("include x", "WARNING"),
        ('include "a"', "WARNING"),
        ("includem x", "ERROR"),
        ("includem x*", ""),
        ("includew x*", "ERROR"),
        ("includew x", "ERROR"),
        ("includeb {a,x}", "ERROR"),
        ("includea x*", "ERROR"),
    ],
)
def test_forms_of_include(line, severity):
    assert read(line)[1] == severity.split()
