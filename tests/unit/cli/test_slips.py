"""No typo on the command line destroys or skips a file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from lab.first_day import service

from keepalive_py.cli import ctl, daemon
from keepalive_py.control.http.tokens import read_tokens
from keepalive_py.sources.files import FileSystem
from keepalive_py.system.pidfile import PidFile

GOOD = service(("127.0.0.1 80", "weight 1"))
INCLUDE = "include /etc/keepalived/teams.d/*.conf\n"
CONTROL = "control {{\nlisten 127.0.0.1:{}\ntokens {}\n}}\n"
TOKEN = "a" * 24


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o600)
    return path.absolute()


@pytest.mark.parametrize("option", ["-c", "-p", "-r", "-g", "-t"])
def test_a_configuration_is_no_pid_file_and_no_log(option, capsys):
    file = write("lb.conf", GOOD)
    assert daemon.main(["-t", "-f", "missing", f"{option}lb.conf"]) == 1
    assert "with -f FILE" in capsys.readouterr().err
    assert file.read_text() == GOOD


def test_only_a_pid_is_overwritten():
    for stale in ("", "99999999\n", "\0\0\0"):
        PidFile(str(write("pid", stale))).remove()
    with pytest.raises(FileExistsError):
        PidFile(str(write("pid", "1 more\n")))
    assert os.listdir() == ["pid"]


def on_terminal(*words):
    ours, theirs = os.openpty()
    with open(ours, "rb", buffering=0) as screen, open(theirs, "wb") as terminal:
        done = subprocess.run(
            [sys.executable, "-m", "keepalive_py", "-G", *words], stderr=terminal, timeout=60
        )
        os.write(theirs, b"\0")
        return done.returncode, b"".join(iter(lambda: screen.read(1), b"\0")).decode()


@pytest.mark.slow
def test_a_terminal_learns_what_was_read_and_why_a_start_fails():
    write("lb.conf", GOOD)
    assert on_terminal("-t", "-f", "lb.conf") == (0, "read lb.conf: 1 virtual server, 0 VRRP instances\r\n")
    status, text = on_terminal("-f", "lb.conf", "--dataplane=memory", "-p", "lb.conf/pid")
    assert (status, "keepalive-py: lb.conf" in text) == (1, True)


@pytest.mark.parametrize("command", ["check", "lint", "diff old/keepalived.conf"])
@pytest.mark.parametrize("text", [GOOD, GOOD.replace("10 80", "10:80"), None], ids=["good", "bad", "none"])
def test_the_commands_read_a_checkout_or_fail(command, text, capsys):
    check = "TCP_CHECK {\n}"
    for name, content in (("old", GOOD), ("new", text)):
        write(f"{name}/keepalived.conf", INCLUDE)
        if content:
            write(f"{name}/teams.d/web.conf", content.replace("weight 1", check).replace("127.0", "10.0"))
    status = ctl.main(["config", *command.split(), "new/keepalived.conf"])
    printed = "".join(capsys.readouterr())
    assert (status == 0) == (text == GOOD), printed
    assert ("error[" in printed) == (text != GOOD)


def test_a_single_new_file_keeps_the_installed_includes(monkeypatch, capsys):
    installed = write("etc/teams.d/web.conf", GOOD.replace("weight", "wieght")).parents[1]
    glob = FileSystem.glob
    monkeypatch.setattr(
        FileSystem, "glob", lambda self, name: glob(self, name.replace("/etc/keepalived", str(installed)))
    )
    for words, is_read in (
        (["new"], True),
        (["keepalived.conf"], False),
        (["keepalived.conf", "--installed-includes"], True),
    ):
        write(words[0], INCLUDE)
        assert ctl.main(["config", "check", *words]) == 5
        assert ("wieght" in capsys.readouterr().out) == is_read


def test_only_a_strict_test_fails_for_a_checkout():
    write("lb.conf", INCLUDE + GOOD)
    assert daemon.main(["-t", "-f", "lb.conf"]) == 0
    assert daemon.main(["-t", "--strict", "-f", "lb.conf"]) == 6


def test_an_invalid_addition_does_not_leave_two_files_equal():
    write("old", GOOD)
    write("new", GOOD + GOOD.replace("10 80", "11:80"))
    assert ctl.main(["config", "diff", "old", "new"]) == 2


def test_fullnat_is_fnat():
    for name in ("FNAT", "FULLNAT"):
        group = "local_address_group own {\n10.200.0.1\n}\n"
        write(name, group + GOOD.replace("NAT", f"{name}\nladdr_group_name own"))
    assert ctl.main(["config", "diff", "FNAT", "FULLNAT"]) == 0


def test_tokens_take_comments_and_are_tested(capsys):
    tokens = write("tokens", f"a operator {TOKEN} services=Shop # new\nb operator #{TOKEN} #old\n")
    assert read_tokens("tokens").find(TOKEN).services == {"Shop"}
    assert read_tokens("tokens").find(f"#{TOKEN}").name == "b"
    write("lb.conf", CONTROL.format(9443, tokens) + GOOD)
    assert daemon.main(["-t", "-f", "lb.conf"]) == 0
    assert "`Shop`, but no service has that name" in capsys.readouterr().err
    write("tokens", f"a admin {TOKEN}\n")
    assert daemon.main(["-t", "-f", "lb.conf"]) == 5
    assert "tokens:1:" in capsys.readouterr().err


@pytest.mark.slow
def test_broken_tokens_do_not_keep_the_unit_of_a_template_from_starting(capsys):
    text = CONTROL.format(9443, write("tokens", f"a admin {TOKEN}\n")) + GOOD
    write("lb.conf", text)
    write("lb.conf.j2", text)
    assert ctl.main(["config", "check", "--template", "lb.conf.j2"]) == 0
    assert "tokens:1" in "".join(capsys.readouterr())
    assert ctl.main(["config", "check", "lb.conf"]) == 5


@pytest.mark.slow
async def test_an_edit_that_leaves_the_tokens_broken_refuses_a_reload(live_daemon, unused_tcp_port):
    tokens = write("tokens", f"a operator {TOKEN}\n")
    lb = await live_daemon(CONTROL.format(unused_tcp_port, tokens) + GOOD)
    write("tokens", "b operator short\n")
    assert not await lb.reload()
    assert "tokens:1:" in lb.refusal
    assert await lb.reload(confirm=True)
    assert await lb.reload()
    os.utime(tokens, (1, 1))
    assert not await lb.reload()
