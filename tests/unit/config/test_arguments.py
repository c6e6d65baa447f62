"""No message quotes a command's arguments, a URL's query, SQL or a Python check's options."""

import getpass

import pytest
from strategies import loaded

from keepalive_py.cli import ctl
from keepalive_py.cluster.versions import parse_version
from keepalive_py.config.arguments import COMMAND_KEYWORDS, change_for_readers, hide_statement
from keepalive_py.config.tools.diff import diff
from keepalive_py.health import lifecycle
from keepalive_py.health.saved_state import SavedState, encode_service
from keepalive_py.health.verdict import Failed, Reason

CHECKS = """MISC_CHECK {;misc_path "/bin/x MARK";};AGENT_CHECK {;connect_port 1;agent_send MARK;}
PYTHON_CHECK {;call /a.py:f;option key MARK;};PGSQL_CHECK {;username a;query "SELECT 'MARK'";}
HTTP_GET {;url {;path /a?MARK;};url {;path b?key=MARK&c;};}"""
EVERYTHING = f"""global_defs {{;notify_fifo /a;lvs_notify_fifo /b;vrrp_notify_fifo /c
@notify_fifo_script;@lvs_notify_fifo_script;@vrrp_notify_fifo_script;@startup_script;@shutdown_script;}}
vrrp_script S {{;@script;}};vrrp_script T {{;HTTP_GET {{;connect_ip 10.0.0.1;connect_port 80
url {{;path /?MARK;}};}};}};vrrp_track_process P {{;process x MARK;}}
vrrp_sync_group G {{;group {{;A;}};@notify;}}
vrrp_instance A {{;interface lo;virtual_router_id 1;virtual_ipaddress {{;10.0.0.9;}};@notify;@notify_master
@notify_backup;@notify_fault;@notify_stop;@notify_deleted;@notify_master_rx_lower_pri;}}
virtual_server 10.0.0.9 80 {{;protocol TCP;@quorum_up;@quorum_down;@failover_up;@failover_down
real_server 10.0.0.1 80 {{;@notify_up;@notify_down;{CHECKS};}}
dns_pool a.example 80 {{;@notify_up;{CHECKS};}};}};"""


def model(text, mark="MARK"):
    lines = text.replace(";", "\n").splitlines()
    lines = [f'{line[1:]} "/bin/x MARK"' if line.startswith("@") else line for line in lines]
    return loaded("\n".join(lines).replace("MARK", mark))


def test_readers_see_each_change_and_none_of_its_arguments():
    assert [name for name in COMMAND_KEYWORDS if name not in EVERYTHING] == []
    old = model(EVERYTHING).config
    new = model(EVERYTHING, "MARK2").config
    for before, after in ((old, new), (model("").config, new), (old, model("").config)):
        changes = list(map(str, diff(before, after)))
        assert any("MARK" in change for change in changes)
        assert [change for change in map(change_for_readers, changes) if "MARK" in change] == []
    assert change_for_readers("~ real_server 10.0.0.1 80: weight 1 -> 2").endswith("weight 1 -> 2")


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        (
            "error 1064: check the syntax near 'FORM keys WHERE k='a-b-c'' at line 1",
            "error 1064: check the syntax near '********'' at line 1",
        ),
        ("error 1146: Table 'db.keys' doesn't exist", "error 1146: Table 'db.********' doesn't exist"),
        ('error 22P02: invalid input: "a-b-c"', 'error 22P02: invalid input: "********"'),
        ("the server has no keys", "the server has no keys"),
    ],
)
def test_the_error_of_a_database_loses_its_pieces_of_the_statement(error, shown):
    assert hide_statement(error, "SELECT 1 FORM keys  WHERE k='a-b-c'") == shown


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        (
            "a check would be lost: Disabling misc script '/x' '-p' 'MARK' since not found/accessible",
            "a check would be lost: Disabling misc script '/x' since not found/accessible",
        ),
        (
            "Disabling misc script '/x' 'it's MARK' due to insecure",
            "Disabling misc script '/x' due to insecure",
        ),
        ("user for misc script '/x' 'MARK' - removing", "user for misc script '/x' - removing"),
        ("(a: Line 3) `KEY=MARK` needs a shell", "(a: Line 3) `KEY=********` needs a shell"),
        ("`misc_path` ignores `MARK` and the rest: put it", "`misc_path` ignores further words: put it"),
        ("`/x -p MARK` is not a keyword of url", "the first word is not a keyword of url"),
        ("`wieght` is not a keyword of real_server", "`wieght` is not a keyword of real_server"),
    ],
)
def test_a_refusal_that_an_earlier_release_has_put_into_etcd(stored, shown):
    for text in (stored, shown):
        assert parse_version("", {"number": 1, "failure": f"lvs1: {text}"}).failure == f"lvs1: {shown}"


def test_a_result_that_an_earlier_release_has_saved():
    config = model(
        f"virtual_server 10.0.0.9 80 {{;protocol TCP;real_server 10.0.0.1 80 {{;{CHECKS};}};}}"
    ).config
    (service,), _ = lifecycle.start(config, 0.0)
    checkers = [checker for checker in service.checkers() if checker.config.arguments()]
    for checker in checkers:
        checker.last = Failed(Reason.FAULT, "KeyError: 'MARK'")
    saved = SavedState([encode_service(service, 0.0, 0.0, lambda _: None)], 0.0, 0.0)
    (service,), _ = lifecycle.start(config, 0.0, recall=saved.restore)
    assert [each.last.detail for each in service.checkers() if each.last] == ["KeyError: '********'"] * 4


def run(tmp_path, capsys, *command, lines):
    text = f"global_defs {{;script_user {getpass.getuser()};}};"
    text += "virtual_server 10.0.0.9 80 {;protocol TCP;lb_algo rr"
    (tmp_path / "file").write_text(f"{text};lb_kind NAT;{lines};}};".replace(";", "\n"))
    status = ctl.main([*command, str(tmp_path / "file")])
    return status, "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "line",
    ['quorum_up "/bin/true MARK | cat"', 'quorum_pu "/bin/true MARK"', "quorum_up /bin/true root root MARK"],
)
def test_a_mistake_is_named_by_its_place(tmp_path, capsys, line):
    _, printed = run(tmp_path, capsys, "config", "check", lines=line)
    assert "file:8" in printed
    assert "MARK" not in printed


@pytest.mark.slow
def test_an_operator_who_tries_a_check_sees_its_option(tmp_path, capsys):
    (tmp_path / "check.py").write_text("def fails(target):\n    raise KeyError(target.options['key'])\n")
    server = (
        f"real_server 10.0.0.1 80 {{;PYTHON_CHECK {{;call {tmp_path}/check.py:fails;option key MARK;}};}}"
    )
    assert "KeyError: 'MARK'" in run(tmp_path, capsys, "checks", "try", "10.0.0.1", lines=server)[1]
