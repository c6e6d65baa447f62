"""docs/reference.md is what the declarations say. `python tests/unit/config/test_config_reference.py`
writes it anew."""

import re
from pathlib import Path

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import language
from keepalive_py.config.schema.declarations import keywords_of
from keepalive_py.config.tools.reference import reference

PAGE = Path(__file__).parents[3] / "docs" / "reference.md"


def test_the_reference_is_current():
    assert PAGE.read_text(encoding="utf-8") == reference(language(REGISTRY))


def test_every_keyword_says_what_it_is_for():
    grammars = [language(REGISTRY).top]
    for grammar in grammars:
        grammars.extend(grammar.blocks.values())
        for keyword in grammar.keywords.values():
            assert keyword.doc.endswith("."), (grammar.title, keyword.name)


def test_each_row_can_be_read_alone_and_has_a_default_that_can_be_written():
    rows = re.findall(r"(?m)^\| (`.*?) \| (.*?) \| .*? \| (.*?) \| .*? \| (.*) \|$", PAGE.read_text())
    assert len(rows) > 500
    for names, value, default, meaning in rows:
        assert not re.match(r"(Its?|The same|Both|Also for|More of)\b", meaning), names
        assert not re.search(r"\bthat(\.| FIFO| script| time)|such an|\(default\)", meaning), names
        if (limits := re.fullmatch(r"number (-?\d+)\.\.(\d+)", value)) and default.startswith("`"):
            assert int(limits[1]) <= int(default.strip("`")) <= int(limits[2]), names


def test_no_field_is_declared_twice():
    for checker in REGISTRY.values():
        names = [keyword.name for keyword in keywords_of(checker.config)]
        assert len(names) == len(set(names)), checker.kind


if __name__ == "__main__":
    PAGE.write_text(reference(language(REGISTRY)), encoding="utf-8")
