"""`keepalive-py --checks-only`, and the warning of `--dataplane memory`."""

import json
import os
import signal
import socket
import tempfile
from pathlib import Path

import pytest
from lab import everything
from lab.first_day import checks_only, service, wait_for_line

from keepalive_py.cli import ctl, daemon
from keepalive_py.testing import Options


@pytest.fixture
def home(monkeypatch):
    """Its path is short enough for a socket."""
    with tempfile.TemporaryDirectory() as directory:
        monkeypatch.setenv("TMPDIR", directory)
        yield Path(directory)


@pytest.mark.slow
def test_hints_do_not_address_the_daemon_of_the_host(home, capsys):
    file = home / "keepalived.conf"
    file.write_text(service(("127.0.0.1 80", "weight 1")))
    with checks_only(home):
        file.write_text(service(("127.0.0.1 80", "wieght 2")))
        wait_for_line(home, "control.sock reload --confirm`")
        assert ctl.main(["--checks-only", "reload"]) == 1
    assert "`keepalive-ctl --checks-only reload --confirm`" in capsys.readouterr().err


@pytest.mark.slow
def test_a_checkout_is_checked_and_reloaded_and_nothing_else_happens(home, capsys):
    (outside := home / "outside").mkdir()
    (home / "check.sh").write_text("#!/bin/sh\nexit 1\n")
    (home / "check.sh").chmod(0o755)
    touch = f'"/usr/bin/touch {outside}/ran"'
    failing = (
        f"notify_down {touch}\nMISC_CHECK {{\nmisc_path /etc/keepalived/check.sh\nuser root\nwarmup 0\n}}"
    )
    (home / "web.conf").write_text(service(("127.0.0.1 80", failing), more="ha_suspend"))
    with socket.create_server(("127.0.0.1", 0)) as peer:
        url = f"http://127.0.0.1:{peer.getsockname()[1]}"
        (home / "keepalived.conf").write_text(
            f"global_defs {{\nstartup_script {touch}\nnotify_fifo {outside}/fifo\n}}\n"
            f"track_file t {{\nfile {outside}/tracked\ninit_file 0\n}}\n"
            f"webhook w {{\nurl {url}\n}}\ncluster {{\nname c\nendpoint {url}\n}}\n"
            "include /etc/keepalived/web.conf\n"
        )
        with checks_only(home, f"-p{outside}/pid", STATE_DIRECTORY=str(outside)) as process:
            wait_for_line(home, "Would run /usr/bin/touch")
            process.send_signal(signal.SIGUSR1)
            (home / "web.conf").write_text(service(("127.0.0.1 80", failing), ("127.0.0.2 80", "")))
            wait_for_line(home, "Reload complete")
            assert ctl.main(["--checks-only", "status", "--json"]) == 0
            assert list(outside.iterdir()) == list(home.glob("*.data")) == []
        peer.setblocking(False)
        with pytest.raises(BlockingIOError):
            peer.accept()

    status = json.loads(capsys.readouterr().out)
    assert (status["servers"]["alive"], status["servers"]["total"]) == (1, 2)
    assert [problem["kind"] for problem in status["problems"]] == ["checks_only"]


async def test_of_a_file_with_every_feature_only_the_checks_stay(mock_daemon, tmp_path):
    (outside := tmp_path / "outside").mkdir()
    lb = await mock_daemon(
        everything.TEXT.replace("OUT", str(outside)).replace("OWN", "/own"), options=Options(checks_only=True)
    )
    await lb.advance(30)
    await lb.expect_event("check_passed", server=everything.SERVER)
    assert await lb.reload()
    await lb.stop()

    assert not {"address_added", "vrrp_state", "mail"} & {event.kind for event in lb.history}
    assert (lb.webhooks, lb.fifo_lines, list(outside.iterdir())) == ([], {}, [])
    assert (lb.host.vrrp_process, lb.runtime.running.config.bfd_instances) == (None, {})


@pytest.mark.parametrize("word", ["-t", "--role=realserver", "keepalived.conf"])
def test_a_command_line_with_another_meaning_is_refused(word, capsys):
    assert daemon.main(["--checks-only", word]) == 1
    assert capsys.readouterr().err.startswith(("--checks-only cannot", "Unexpected argument"))


def test_a_directory_that_others_can_write_to_is_refused(home, capsys):
    (shared := home / f"keepalive-py-checks-{os.geteuid()}").mkdir()
    shared.chmod(0o777)
    assert ctl.main(["--checks-only", "status"]) == 1
    assert "not a private directory" in capsys.readouterr().err


@pytest.mark.parametrize("words", ["clean-up --state-directory missing", "doctor -f missing", "sessions"])
def test_commands_for_the_host_refuse_the_option(home, capsys, words):
    with pytest.raises(SystemExit, match="2"):
        ctl.main(["--checks-only", *words.split()])
    assert "does not take --checks-only" in capsys.readouterr().err


@pytest.mark.slow
async def test_an_address_with_the_table_in_memory_is_critical_while_it_is_held(mock_daemon):
    def severities():
        problems = lb.runtime.components.problems()
        return [each.severity.value for each in problems if each.kind == "address_without_dataplane"]

    text = service(("10.0.0.1 80", "")) + "bgp_announcer {\nprefix 192.0.2.0/24\n}\n"
    lb = await mock_daemon(text, options=Options(dataplane="memory"))
    await lb.advance(60)
    assert severities() == ["critical"]
    await lb.drain()
    await lb.advance(120)
    assert severities() == []
