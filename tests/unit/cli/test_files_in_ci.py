"""The commands for files give the verdict of the nodes, also on a host that is none of them."""

import json
import os
from dataclasses import asdict
from pathlib import Path

import pytest
import yaml

from keepalive_py.cli import ctl
from keepalive_py.library import ConfigError, diff, lint, load

PAIR = """\
vrrp_instance web {
    interface absent0
@lb1 virtual_router_id 10
@lb2 virtual_router_id 10
@lb1 priority 150
@lb2 priority 120
    virtual_ipaddress {
        192.0.2.10
    }
}
"""
SERVICE = """\
virtual_server 192.0.2.10 80 {
    lb_algo rr
    lb_kind NAT
    protocol TCP
    name shop
    real_server 10.0.0.1 80 {
        HTTP_GET {
            url {
                path /
                status_code 200
            }
        }
    }
}
"""
FORMATS = ("text", "json", "github", "sarif", "checkstyle")
SECURE = "global_defs {\nenable_script_security\n}\n"


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Write each text as the keepalived.conf of a checkout, and run a command with those files."""
    monkeypatch.chdir(tmp_path)

    def run(words, *texts):
        files = [Path(name, "keepalived.conf") for name in ("old", "new")[-len(texts) :]]
        for file, text in zip(files, texts, strict=True):
            file.parent.mkdir(exist_ok=True)
            file.write_text(text)
        status = ctl.main(["config", *words.split(), *map(str, files)])
        return status, "".join(capsys.readouterr())

    return run


def with_python_check(lines):
    return SECURE + SERVICE.replace("HTTP_GET {", f"PYTHON_CHECK {{\n{lines}\n}}\nHTTP_GET {{")


def test_the_lines_of_each_node_are_read(run):
    wrong = PAIR.replace("priority 120", "priorty 200")
    assert run("check", PAIR)[0] == 0
    status, text = run("check", wrong)
    assert (status, text.count("error["), "note: on lb2\n" in text) == (5, 1, True)
    assert run("check --config-id lb1", wrong)[0] == 0
    assert run("lint", wrong)[0] == 2
    status, text = run("diff", PAIR, wrong)
    assert status == 1
    assert text.startswith("~ vrrp_instance web: priority 120 -> (none) (on lb2)\n")
    with pytest.raises(ConfigError, match="priorty"):
        load("new/keepalived.conf")
    assert load("new/keepalived.conf", config_id="lb1").config_ids == ("lb1", "lb2")


@pytest.mark.parametrize("condition", ["@^lb1", "@lb1", f"@^{os.uname().nodename}"])
def test_one_named_node_implies_others(run, condition):
    assert run("check", SERVICE.replace("name shop", f"{condition} delay_lop 3"))[0] == 5


def test_a_node_that_only_an_include_names_is_read(run):
    Path("new").mkdir()
    Path("new/a.conf").write_text("@lb3 wrong\n")
    assert "on lb3" in run("check", f"@lb1 include a.conf\n@^lb1 include a.conf\n{SERVICE}")[1]


def test_a_node_reads_only_its_own_lines_of_the_installed_files(run):
    text = SERVICE.replace("name shop", f"@{os.uname().nodename} delay_loop 3\n@other delay_lop 3")
    assert run("check --installed-includes", text)[0] == 0
    assert run("check", text)[0] == 5


def test_a_first_condition_is_a_difference_for_its_node(run):
    status, text = run("diff", SERVICE, SERVICE.replace("name shop", "name shop\n@lb1 persistence_timeout 9"))
    assert (status, text) == (
        1,
        "~ virtual_server 192.0.2.10 80 TCP (shop): persistence_timeout 0 -> 9 (on lb1)\n",
    )


@pytest.mark.parametrize(
    "text",
    [
        PAIR.replace("@lb1 ", "").replace("@lb2", "#"),
        "global_defs {\nscript_user absent\n}\n" + SERVICE,
        SECURE
        + "vrrp_script s {\nscript /absent\n}\n"
        + PAIR.replace("    virtual_ip", "track_script { s }\nvirtual_ip"),
        with_python_check("call /absent/checks.py:f\nuser root"),
        with_python_check("call checks:f\nuser absent"),
        "bfd_instance b {\nneighbor_ip 10.0.0.1\nauthentication keyed sha1\npassword 1 file /absent\n}\n",
    ],
)
def test_what_only_this_host_lacks_is_a_warning(run, text):
    status, printed = run("check --format github", text)
    assert (status, "::warning" in printed, "::error" in printed) == (0, True, False), printed
    assert load("new/keepalived.conf").warnings


@pytest.mark.parametrize("form", FORMATS)
def test_each_format_has_the_reason_for_the_exit_status(run, form):
    own = PAIR.replace("@lb1 ", "").replace("@lb2", "#")
    status, text = run(f"check --installed-includes --format {form}", own)
    assert (status, "absent0" in text, "error" in text) == (5, True, True)
    for wrong, reason in ((SERVICE.replace("name", "nmae"), "nmae"), (SERVICE.replace(" rr", ""), "lb_algo")):
        Path("wrong.conf").write_text(wrong)
        status, text = run(f"lint --format {form}", wrong)
        assert (status, reason in text) == (2, True)
        assert form in ("text", "github") or text.lstrip()[0] in "[{<"


def test_a_mistake_in_the_code_of_a_checkout_is_an_error(run):
    Path("new").mkdir()
    Path("new/checks.py").write_text("def f(:\n")
    status, text = run("check", with_python_check("call /etc/keepalived/checks.py:f\nuser root"))
    assert (status, "SyntaxError" in text) == (5, True)


def test_the_library_and_the_commands_give_the_same(run):
    new = SERVICE.replace("200", "200 204").replace("name shop", "name shop\ndelay_loop 0.1")
    status, text = run("diff", SERVICE, new)
    assert (status, "note[" in text, "status=200) -> (path=/, status=200 204)" in text) == (1, False, True)
    old, new_file = load("old/keepalived.conf"), load("new/keepalived.conf")
    changes = diff(old, new_file)
    assert json.loads(json.dumps(list(map(asdict, changes)))) == json.loads(
        run("diff --json", SERVICE, new)[1]
    )
    assert {each.service_name for each in changes} == {"shop"}
    printed = json.loads(run("lint --json", new)[1])
    found = [(each.code, each.summary, each.line) for each in lint(new_file)]
    assert found == [(each["code"], each["summary"], each["where"]["line"]) for each in printed] != []


ANNOUNCER = "bgp_announcer {\nprefix 192.0.2.0/24\nrequire_module toa\n}\ntoa {\nmodule toa {\n}\n}\n"
SIBLING = "real_server 10.0.0.2 80 {\nTCP_CHECK {\nconnect_ip 10.0.0.2\n}\n}\nreal_server 10.0.0.1"


@pytest.mark.parametrize(
    ("old", "new", "code"),
    [
        ("connect_ip 10.0.0.2", "connect_ip 10.0.0.1", "sibling-checked"),
        ("require_module toa", "require_module tao", "unknown-module"),
        ("192.0.2.10", "192.0.3.10", "address-not-announced"),
    ],
)
def test_lint_finds_a_wrong_reference(run, old, new, code):
    text = ANNOUNCER + SERVICE.replace("real_server 10.0.0.1", SIBLING)
    assert run("lint", text) == (0, "")
    status, printed = run("lint", text.replace(old, new))
    assert (status, f"warning[{code}]" in printed) == (1, True)


def test_messages_about_common_typos(run):
    text = run("check", SERVICE.replace("lb_algo", "lb_algo ="))[1]
    assert (text.count("wlc, "), "without `=`" in text) == (1, True)
    assert "`10.0.0.1 8080`" in run("check", SERVICE.replace("10.0.0.1 80", "10.0.0.1:8080"))[1]
    text = run("check", "virtual_server 192.0.2.1:80 {\nreal_server 10.0.0.1 80 {\n")[1]
    assert "new/keepalived.conf:1:29: error[missing-brace]: 2 `}` missing" in text


def test_the_hooks_for_pre_commit_find_mistakes_in_an_included_file(tmp_path, monkeypatch):
    hooks = yaml.safe_load((Path(__file__).parents[3] / ".pre-commit-hooks.yaml").read_text())
    monkeypatch.chdir(tmp_path)
    Path("keepalived.conf").write_text("include /etc/keepalived/shop.conf\n")

    def statuses(text):
        Path("shop.conf").write_text(text)
        commands = [[*hook["entry"].split(), *hook.get("args", ["shop.conf"])] for hook in hooks]
        return [ctl.main(words) for _, *words in commands]

    assert statuses(SERVICE.replace("name", "nmae")) == [5, 2, 0]
    assert statuses(SERVICE.replace("    ", " ")) == [0, 0, 0]
    assert "\n    name shop\n" in Path("shop.conf").read_text()


@pytest.mark.parametrize(
    ("code", "status"),
    [
        ("def is_up(t): ...", 0),
        ("from os import *", 0),
        ("from x import y as is_up", 0),
        ("def is_pu(t): ...", 1),
    ],
)
def test_lint_finds_a_misspelt_function_without_running_it(run, code, status):
    Path("new").mkdir()
    Path("new/checks.py").write_text(f"raise SystemExit\n{code}\n")
    assert run("lint", with_python_check("call /etc/keepalived/checks.py:is_up"))[0] == status


@pytest.mark.parametrize("command", ["export {}", "explain {} shop", "fmt {} --flat"])
def test_a_command_that_shows_one_node_names_the_lines_that_it_skips(run, command):
    assert "none of the nodes lb1, lb2" in run(command.format(""), PAIR + SERVICE)[1]
    assert "none of the nodes" not in run(command.format("--config-id lb1"), PAIR + SERVICE)[1]


@pytest.mark.slow
def test_a_template_is_not_refused_for_what_this_host_lacks(run):
    assert run("render --check --node lb1 -t", PAIR)[0] == 0
