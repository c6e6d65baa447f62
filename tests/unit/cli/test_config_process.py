"""Reloads that are refused, held back, kept and gone back to, with a daemon as a process."""

from __future__ import annotations

import json
import re
import signal
import socket
from collections.abc import Iterator
from contextlib import chdir, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from test_daemon_process import Daemon, until

from keepalive_py.cli.commands.config.versions import wait_finished
from keepalive_py.cli.ctl import main
from keepalive_py.cli.running_config import read_running
from keepalive_py.client.api import RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.candidate import Candidate
from keepalive_py.daemon.reload.private_files import path_of, private_file

OPTIONS = ("--last-good", "--rollback", "--max-removals=40")


def service(number: int, *, weight: int = 1) -> str:
    return f"""
virtual_server 10.0.0.{number} 80 {{
 lb_algo rr
 lb_kind NAT
 protocol TCP
 real_server 192.0.2.{number} 80 {{
  weight {weight}
 }}
}}
"""


THREE = service(1) + service(2) + service(3)


class Kept(Daemon):
    """A daemon with a state directory, and keepalive-ctl for it."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        super().__init__(directory)
        self.state = directory / "state"
        self.capsys = capsys

    def begin(self, *more: str) -> None:
        self.log.unlink(missing_ok=True)
        self.start("--state-directory", str(self.state), *OPTIONS, *more)

    def ctl(self, *words: str) -> tuple[int, str]:
        self.capsys.readouterr()
        group = () if words[0] == "reload" else ("config",)
        status = main([*group, *words, "--control", str(self.directory / "control.sock")])
        printed = self.capsys.readouterr()
        return status, printed.err if words == ("reload",) and status else printed.out

    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.ctl("status", "--json")[1])
        return found


@pytest.fixture
def daemon(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Kept]:
    found = Kept(tmp_path, capsys)
    found.config.write_text(THREE)
    yield found
    if found.process is not None and found.process.poll() is None:
        found.process.kill()
        found.process.wait()


@pytest.mark.slow
def test_a_bad_edit_is_reported_with_its_place_and_changes_nothing(daemon: Kept) -> None:
    daemon.begin()
    daemon.config.write_text(THREE.replace("lb_algo", "lb_shed", 1))
    status, text = daemon.ctl("reload")
    assert status == 1
    assert f"{daemon.config}:3:2: error[" in text
    found = daemon.status()
    assert (found["generation"], found["origin"], found["pending_confirmation"]) == (1, "files", None)
    daemon.config.write_text(THREE)
    assert daemon.ctl("reload")[0] == 0
    assert daemon.status()["refused"] is None


def test_a_reload_that_outlasts_the_response_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    class SlowDaemon(Client):
        replies = [{"reloading": True}, {"reloading": False, "refused": None}]

        def get(self, resource: str, **query: object) -> Any:
            assert resource == "/v1/config"
            return self.replies.pop(0)

    monkeypatch.setattr("keepalive_py.cli.commands.config.versions.POLL_INTERVAL", 0.0)
    config = wait_finished(SlowDaemon("/nowhere"), {"finished": False, "reloading": True})
    assert config == {"reloading": False, "refused": None, "finished": True}


@pytest.mark.slow
def test_too_many_removals_wait_for_a_word(daemon: Kept) -> None:
    daemon.begin()
    daemon.config.write_text(service(1))
    assert daemon.ctl("reload", "--preview")[0] == 3
    status, text = daemon.ctl("reload")
    assert status == 3
    assert text.startswith("pending    digest ")
    assert "2 of 3 services and 2 of 3 real servers would be removed" in text
    daemon.send(signal.SIGHUP)
    daemon.says("Reloading ...", 2)
    until(lambda: daemon.status()["pending_confirmation"] is not None, "still pending")
    assert daemon.status()["pending_confirmation"]["services"] == {"removed": 2, "of": 3}
    metrics = Client(str(daemon.directory / "control.sock")).get("/metrics").splitlines()
    wanted = {f"keepalive_config_{name} 1" for name in ("pending_confirmation", "from_files")}
    wanted.add("keepalive_config_last_reload_successful 0")
    assert wanted <= set(metrics)
    assert daemon.ctl("reload", "--confirm")[0] == 0
    found = daemon.status()
    assert (found["generation"], found["pending_confirmation"], len(found["last_plan"])) == (2, None, 2)


@pytest.mark.slow
def test_a_word_counts_for_what_was_shown_alone(daemon: Kept) -> None:
    daemon.begin()
    daemon.config.write_text(service(1))
    assert daemon.ctl("reload")[0] == 3
    daemon.config.write_text(service(2))
    assert daemon.ctl("reload", "--confirm")[0] == 3
    assert daemon.ctl("reload", "--confirm")[0] == 0


@pytest.mark.slow
def test_going_back_and_staying_there_until_the_files_are_restored(daemon: Kept) -> None:
    daemon.begin()
    daemon.config.write_text(THREE.replace("weight 1", "weight 5"))
    assert daemon.ctl("reload")[0] == 0
    assert daemon.ctl("rollback", "1")[0] == 0
    found = daemon.status()
    assert (found["generation"], found["origin"]) == (3, "generation 1")
    assert "an operator went back to generation 1" in found["instead_of_files"]
    assert daemon.ctl("rollback", "77")[0] == 1

    assert daemon.stop() == 0
    daemon.begin()
    found = daemon.status()
    assert (found["origin"], found["refused"]) == ("generation 1", None)

    assert daemon.stop() == 0
    daemon.config.write_text(THREE.replace("weight 1", "weight 6"))
    daemon.begin()
    assert daemon.status()["origin"] == "generation 1"

    assert daemon.stop() == 0
    daemon.config.write_text(f"# restored\n{THREE}")
    daemon.begin()
    found = daemon.status()
    assert (found["generation"], found["origin"], found["instead_of_files"]) == (4, "files", None)
    assert daemon.stop() == 0


@pytest.mark.slow
def test_a_start_with_a_broken_file_takes_the_last_good_one(daemon: Kept) -> None:
    daemon.begin()
    assert daemon.stop() == 0
    for number, broken in enumerate((THREE.replace("lb_algo", "lb_shed", 1), service(1), None)):
        if broken is None:
            daemon.config.unlink()
        else:
            daemon.config.write_text(broken)
        daemon.begin()
        newest = 1 + 2 * number
        assert any(f"Generation {newest} runs instead of the files: " in line for line in daemon.lines())
        found = daemon.status()
        assert found["instead_of_files"] == found["refused"]["why"]
        assert found["origin"] == f"generation {newest}"
        assert daemon.ctl("reload")[0] in (1, 3)
        daemon.config.write_text(THREE + service(4))
        assert daemon.ctl("reload")[0] == 0
        assert daemon.status()["instead_of_files"] is None
        daemon.config.write_text(THREE)
        assert daemon.ctl("reload")[0] == 0
        assert daemon.stop() == 0


@pytest.mark.slow
def test_history_and_files_without_a_daemon(daemon: Kept, tmp_path: Path) -> None:
    included = tmp_path / "more.conf"
    included.write_text(service(9))
    daemon.config.write_text(THREE + f"include {included}\n")
    daemon.begin()
    assert len(json.loads(daemon.ctl("history", "--json")[1])) == 1
    shown = daemon.ctl("show", "1")[1]
    assert daemon.stop() == 0
    where = ("--state-directory", str(daemon.state))
    assert daemon.ctl("history", *where)[1].split()[0] == "1"
    assert daemon.ctl("show", "1", *where)[1] == shown
    assert daemon.ctl("show", "1", *where, "--to", str(tmp_path / "out"))[0] == 0
    assert (tmp_path / "out" / str(included).lstrip("/")).read_text() == service(9)
    assert daemon.ctl("show", "1", *where, "--to", str(tmp_path / "out"))[0] == 1
    assert daemon.ctl("show", "2", *where)[0] == 1


@pytest.mark.slow
def test_what_the_kernel_refuses_is_undone(daemon: Kept) -> None:
    """The good half of the edit, too. `conhash` is a scheduler of DPVS."""
    daemon.begin()
    edit = THREE.replace("weight 1", "weight 7") + service(4).replace("lb_algo rr", "lb_algo conhash")
    daemon.config.write_text(edit)
    assert daemon.ctl("reload")[0] == 1
    found = daemon.status()
    assert "all of it is undone: add service TCP 10.0.0.4:80 scheduler conhash" in found["refused"]["why"]
    (kept,) = json.loads(daemon.ctl("history", "--json")[1])
    assert (found["generation"], found["digest"]) == (1, kept["digest"])
    daemon.config.write_text(THREE.replace("weight 1", "weight 7"))
    assert daemon.ctl("reload")[0] == 0
    assert daemon.status()["verified"] is True


@pytest.mark.slow
def test_a_template_and_its_values_are_watched(daemon: Kept, tmp_path: Path) -> None:
    """What is wrong with either is told at its line, and changes nothing."""
    template, values = tmp_path / "lb.conf.j2", tmp_path / "values.yaml"
    template.write_text(THREE.replace("weight 1", "weight {{ weight }}"))
    values.write_text("weight: 5\n")
    daemon.begin("--watch", "--template", str(template), "--values", str(values))

    def refused_at(place: str) -> bool:
        refusal = daemon.status()["refused"]
        where = refusal["diagnostics"][0]["where"] if refusal else None
        return where is not None and f"{where['file']}:{where['line']}" == place

    values.write_text("weight: 7\n")
    until(lambda: daemon.status()["generation"] == 2, "the values are watched")
    assert any("weight 5 -> 7" in line for line in daemon.status()["last_plan"])
    values.write_text("weight: [\n")
    until(lambda: refused_at(f"{values}:2"), "broken values")
    values.write_text("wait: 7\n")
    until(lambda: refused_at(f"{template}:7"), "a name that is not defined")
    values.write_text("weight: many\n")
    until(lambda: refused_at(f"{template}:7"), "a mistake in the text")
    assert daemon.status()["generation"] == 2
    values.write_text("weight: 8\n")
    until(lambda: daemon.status()["generation"] == 3, "well again")
    template.write_text(template.read_text().replace("lb_algo rr", "lb_algo wrr"))
    until(lambda: daemon.status()["generation"] == 4, "the template is watched")


@pytest.mark.slow
def test_a_script_that_appears_is_noticed(daemon: Kept, tmp_path: Path) -> None:
    script = tmp_path / "check.sh"
    check = f"MISC_CHECK {{\n misc_path {script}\n }}"
    daemon.config.write_text(THREE.replace("weight 1", f"weight 1\n {check}", 1))
    daemon.begin("--watch")
    assert any("check.sh" in line and "not" in line for line in daemon.lines())
    script.write_text("#!/bin/sh\nexit 0\n")
    script.chmod(0o755)
    daemon.says("Reload complete")


@pytest.mark.slow
def test_a_trial_fails_if_the_watch_has_applied_the_change(daemon):
    daemon.begin("--watch")
    daemon.config.write_text(THREE + service(4))
    until(lambda: daemon.status()["generation"] == 2, "the edit is applied")
    assert daemon.ctl("reload", "--trial", "0")[0] == 1
    status, text = daemon.ctl("reload", "--trial", "0", "--json")
    assert (status, json.loads(text)["trial"]["state"]) == (1, "failed")


@pytest.mark.slow
def test_all_commands_give_one_verdict(daemon, tmp_path):
    daemon.begin()
    new, alone = tmp_path / "new", ("--no-daemon", "-f", str(daemon.config), "--max-removals=40")
    for text, status in (
        (THREE + "include absent.conf\n", 1),
        ("", 1),
        (service(1), 3),
        (THREE.replace("lb_algo rr", "nat_mask 255.0.0.0"), 0),
    ):
        daemon.config.write_text(THREE)
        new.write_text(text)
        results = [daemon.ctl("validate", str(new)), daemon.ctl("validate", str(new), *alone)]
        daemon.config.write_text(text)
        results += [daemon.ctl("reload", "--preview"), daemon.ctl("reload")]
        assert [each[0] for each in results] == [status] * 4
        assert "--confirm" in results[-1][1] if status else all("nat_mask" in each[1] for each in results)
    assert "nat_mask" not in daemon.ctl("reload")[1]
    assert not list(tmp_path.glob("*candidate*"))


@pytest.mark.slow
def test_a_confirmation_accepts_what_it_has_shown_and_counts_once(daemon):
    daemon.begin()
    daemon.config.write_text(THREE + "include absent.conf\n")
    assert [daemon.ctl("reload", "--confirm")[0] for _ in range(2)] == [1, 0]
    daemon.config.write_text(THREE + "includea other.conf\n")
    assert daemon.ctl("reload", "--confirm")[0] == 1
    daemon.config.write_text(THREE + "include other.conf\n")
    assert daemon.ctl("reload")[0] == 1


@pytest.mark.slow
def test_an_include_is_validated_in_its_future_place(daemon, tmp_path):
    daemon.config.write_text(THREE + "include *.pool\n")
    daemon.begin()
    new = tmp_path / "new"
    new.write_text(service(4))
    assert "+ virtual_server 10.0.0.4" in daemon.ctl("validate", str(new), "--as", f"{tmp_path}/a.pool")[1]
    new.write_text(service(4, weight="1 k"))
    assert daemon.ctl("validate", str(new), "--as", f"{tmp_path}/a.pool")[0] == 1
    assert daemon.ctl("validate", str(new), "--as", f"{tmp_path}/a.unread")[0] == 1


def test_the_daemon_reads_only_a_private_candidate(tmp_path):
    (socket := tmp_path / "control").touch()
    with Candidate("/a", b"text").offered(str(socket)) as token:
        assert Candidate.fetch(str(socket), token).read("/a") == b"text"
        next(tmp_path.glob("*candidate*")).chmod(0o666)
        with pytest.raises(PermissionError):
            Candidate.fetch(str(socket), token)
    with pytest.raises(OSError, match="not a token"):
        Candidate.fetch(str(socket), "/../control")


@pytest.mark.slow
def test_values_are_evaluated_and_their_old_mistakes_outlast_a_rollback(daemon, tmp_path):
    text = (
        "method: NAT\nservices: [{name: a, vip: 10.0.0.1, port: 53, protocol: UDP, check: {kind: none},\n"
        "  servers: [{address: 192.0.2.1, rack: a}]}]\n"
    )
    values, new = tmp_path / "values.yaml", tmp_path / "new"
    values.write_text(text)
    daemon.begin("--template", "cluster.conf.j2", "--values", str(values))
    assert daemon.ctl("rollback", "1")[0] == 0
    for edit, status in (
        (("check:", "checks:"), 1),
        (("protocol: UDP,", ""), 1),
        (("servers: [", "servers: [{address: 192.0.2.2, rack: b}, "), 0),
    ):
        new.write_text(text.replace(*edit))
        assert daemon.ctl("validate", str(new))[0] == status
        new.replace(values)
        assert daemon.ctl("reload")[0] == status


@pytest.mark.slow
def test_a_refusal_lists_every_reason_and_a_confirmation_accepts_no_other(daemon):
    daemon.begin()
    mistakes = (THREE + "include absent.conf\n").replace("weight", "wieght", 1)
    daemon.config.write_text(mistakes)
    status, text = daemon.ctl("reload")
    assert (status, "2 reasons:" in text) == (1, True)
    daemon.config.write_text(mistakes + "include other.conf\n")
    assert daemon.ctl("reload", "--confirm")[0] == 1
    assert len(daemon.status()["refused"]["reasons"]) == 3
    status, text = daemon.ctl("reload", "--confirm")
    assert (status, text.count("accepted: ")) == (0, 3)


@pytest.mark.slow
def test_a_confirmation_after_a_preview_prints_all_that_it_waives(daemon):
    daemon.begin()
    daemon.config.write_text(service(1) + "include absent.conf\n")
    assert daemon.ctl("reload", "--preview")[0] == 1
    status, text = daemon.ctl("reload", "--confirm")
    accepted = [line for line in text.splitlines() if line.startswith("accepted: ")]
    assert (status, len(accepted)) == (0, 2)
    assert "absent.conf" in accepted[0]
    assert "2 of 3 services" in accepted[1]
    assert "accepted" not in daemon.ctl("reload")[1]


FAILING_CHECK = (
    "weight 1\nTCP_CHECK {\nconnect_ip 127.0.0.1\nconnect_port 1\nretry 2\ndelay_before_retry 0.2\n}"
)


@pytest.mark.slow
def test_a_failed_trial_is_undone_also_for_a_restart_and_leaves_the_edit(daemon):
    daemon.begin()
    digest = daemon.status()["digest"]
    edit = THREE.replace("weight 1", FAILING_CHECK, 1)
    daemon.config.write_text(edit)
    assert daemon.ctl("reload", "--trial", "0")[0] == 1  # it waits for the retries of the new check
    found = daemon.status()
    assert "TCP 10.0.0.1:80: has lost its quorum" in found["trial"]["failure"]
    assert (found["digest"], daemon.config.read_text()) == (digest, edit)
    history = daemon.ctl("history")[1].splitlines()
    assert ["FAILED its trial" in line for line in history] == [False, True, False]
    daemon.process.kill()
    daemon.process.wait()
    daemon.begin()
    assert daemon.status()["digest"] == digest
    daemon.config.write_text(THREE.replace("weight 1", "weight 2", 1))
    status, text = daemon.ctl("reload", "--trial", "0")
    assert (status, "the trial has passed" in text) == (0, True)
    assert "not verified: TCP 10.0.0.1:80: no client was seen to connect" in text
    assert daemon.status()["instead_of_files"] is None


@pytest.mark.slow
def test_the_line_that_a_failed_trial_names_lets_it_pass(daemon):
    daemon.begin()
    edit = THREE.replace("weight 1", FAILING_CHECK, 1)
    daemon.config.write_text(edit)
    assert daemon.ctl("reload", "--trial", "0")[0] == 1
    (line,) = re.findall("`(expected_problem .*?)`", daemon.status()["trial"]["failure"])
    daemon.config.write_text(f"global_defs {{\n{line}\n}}\n{edit}")
    assert daemon.ctl("reload", "--trial", "0")[0] == 0


@pytest.mark.slow
def test_a_refused_reload_revokes_tokens_and_restores_the_socket(daemon, tmp_path):
    tokens, old, new = tmp_path / "tokens", "o" * 24, "n" * 24
    tokens.touch(0o600)
    tokens.write_text(f"old operator {old} services=Shop\n")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]

    def status_for(token):
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", "/v1/caller", headers={"Authorization": f"Bearer {token}"})
            return connection.getresponse().status

    daemon.config.write_text(f"{THREE}control {{\nlisten 127.0.0.1:{port}\ntokens {tokens}\n}}\n")
    daemon.begin()
    daemon.says("Control API: old is limited to `Shop`, but no service has that name")
    assert status_for(old) == 200
    daemon.config.write_text(THREE.replace("weight", "wieght"))
    tokens.write_text(f"new operator {new}\n")
    (tmp_path / "control.sock").unlink()
    daemon.send(signal.SIGHUP)
    until(lambda: status_for(old) == 401, "the token is revoked")
    assert status_for(new) == 200
    until((tmp_path / "control.sock").exists, "the socket is back")
    until(lambda: "Reload refused" in daemon.log.read_text(), "the refusal")


@pytest.mark.slow
def test_a_command_reads_what_runs_whatever_the_files_say(daemon, tmp_path):
    control, included = str(tmp_path / "control.sock"), tmp_path / "team.inc"
    daemon.config.write_text("SSL { password Xyzzy }\ninclude *.inc\n")
    included.write_text(THREE)
    with chdir(tmp_path):
        daemon.start("-f", daemon.config.name)  # with a relative path, and without a state directory

    def read(control=control):
        reading = read_running(Options(config_file=str(daemon.config)), control, daemon.status()["digest"])
        return len(reading.loaded.config.virtual_servers), reading.files_differ, bool(reading.warning)

    assert read() == (3, False, False)
    included.write_text(service(1).replace("weight", "wieght"))
    assert read() == (3, True, False)
    assert read(str(tmp_path / "absent.sock")) == (1, False, True)
    assert daemon.ctl("reload")[0] == 1
    daemon.config.unlink()
    assert read() == (3, True, False)

    for content, mode in ((b"", 0o644), (b"in use", 0o600)):
        with private_file(control, content) as token:
            file = Path(path_of(control, token))
            file.chmod(mode)
            with pytest.raises(RequestRejected, match="cannot be written"):
                Client(control).post("/v1/config/copy", token=token)
            assert file.read_bytes() == content
    assert not list(tmp_path.glob("control.sock.cand*"))
