"""docs/reference.md is what the declarations say. `python tests/unit/config/test_config_reference.py`
writes it anew."""

import re
from pathlib import Path

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli.ctl import main
from keepalive_py.cli.keyword_details import all_details
from keepalive_py.config.build import language, load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.config.schema.declarations import keywords_of
from keepalive_py.config.tools.block_examples import EXAMPLES as EXAMPLES_OF_BLOCKS
from keepalive_py.config.tools.block_examples import example_of
from keepalive_py.config.tools.reference import SHARED_EXAMPLES, TOP, WHOLE_BLOCK, reference

PAGE = Path(__file__).parents[3] / "docs" / "reference.md"
EXAMPLES = EXAMPLES_OF_BLOCKS | {kind: example_of(kind, checker.config) for kind, checker in REGISTRY.items()}


def render():
    return reference(language(REGISTRY), all_details())


def test_the_reference_is_current():
    assert PAGE.read_text(encoding="utf-8") == render(), f"run: python {__file__}"


@pytest.mark.parametrize("kind", REGISTRY)
def test_a_kind_of_check_declares_its_summary_and_example(kind):
    declared = vars(REGISTRY[kind].config)
    for name in ("KIND", "SUMMARY", "EXAMPLE"):
        assert declared.get(name), f"give the class of {kind} its own {name}"


def test_every_keyword_says_what_it_is_for():
    grammars = [language(REGISTRY).top]
    for grammar in grammars:
        grammars.extend(grammar.blocks.values())
        for keyword in grammar.keywords.values():
            assert keyword.doc.endswith("."), (grammar.title, keyword.name)


def test_details_belong_to_a_block_or_a_keyword():
    grammars = [language(REGISTRY).top]
    known = {TOP: set(grammars[0].keywords)}
    for grammar in grammars:
        grammars.extend(grammar.blocks.values())
        known[grammar.title] = {WHOLE_BLOCK, *grammar.keywords}
    page = PAGE.read_text()
    for block, texts in all_details().items():
        assert texts.keys() <= known[block], block
        assert all(text in page for text in texts.values()), block


def test_the_command_prints_the_details_of_a_keyword_without_links(capsys):
    assert main(["config", "keyword", "reconcile"]) == 0
    printed = capsys.readouterr().out
    assert "rereads the sysctls" in " ".join(printed.split())
    assert "](" not in printed


def test_each_row_can_be_read_alone_and_has_a_default_that_can_be_written():
    rows = re.findall(r"(?m)^\| (`.*?) \| (.*?) \| .*? \| (.*?) \| .*? \| (.*) \|$", PAGE.read_text())
    assert len(rows) > 500
    for names, value, default, meaning in rows:
        assert not re.match(r"(Its?|The same|Both|Also for|More of)\b", meaning), names
        assert not re.search(r"\bthat(\.| FIFO| script| time)|such an|\(default\)", meaning), names
        if (limits := re.fullmatch(r"number (-?\d+)\.\.(\d+)", value)) and default.startswith("`"):
            assert int(limits[1]) <= int(default.strip("`")) <= int(limits[2]), names


# The blocks around an example. That of the top level has a virtual server beside it.
PARENTS = {
    "real_server": ["virtual_server"],
    "url": ["virtual_server", "real_server", "HTTP_GET"],
    "host": ["virtual_server", "real_server", "SMTP_CHECK"],
    **{name: ["virtual_server", "real_server"] for name in REGISTRY},
    **{name: ["vrrp_instance"] for name in ("authentication", "auth_hmac")},
    **{name: ["bgp_announcer"] for name in ("uplink", "peer", "vip")},
    "insert": ["toa"],
    "module": ["toa"],
    "dns_pool": ["virtual_server"],
}
GATEWAY = EXAMPLES["vrrp_instance"].text().replace("web", "gateway").replace("51", "52").replace("10/", "11/")
NEEDED = {
    "FILE_CHECK": EXAMPLES["track_file"].text(),
    "BFD_CHECK": EXAMPLES["bfd_instance"].text(),
    "track_group": EXAMPLES["vrrp_instance"].text(),
    "vrrp_sync_group": EXAMPLES["vrrp_instance"].text() + "\n" + GATEWAY,
    "vip": EXAMPLES["virtual_server"].text(),
}


@pytest.mark.parametrize(
    ("name", "example"), [*EXAMPLES.items(), *(("TCP_CHECK", shared) for shared in SHARED_EXAMPLES.values())]
)
def test_the_example_of_a_block_loads_in_its_place(name, example):
    text = example.text()
    assert text.startswith(name)
    for parent in reversed(PARENTS.get(name, [])):
        opened = EXAMPLES[parent].text().removesuffix("}")
        if name == "insert":  # a block has only one
            opened = "toa {\n"
        text = f"{opened}{text}\n}}"
    text = f"{NEEDED.get(name, '')}\n{text}\n"
    loaded = load("/lb.conf", Documents({"/lb.conf": text}), ReadOptions(), REGISTRY)
    assert [str(diagnostic) for diagnostic in loaded.diagnostics if diagnostic.severity.name == "ERROR"] == []


def test_a_block_that_keepalived_lacks_has_no_keyword_of_keepalived():
    section = PAGE.read_text().partition("## `bgp_announcer`")[2].partition("## `control`")[0]
    assert "| no |" in section
    assert "| yes |" not in section


def test_no_field_is_declared_twice():
    for checker in REGISTRY.values():
        names = [keyword.name for keyword in keywords_of(checker.config)]
        assert len(names) == len(set(names)), checker.kind


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
