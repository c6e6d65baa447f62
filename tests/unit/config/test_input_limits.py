"""Input at a limit of docs/reference-api.md works, and input past it is refused with the cause."""

from __future__ import annotations

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.web.regex import MAX_SIZE, UnusablePattern, compile_pattern, expanded_size
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.control.http.tokens import BadTokens, read_tokens

GROUP = """\
virtual_server_group g {
    ~SEQ(p,1,200) 10.1.0.0/16 ${p}
}
virtual_server group g {
    lb_algo rr
    lb_kind NAT
    protocol TCP
    real_server 10.0.0.1 {
    }
}
"""


def loaded(*texts):
    return load(
        "/0", Documents({f"/{number}": text for number, text in enumerate(texts)}), ReadOptions(), REGISTRY
    )


def codes(*texts):
    return [each.code for each in loaded(*texts).diagnostics]


def test_the_whole_table():
    assert (loaded(GROUP).config, codes(GROUP)[-1]) == (None, "table-too-large")
    assert loaded(GROUP.replace("200", "15")).config is not None
    assert loaded("global_defs {\nnftables_ipvs\n}\n" + GROUP).config is not None


@pytest.mark.parametrize(("depth", "expected"), [(100, []), (101, ["too-deep"])])
def test_includes_in_each_other(depth, expected):
    assert codes(*(f"include /{number + 1}\n" for number in range(depth)), "#\n") == expected


def test_a_definition_that_only_grows_is_not_called_endless():
    assert codes(f"$A={'x' * 900}\n$B={'${A}' * 5}\n${{B}}\n") == ["definition-too-long"]


@pytest.mark.parametrize(
    "pattern", ["((a{1000}){1000}){1000}", "([)]{999,}){999}", "(" * 25 + "a" + ")+" * 25]
)
def test_repetitions_of_a_pattern(pattern):
    with pytest.raises(UnusablePattern, match="repetitions"):
        compile_pattern(pattern, frozenset())
    assert expanded_size(r"a{65535}(\d{1,9999}\.){1,9999}") < MAX_SIZE


@pytest.mark.slow
def test_tokens(tmp_path):
    file = tmp_path / "tokens"
    file.touch(0o600)
    lines = [f"c{number} read-only {number:020}\n" for number in range(10_001)]
    file.write_text("".join(lines[:-1]))
    assert read_tokens(str(file)).find(f"{9999:020}").name == "c9999"
    file.write_text("".join(lines))
    with pytest.raises(BadTokens, match="10001 tokens, the limit is 10000"):
        read_tokens(str(file))


@pytest.mark.parametrize(
    "texts",
    [
        ["~SEQ(a,1,700000) x\n" * 3],
        ["$N=700\n" + "~SEQ(a,1000) ~SEQ(b,$N) x\n" * 3],
        ["include /1\n" * 3, "~SEQ(a,700000) x\n"],
        ["$B=\\\nx \\\nx \\\nx\n~SEQ(a,700000) $B\n"],
    ],
)
def test_sequences_are_counted_before_a_line_is_made(texts):
    assert set(codes(*texts)) == {"too-many-lines"}


@pytest.mark.slow
def test_sequences_of_other_nodes_do_not_count():
    assert codes("~SEQ(a,21000) @other x\n" + "@other ~SEQ(a,700000) x\n" * 3) == []
