"""For each declared keyword: no part of its line is dropped silently, and advice can be followed."""

import contextlib

import pytest
from strategies import loaded

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.arguments import COMMAND_KEYWORDS
from keepalive_py.config.blocks.vrrp.tracking import CommandLine
from keepalive_py.config.build import language
from keepalive_py.config.language.diagnostics import Origin
from keepalive_py.config.language.lexer import PhysicalLine, Text, logical_line
from keepalive_py.config.language.source import Documents
from keepalive_py.config.language.suggestions import OBSOLETE, SYNONYMS
from keepalive_py.config.schema.declarations import BadValue
from keepalive_py.config.schema.value_types import Block, Lines, ScriptLine
from keepalive_py.config.tools.render import SourceLines, as_json, render_text

LANGUAGE = language(REGISTRY)
SAMPLES = (
    "", "192.0.2.1 80", "192.0.2.1", "1", "2", "200", "2000", "a", "on", "1 2", "1 reverse", "a b", "a b c",
    "1 a", "1 file /a", "a 1 2", "a weight 1 reverse", "fwmark 1", "fwmark 1 inet", "group a", "tcp 80",
    "TUN type gre csum", "MASTER", "never", "VS", "all", "at_least 2", "bird", "bird /a", "1:1", "1:1:1",
    "v1 insecure", "disable", "http://a", "192.0.2.1:80", "file /a", "program", "none", "partial", "0" * 32,
    "from 192.0.2.1 table 1 priority 1", "NAT", "v1", "192.0.2.1/24 dev a", "default via ::1 dev a",
)  # fmt: skip


def read(kind, text):
    with contextlib.suppress(BadValue):
        line = logical_line(Text.of_line(text), PhysicalLine(Origin("c"), 1))[0]
        return line and [kind.parse(line)]
    return None


def valid_lines(name, kind):
    """A new kind of value may need a new sample."""
    if kind is None:
        return [name]
    samples = (*SAMPLES, *getattr(getattr(kind, "kind", kind), "values", ()), getattr(kind, "low", ""))
    lines = [line for sample in samples if read(kind, line := f"{name} {sample}".strip())]
    assert lines, f"no sample fits {name} ({kind.name})"
    return lines


def blocks(grammar=LANGUAGE.top, above=""):
    """Yield each grammar with the lines that open its block."""
    yield grammar, above
    for name, inner in grammar.blocks.items():
        if name == grammar.keywords[name].name and name != "backup_real_server":
            yield from blocks(inner, f"{above}{valid_lines(name, grammar.keywords[name].kind.head)[0]} {{\n")


def readers():
    """Yield the text above a line, its keyword and its kind: for values, heads and entries."""
    seen = set()
    for grammar, above in blocks():
        for name, keyword in grammar.keywords.items():
            kind = keyword.kind
            if keyword.no_effect_reason or (name, id(kind)) in seen:
                continue
            seen.add((name, id(kind)))
            yield above, name, kind.head if isinstance(kind, Block | Lines) else kind
            if (
                isinstance(kind, Lines) and not kind.check_complete
            ):  # an access list refuses a second word itself
                yield f"{above}{valid_lines(name, kind.head)[0]} {{\n", "", kind.entry


def messages(above, line, *codes):
    number = above.count("\n") + 1
    found = loaded(f"{above}{line}\n").diagnostics
    return [each for each in found if each.subject and each.subject.line == number and each.code in codes]


@pytest.mark.slow
def test_a_further_word_has_an_effect_or_a_message():
    silent, kinds = [], set()
    for above, name, kind in readers():
        lines = valid_lines(name, kind)
        ignoring = [line for line in lines if not kind or read(kind, f"{line} zz") == read(kind, line)]
        ignoring.sort(key=lambda line: line.count(" "))
        for line in ignoring[: 1 if type(kind) in kinds else None]:
            silent += [] if messages(above, f"{line} zz", "extra-words") else [line]
        kinds.add(type(kind))
    assert silent == []


@pytest.mark.slow
def test_a_comment_within_a_value_has_a_message():
    lines = ((above, name, valid_lines(name, kind)[-1]) for above, name, kind in readers())
    assert [
        line
        for number, (above, name, line) in enumerate(lines)
        if line != name and not messages(above, f"{line}{'!#'[number % 2]}zz", "cut-value", "extra-words")
    ] == []


@pytest.mark.slow
def test_each_replacement_ends_its_message():
    others = [*OBSOLETE, *(name for names in SYNONYMS for name in names)]
    count = 0
    for grammar, above in blocks():
        names = list(grammar.keywords)
        moved = [other for name in names for other in (f"vrrp_{name}", name.removeprefix("vrrp_"))]
        words = [*others, *filter(LANGUAGE.owners.get, moved), names[0].swapcase(), names[-1][:-1]]
        for word in sorted({*words} - {*names}):
            for found in messages(above, f"{word} 1", "unknown-keyword"):
                if (new := found.replacement) is not None:
                    assert (f"`{new}`" if new else "remove the line") in found.label
                    assert not messages(above, new and f"{new} 1", "unknown-keyword", "deprecated"), found
                    count += 1
    assert count > 200


def test_the_successor_of_a_deprecated_keyword_is_accepted():
    for grammar, above in blocks():
        for keyword in grammar.keywords.values():
            if keyword.deprecated and " " not in keyword.deprecated:
                assert not messages(above, f"{keyword.deprecated} 1", "unknown-keyword", "deprecated")


SERVER = "virtual_server 192.0.2.1 80 {\nreal_server 192.0.2.2 80 {\n"


@pytest.mark.parametrize(
    ("above", "word", "right"),
    [
        ("global_defs {\n", "garp_master_delay", "vrrp_garp_master_delay"),
        ("global_defs {\n", "priority", None),
        ("vrrp_instance a {\n", "vrrp_strict", "strict_mode"),
        ("vrrp_instance a {\n", "vrrp_version", "version"),
        (SERVER, "lb_kind", "lvs_method"),
    ],
)
def test_a_misplaced_keyword_is_told_its_name_in_that_block(above, word, right):
    assert messages(above, f"{word} 1", "unknown-keyword")[0].replacement == right


def test_the_advice_for_a_shell_can_be_followed():
    (found,) = messages(SERVER, 'notify_up "a | b"', "shell-syntax")
    assert not messages(SERVER, found.notes[0].removeprefix("write: "), "shell-syntax", "extra-words")


@pytest.mark.parametrize("value", ["Winter!horse", "Winter#horse", "Winter horse"])
@pytest.mark.parametrize("form", ["password {}", "$P={}\npassword $P", "password Winter\npassword {}"])
def test_a_cut_password_is_a_loss_and_is_not_shown(form, value):
    above = f"{SERVER}REDIS_CHECK {{\n"
    text = above + form.format(value)
    (found,) = (each for each in loaded(text).diagnostics if each.code in ("cut-value", "extra-words"))
    shown = render_text(found, SourceLines(Documents({"keepalived.conf": text}))) + str(as_json(found))
    assert (found.is_loss, "quotes" in shown, "Winter" in shown, "horse" in shown) == (
        True,
        True,
        False,
        False,
    )
    quoted = loaded(above + form.format(f'"{value}"'))
    assert found.code not in [each.code for each in quoted.diagnostics]
    assert quoted.config.virtual_servers[0].real_servers[0].checks[0].password.text == value


@pytest.mark.parametrize(
    ("line", "is_loss"),
    [("weight 3 ;", False), ("weight 3#why", False), ("weight 3 // 4", False), ("weight 3 alpha", True)],
)
def test_a_tail_is_a_loss_only_if_it_has_a_setting(line, is_loss):
    assert messages(SERVER, line, "extra-words", "cut-value")[0].is_loss is is_loss


@pytest.mark.parametrize("tail", ["/24", "/32", "-5"])
def test_an_address_ends_where_it_does_in_keepalived(tail):
    answer = loaded(
        f"global_defs {{\nlvs_sync_daemon eth0 group 224.0.0.82{tail} ttl 3\n}}\n"
        f"vrrp_instance a {{\nunicast_peer {{\n10.0.0.2{tail} min_ttl 9\n10.0.0.3 min_ttl x\n}}\n}}\n"
    )
    peers, daemon = answer.config.vrrp_instances["a"].unicast_peers, answer.config.global_defs.lvs_sync_daemon
    assert [(str(each.address), each.min_ttl) for each in peers] == [("10.0.0.2", 9), ("10.0.0.3", None)]
    assert (str(daemon.group), daemon.ttl) == ("224.0.0.82", 3)
    assert loaded(f"global_defs {{\nsmtp_server 10.0.0.9{tail}\n}}\n").exit_status == 5


@pytest.mark.parametrize("option", ["group 5,", "02:00:00:00:07:01;", "second"])
def test_a_vmac_stays_in_spite_of_an_invalid_option(option):
    answer = loaded(f"vrrp_instance a {{\nuse_vmac own {option}\n}}\n")
    assert answer.config.vrrp_instances["a"].virtual_mac.interface == "own"
    assert answer.diagnostics[0].subject.line == 2


def test_an_invalid_word_leaves_the_initial_value_and_the_earlier_hops():
    config = loaded(
        "track_file f {\nfile /f\ninit_file 2 overwrite more\n}\n"
        "static_routes {\n10.0.0.0/8 nexthop via 192.0.2.1 nexthop via 192.0.2.2/24\n}\n"
    ).config
    assert (config.track_files["f"].init_value, config.track_files["f"].init_overwrite) == (2, True)
    assert [str(hop.gateway) for hop in config.static_routes[0].next_hops] == ["192.0.2.1"]


def test_each_keyword_with_a_command_is_known_to_have_arguments():
    names = {name for _, name, kind in readers() if isinstance(kind, ScriptLine | CommandLine)}
    assert names == set(COMMAND_KEYWORDS)
