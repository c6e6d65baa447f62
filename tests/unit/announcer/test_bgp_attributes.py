"""Attributes that are refused. tests/namespaces shows what the switches get."""

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli.ctl import main
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions

INVALID = ["community 65536:1", "community 1", "community 1:2:3", "large_community 1:2", "med -1"]


@pytest.mark.parametrize("line", [*INVALID, "community 1:2 1:3", "local_preference 4294967296"])
def test_an_invalid_attribute_is_an_error_at_its_line(line):
    text = f"bgp_announcer {{\nvip 192.0.2.1 {{\n{line}\n}}\n}}\n"
    loaded = load("/a", Documents({"/a": text}), ReadOptions(), REGISTRY)
    assert [each.subject.line for each in loaded.diagnostics if each.severity.name == "ERROR"] == [3]


@pytest.mark.parametrize("line", [*INVALID, "med 1@nowhere"])
def test_the_feed_refuses_it_too(line, capsys):
    with pytest.raises(SystemExit):
        main(
            [
                "announcer",
                "feed",
                "gobgp",
                "--prefix=192.0.2.0/24",
                "--" + line.replace("_", "-").replace(" ", "="),
            ]
        )
    assert "is invalid" in capsys.readouterr().err
