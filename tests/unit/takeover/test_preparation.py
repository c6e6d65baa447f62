"""What a takeover finds out, tells and refuses before it changes anything."""

import os
import shutil
import subprocess
from types import SimpleNamespace
from unittest import mock
from unittest.mock import Mock

import pytest
from takeover_rig import INSTANCE, SERVICE

from keepalive_py.cli.takeover import preparation
from keepalive_py.cli.takeover.preparation import Preparation
from keepalive_py.cli.takeover.programs import KEEPALIVE_PY, KEEPALIVED_PROGRAM
from keepalive_py.cli.takeover.unit_files import ENVIRONMENT, SETTINGS
from keepalive_py.errors import KeepaliveError

OUR_UNIT = "[Service]\nExecStart=/usr/bin/keepalive-py -n --dont-release-ipvs\n"
KEEPALIVED_UNIT = "[Service]\nExecStart=/usr/sbin/keepalived\nExecReload=/bin/kill -HUP $MAINPID\n"


@pytest.fixture
def host(commands, tmp_path, monkeypatch):
    baseline = SimpleNamespace(facts={}, lost=list, table_changes=list)
    host = SimpleNamespace(baseline=baseline, pids=[], has_vrrp=False, variables={}, idle=[])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(preparation, "Baseline", lambda *_: baseline)
    monkeypatch.setattr(preparation, "servers_at_weight_zero", lambda _: host.idle)
    monkeypatch.setattr(preparation, "find_pids", lambda _: host.pids)
    monkeypatch.setattr(preparation, "vrrp_sockets", lambda: host.has_vrrp)
    monkeypatch.setattr(preparation, "is_read_only", lambda path: path == "/read-only")
    host.program = ""
    monkeypatch.setattr(preparation, "executable_of", lambda _: host.program)
    commands.install_unit(tmp_path, KEEPALIVE_PY.unit, OUR_UNIT)

    def prepare(
        text=SERVICE, *, unit="", unit_text=KEEPALIVED_UNIT, is_back=False, extra=(), is_forced=False
    ):
        (tmp_path / "keepalived.conf").write_text(text)
        if unit and not is_back:
            commands.install_unit(tmp_path, unit, unit_text)
        old = SimpleNamespace(
            program=KEEPALIVE_PY if is_back else KEEPALIVED_PROGRAM, unit=unit, directory=str(tmp_path),
            words=["-n", "-f", "keepalived.conf"], environment=lambda: host.variables,
            started_as=lambda: "/usr/sbin/keepalived", processes=list, readers_of=sorted, pid=5,
        )  # fmt: skip
        return Preparation(old, KEEPALIVED_PROGRAM if is_back else KEEPALIVE_PY, extra, is_forced=is_forced)

    host.prepare = prepare
    return host


def script_running(command):
    return INSTANCE.replace("advert_int 1", f"""notify_fault "/bin/sh -c '{command}'" """)


def test_without_systemd_the_options_are_carried_over(host):
    host.variables = {"TMPDIR": "/read-only"}
    plan = host.prepare(extra=["-D"])
    options = ["--use-file=keepalived.conf", "--dump-dir=/run", "-D"]
    assert plan.command == [*KEEPALIVE_PY.command, "/usr/sbin/keepalived", *options]
    assert plan.units is None
    assert list(plan.differences()) == [
        f"options: {' '.join(options)}",
        "boot: no unit runs keepalived; change what starts it (docs/migration.md)",
    ]


def test_with_systemd_each_difference_has_a_line(host, commands):
    commands.replies["show-environment"] = (0, "LANG=C\n", "")
    host.variables = {"LANG": "C", "SITE": "a", "INVOCATION_ID": "1"}
    unit_text = KEEPALIVED_UNIT + "EnvironmentFile=-/etc/default/keepalived\nExecReload=/bin/prepare\n"
    plan = host.prepare(unit="keepalived.service", unit_text=unit_text)
    assert plan.units.files[ENVIRONMENT].splitlines()[1:] == ['SITE="a"']
    assert list(plan.differences()) == [
        "options: --use-file=keepalived.conf -n --dont-release-ipvs",
        "unit: keepalive-py.service replaces keepalived.service, and is not enabled either",
        "names: the processes are named keepalived, and keepalived.service becomes an alias",
        "log: `journalctl -u keepalive-py` has the new lines",
        f"files: the options and settings of keepalived.service are copied to {SETTINGS.parent}",
        "environment: takeover.env gets SITE",
        "files: /etc/default/keepalived is no longer read",
        "rights: there are no scripts, so the hardening applies, also to those that you add",
        "crash: systemd restarts the daemon",
        "reload: the commands in ExecReload of keepalived.service no longer run",
        "stop: the IPVS table stays, because of --dont-release-ipvs",
    ]


@pytest.mark.parametrize(
    ("restart", "stays_killed"), [("", True), ("Restart=no\n", True), ("Restart=always\n", False)]
)
def test_a_script_that_kills_keepalived_keeps_that_power(host, restart, stays_killed):
    text = script_running("killall -9 keepalived")
    plan = host.prepare(text, unit="keepalived.service", unit_text=KEEPALIVED_UNIT + restart)
    lines = list(plan.differences())
    assert ("RestartPreventExitStatus=SIGKILL" in plan.units.files[SETTINGS]) == stays_killed
    assert ("crash: systemd restarts the daemon, but not after SIGKILL" in lines) == (not restart)
    assert "scripts: those for a start and for the present state run once more" in lines
    assert any(line.startswith("rights: scripts keep") for line in lines)
    assert not any(line.startswith(("Warning", "reload", "stop")) for line in lines)


@pytest.mark.parametrize(
    ("command", "unit", "is_warned"),
    [
        ("systemctl stop keepalived", "keepalived.service", False),
        ("systemctl stop keepalived", "keepalived@a.service", True),
        ("journalctl -u keepalived", "keepalived.service", True),
        ("keepalived -t", "keepalived.service", True),
    ],
)
def test_a_script_that_needs_more_of_keepalived_than_it_gets_is_named(host, command, unit, is_warned):
    lines = host.prepare(script_running(command), unit=unit).differences()
    assert any("needs keepalived's program" in line for line in lines) == is_warned


def test_what_the_baseline_knows_is_told(host):
    host.baseline.facts = None
    host.baseline.lost = lambda: ["address 192.0.2.9"]
    host.baseline.table_changes = lambda: ["a step"]
    assert list(host.prepare().differences())[2:] == [
        "Warning: keepalived writes no dump, so each tracked script has to succeed",
        "Warning: keepalived has address 192.0.2.9, which the configuration lacks or cannot use",
        "table: a step",
    ]


@pytest.mark.parametrize("is_back", [False, True])
def test_a_master_without_addresses_is_known_from_the_dump(host, monkeypatch, is_back):
    facts = {"vrrp_instance web": "MASTER", "vrrp_instance cloud": "MASTER", "vrrp_instance spare": ""}
    host.baseline.facts = facts
    monkeypatch.setattr(preparation, "read_facts", lambda *_: facts)
    text = INSTANCE
    for number, name in enumerate(("cloud", "spare"), 8):
        text += (
            f"vrrp_instance {name} {{\ninterface eth0\nvirtual_router_id {number}\nno_virtual_ipaddress\n}}\n"
        )
    assert host.prepare(text, is_back=is_back).masters_without_address() == ["cloud"]


def test_only_fifos_with_a_script_have_readers(host):
    text = "global_defs {\nnotify_fifo /run/a\nvrrp_notify_fifo /run/b\nvrrp_notify_fifo_script /bin/cat\n}\n"
    assert host.prepare(text).fifo_readers() == ["/run/b"]


@pytest.mark.parametrize(
    ("state", "options", "message"),
    [
        ({"pids": [5]}, {}, r"keepalive-py \(pid 5\) runs beside keepalived"),
        ({"has_vrrp": True}, {}, "keepalived runs VRRP, and keepalive-py would not"),
        ({}, {"extra": ["--no-such-option"]}, "the options for keepalive-py"),
        ({}, {"extra": ["-f", "missing.conf"]}, "the configuration cannot be used"),
        ({}, {"is_back": True, "text": "global_defs {\nlvs_flush\n}\n"}, "`lvs_flush` would empty"),
    ],
)
def test_refusals(host, state, options, message):
    vars(host).update(state)
    with pytest.raises(KeepaliveError, match=message):
        host.prepare(**options)


def built_from_source(directory):
    directory.mkdir()
    (directory / "keepalived").touch(0o755)
    return directory


@pytest.mark.parametrize(("in_path", "is_named"), [("", True), ("packaged", True), ("source", False)])
def test_a_takeover_says_how_to_return_to_a_keepalived_outside_path(host, tmp_path, in_path, is_named):
    built_from_source(tmp_path / "packaged")
    host.program = str(built_from_source(tmp_path / "source") / "keepalived")
    os.environ["PATH"] = str(tmp_path / in_path)

    advice = f"`PATH={tmp_path}/source:$PATH keepalive-ctl takeover --back`"
    assert any(line.endswith(advice) for line in host.prepare().differences()) == is_named


def test_the_rollback_runs_the_keepalived_of_the_operator_s_path(host, tmp_path):
    host.variables = {"PATH": str(built_from_source(tmp_path / "packaged"))}
    os.environ["PATH"] = str(built_from_source(tmp_path / "source"))

    host.prepare(is_back=True)

    assert shutil.which("keepalived") == f"{tmp_path}/source/keepalived"


def test_the_rollback_says_how_to_find_keepalived(host, monkeypatch):
    monkeypatch.setattr(subprocess, "run", mock.Mock(side_effect=FileNotFoundError))
    with pytest.raises(KeepaliveError, match=r"no `keepalived` in PATH.*PATH=ITS-DIRECTORY:\$PATH"):
        host.prepare(is_back=True)


def test_the_credentials_of_the_old_unit_are_read_but_not_copied(host, tmp_path):
    host.variables = {"CREDENTIALS_DIRECTORY": "/run/credentials/keepalived.service"}
    text = "global_defs {\nrouter_id ${_ENV CREDENTIALS_DIRECTORY}\n}\n" + SERVICE

    plan = host.prepare(text, unit="keepalived.service")

    assert plan.config.global_defs.router_id == "/run/credentials/keepalived.service"
    assert "CREDENTIALS_DIRECTORY" not in "".join(plan.units.files.values())


def test_the_rollback_needs_the_real_keepalived(host, commands):
    commands.replies["--version"] = (0, "", "Keepalive_py v1")
    with pytest.raises(KeepaliveError, match="is a link to keepalive-py"):
        host.prepare(is_back=True)


@pytest.mark.parametrize(
    ("status", "line", "is_forced", "is_accepted"),
    [(0, 0, False, True), (5, 1, False, True), (5, 2, False, False), (6, 1, False, True),
     (6, 2, False, False), (6, 2, True, True), (4, 1, False, False), (4, 1, True, True)],
)  # fmt: skip
def test_keepalived_may_ignore_only_lines_that_we_ignore_too(
    host, commands, capsys, status, line, is_forced, is_accepted
):
    commands.replies["--config-test"] = (status, "", f"(Line {line}) Unknown keyword\n")
    options = {"text": "no_such_keyword 1\n" + SERVICE, "is_back": True, "is_forced": is_forced}
    if is_accepted:
        assert host.prepare(**options).baseline is None
    else:
        with pytest.raises(KeepaliveError, match="keepalived has errors"):
            host.prepare(**options)
    assert "no_such_keyword" in capsys.readouterr().out


def test_a_file_that_is_switched_off_does_not_prevent_the_rollback(host, commands, tmp_path):
    (tmp_path / "off.conf").symlink_to("/dev/null")
    skipped = "(Line 1) Configuration file 'off.conf' is not a regular non-executable file - skipping\n"
    commands.replies["--config-test"] = (6, "", skipped)
    assert host.prepare("include off.conf\n" + SERVICE, is_back=True).baseline is None
    commands.replies["--config-test"] = (6, "", skipped + "(Line 3) Unknown keyword\n")
    with pytest.raises(KeepaliveError, match="keepalived has errors"):
        host.prepare("include off.conf\n" + SERVICE, is_back=True)


def test_the_rollback_under_systemd_uses_the_options_of_keepalived(host, commands, capsys):
    commands.replies[f"is-enabled {KEEPALIVE_PY.unit}"] = (0, "enabled\n", "")
    text = SERVICE.replace("10.0.0.1 80 {", "10.0.0.1 80 {\nTCP_CHECK {\nalpha\n}")
    assert list(host.prepare(text, unit=KEEPALIVE_PY.unit, is_back=True).differences()) == [
        "unit: keepalived.service replaces keepalive-py.service, and starts at boot",
        "options: those of keepalived.service, with its environment and rights",
    ]
    assert "servers with `alpha`" in capsys.readouterr().out


def test_a_process_that_a_script_has_started_is_named(host, monkeypatch):
    plan = host.prepare(unit="keepalived.service")
    ended = 5_000_000  # above the largest pid of Linux
    plan.old.processes = lambda: [os.getppid()]
    monkeypatch.setattr(plan.units, "processes", lambda: {os.getpid(), os.getppid(), ended})
    (line,) = (line for line in plan.differences() if line.startswith("process: "))
    assert line.endswith(f"(pid {os.getpid()}) continues in keepalive-py.service")


def test_another_control_socket_is_given_to_the_unit(host):
    plan = host.prepare("instance two\n" + SERVICE, unit="keepalived.service")
    assert plan.units.files[ENVIRONMENT].splitlines()[1:] == [
        f'{preparation.CONTROL_VARIABLE}="{plan.control}"'
    ]


def test_a_startup_script_runs_once_more(host):
    lines = host.prepare("global_defs {\nstartup_script /bin/true\n}\n" + SERVICE).differences()
    assert any(line.startswith("scripts: ") for line in lines)


def test_without_a_dump_no_master_without_addresses_is_known(host, monkeypatch):
    monkeypatch.setattr(preparation, "read_facts", Mock(side_effect=KeepaliveError("no dump")))
    text = "vrrp_instance cloud {\ninterface eth0\nvirtual_router_id 8\nno_virtual_ipaddress\n}\n"
    assert host.prepare(text, is_back=True).masters_without_address() == []


@pytest.mark.parametrize(
    ("line", "extra", "keeps_table", "told"),
    [
        ("", [], True, "stop: the IPVS table stays"),
        ("omega", [], False, "`omega` runs its scripts"),
        ("omega", ["-I"], True, "`omega` has no effect"),
    ],
)
def test_a_takeover_keeps_the_effect_of_omega(host, line, extra, keeps_table, told):
    plan = host.prepare(SERVICE.replace("{", f"{{\n{line}\n", 1), unit="keepalived.service", extra=extra)
    assert plan.options.keep_table is keeps_table
    assert told in "\n".join(plan.differences())


@pytest.mark.parametrize(
    ("command", "is_warned"),
    [
        ("ip addr add 192.0.2.10/32 dev lo", True),
        ("/bin/true; {directory}/ip -6 a a 2001:db8::1 dev lo;", True),
        ("ip route add 192.0.2.0/24 dev lo", True),
        ("ip address replace 192.0.2.10/32 dev lo", False),
    ],
)
def test_a_script_that_fails_when_it_runs_again_is_named(host, tmp_path, command, is_warned):
    (tmp_path / "ip").touch(0o755)  # a script whose program the host lacks is left out
    host.variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = command.format(directory=tmp_path)
    scripts = f'{{\nquorum_up "{command}"\nquorum_down "ip route add blackhole 192.0.2.10"\n'
    lines = list(host.prepare(SERVICE.replace("{", scripts, 1)).differences())
    assert "scripts: those for a start and for the present state run once more" in lines
    warnings = [line for line in lines if "use `ip address replace`" in line]
    assert ["keepalived.conf:2 runs again" in line for line in warnings] == [True] * is_warned


def test_the_return_names_the_servers_that_may_keep_weight_zero(host):
    host.idle = ["10.0.0.1:80 of TCP 192.0.2.10:80"]
    assert f"Warning: {host.idle[0]} has weight 0" in list(host.prepare(is_back=True).differences())[-1]


@pytest.mark.parametrize("keyword", ["bps_limit", "cps_limit"])
def test_the_end_of_a_limit_of_the_fork_is_announced(host, capsys, keyword):
    host.prepare(SERVICE.replace("{", f"{{\n{keyword} 100\n", 1))
    assert f"`{keyword}` is not implemented: a limit that the fork has set ends" in capsys.readouterr().out
