"""Input at a limit of docs/reference-api.md works, and input past it is refused with the cause."""

from __future__ import annotations

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.web.regex import MAX_SIZE, UnusablePattern, compile_pattern, expanded_size
from keepalive_py.config.build import load
from keepalive_py.config.language.foreign_text import MAX_UNUSABLE_LINES
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.config_files import MAX_TOTAL_LINES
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


@pytest.mark.parametrize(("ranges", "users", "fits"), [(31, 1, False), (30, 2, True), (31, 0, True)])
def test_the_local_addresses_that_services_use_count_once_towards_the_table(ranges, users, fits):
    spans = "".join(f"10.{number}.0.0-10.{number}.255.255 lo\n" for number in range(100, 100 + ranges))
    body = "lb_kind FNAT\nprotocol TCP\nladdr_group_name pool\nreal_server 10.0.0.1 80 {\n}\n"
    services = "".join(f"virtual_server 192.0.2.1 {80 + number} {{\n{body}}}\n" for number in range(users))
    assert ("table-too-large" not in codes(f"local_address_group pool {{\n{spans}}}\n{services}")) == fits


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


def service(address):
    return f"virtual_server {address} 80 {{\nlb_kind NAT\nprotocol TCP\nreal_server 10.0.0.1 80 {{\n}}\n}}\n"


def mistakes(result):
    """Return how many diagnostics there were, also those that are not listed."""
    return sum(each.omitted_count or 1 for each in result.diagnostics)


@pytest.mark.slow
@pytest.mark.parametrize(
    "texts",
    [
        ["include /1\n", "Jan 5 03:42:15 lb1 sshd[7]: Accepted publickey\n" * 50_000],
        ["include /1\n", '{"level": "info"}\n' * 50_000],
        ["deny_address_group bad {\ninclude /1\n}\n", "address,country\n" * 50_000],
        ["virtual_server_group g {\n~SEQ(n,1,254254) 10.0.0.$n 80\n}\n"],
        ["virtual_server 192.0.2.9 80 {\n~SEQ(n,1,254254) real_server 10.0.0.$n 80 { weight 1 }\n}\n"],
    ],
    ids=["log", "json", "table", "addresses", "servers"],
)
def test_text_that_is_no_configuration_is_given_up_and_the_rest_runs(texts):
    result = loaded(texts[0] + service("192.0.2.1"), *texts[1:])

    (refusal,) = (each for each in result.diagnostics if each.code == "not-text")
    assert f"{MAX_UNUSABLE_LINES} unusable lines" in refusal.summary
    assert mistakes(result) < MAX_UNUSABLE_LINES + 10
    assert str(result.config.virtual_servers[-1].endpoint) == "192.0.2.1:80"


@pytest.mark.slow
@pytest.mark.parametrize(
    "middle",
    [
        "unknown\n" * 6000,
        "deny_address_group bad {\n" + "10.0.0.1 ; listed\n" * 6000 + "}\n",
        "virtual_server 192.0.2.9 80 {\n~SEQ(n,1,6000) real_server 10.0.0.1 $n { unknown 1 }\n}\n",
    ],
    ids=["keywords", "entries", "each-server"],
)
def test_a_configuration_is_read_to_its_end_however_many_mistakes_it_has(middle):
    result = loaded(service("192.0.2.1") + middle + service("192.0.2.2"))

    assert "not-text" not in [each.code for each in result.diagnostics]
    assert str(result.config.virtual_servers[-1].endpoint) == "192.0.2.2:80"


MISSPELT_LIST = "deny_adress_group bad {\n" + "11.0.0.1\n" * 6000 + "}\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "texts",
    [
        [MISSPELT_LIST + service("192.0.2.2")],
        ["include /1\n" + MISSPELT_LIST + service("192.0.2.2"), service("192.0.2.1")],
        ["include /1\n" + service("192.0.2.2"), MISSPELT_LIST],
        ["include /[12]\n", "a log\n" * (MAX_UNUSABLE_LINES - 1), "typo\n" + service("192.0.2.2")],
        ["a log\n" * 6000 + "include /1\n", service("192.0.2.2")],
        [service("192.0.2.2").replace("lb_kind NAT", "include /1"), "a log\n" * 6000 + "lb_kind NAT\n"],
    ],
    ids=["first", "after-include", "brace", "next-file", "include", "setting"],
)
def test_a_file_that_begins_with_its_mistakes_is_read_to_its_end(texts):
    result = loaded(*texts)

    assert {"not-text", "missing-brace"}.isdisjoint(each.code for each in result.diagnostics)
    assert str(result.config.virtual_servers[-1].endpoint) == "192.0.2.2:80"


@pytest.mark.slow
def test_definitions_that_double_are_refused_long_before_their_end():
    doubling = "".join(f"$A{n + 1}=\\\n$A{n} \\\n$A{n}\n" for n in range(40))
    result = loaded(f"$A0=\\\nrouter_id a \\\nrouter_id a\n{doubling}global_defs {{\n$A40\n}}\n$A1\n")

    # The last line is still expanded, so the lines of all definitions are not used up.
    assert [each.code for each in result.diagnostics][:2] == ["too-many-lines", "unknown-keyword"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "count", "limit"),
    [("11.0.0.1\n", 1_000_000, "4000000 lines"), ("#" * 999 + "\n", 60_000, "256 MiB")],
)
def test_files_that_are_too_large_together_are_refused_before_one_is_parsed(line, count, limit):
    part = line.encode() * count
    result = loaded("deny_address_group bad {\ninclude /[1-5]\n}\n" + service("192.0.2.1"), *[part] * 5)

    assert result.files == ("/0",)
    assert [each.code for each in result.diagnostics if limit in each.summary] == [
        "too-much-text",
        "incomplete-list",
    ]
    assert len(result.config.virtual_servers) == 1


def test_a_main_file_with_too_many_lines_runs_nothing():
    result = loaded("\n" * (MAX_TOTAL_LINES + 1))

    assert (result.config, result.exit_status) == (None, 4)
    assert result.diagnostics[0].summary == "/0: more than 4000000 lines"
