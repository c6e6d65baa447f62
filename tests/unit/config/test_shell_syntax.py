"""Commands that were written for a shell, and other habits of the forks of keepalived."""

import subprocess

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.notify.security import ScriptPolicy, ScriptStatus, daemon_account, vet


def read(line, head="192.0.2.1 80", top=""):
    text = (
        f"global_defs {{\nenable_script_security\n}}\n{top}virtual_server {head} {{\nlb_algo rr\n"
        f"lb_kind NAT\nprotocol TCP\n{line}\nreal_server 10.0.0.1 80 {{\n}}\n}}\n"
    )
    loaded = load("/c", Documents({"/c": text}), ReadOptions(), REGISTRY)
    assert loaded.exit_status == 0
    return loaded.config.virtual_servers[0], [each for each in loaded.diagnostics if each.severity]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("ip addr add 192.0.2.1/32 dev lo;", ["ip addr add 192.0.2.1/32 dev lo"]),
        (" a 1; b 2 ;c;", ["a 1", "b 2", "c"]),
        ("a x;y", ["a x;y"]),
        ("sh -c 'a; b && c > d'", ["sh -c a; b && c > d"]),
        (r"find -exec x \;", ["find -exec x ;"]),
        ("curl http://h/?a=1&b=2|3", ["curl http://h/?a=1&b=2|3"]),
    ],
)
def test_a_list_is_split_and_nothing_else(command, expected):
    vs, warnings = read(f'quorum_up "{command}"')
    assert [" ".join(each.argv) for each in (vs.quorum_up, *vs.quorum_up.then)] == expected
    assert warnings == []


@pytest.mark.parametrize(
    "command",
    [
        "true && echo ok",
        "false || echo ok",
        "echo ko | rev",
        "echo ok 2>/dev/null",
        "echo ok &",
        "echo $(echo ok)",
        "echo `echo ok`",
        "for word in o; do echo ok; done",
        "A=ok printenv A",
    ],
)
def test_other_syntax_gets_a_warning_whose_form_works(command):
    _, (warning,) = read(f'quorum_up "{command}"')
    assert warning.code == "shell-syntax"
    vs, warnings = read(warning.notes[0].removeprefix("write: ").replace("COMMAND", command))
    assert (subprocess.check_output(vs.quorum_up.argv), warnings) == (b"ok\n", [])


def test_each_command_of_a_list_is_checked():
    script = read('quorum_up "/bin/true; /nowhere/x"')[0].quorum_up
    decision = vet(script, ScriptPolicy(daemon_account()))
    assert (decision.status, decision.script) == (ScriptStatus.NOT_FOUND, None)


def test_a_group_of_the_other_family():
    _, warnings = read("", "group g", "virtual_server_group g {\n2001:db8::1 80\n}\n")
    assert [each.code for each in warnings] == ["group-family"]


@pytest.mark.parametrize(("word", "value"), [("v2-insecure", "v2-insecure"), ("disable", "")])
def test_the_proxy_protocol_as_dpvs_writes_it(word, value):
    assert read(f"proxy_protocol {word}")[0].proxy_protocol == value
