"""The properties of a reload's verdict, and the playbook that relies on it."""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from releases import LAST_RELEASE
from releases.installation import source_of

TESTS = Path(__file__).resolve().parents[1]


def test_typos_are_reported_and_deliberate_edits_are_applied():
    if os.geteuid() != 0:
        pytest.skip("lacking: root")
    command = [sys.executable, "-m", "lab.verdict_properties", "--every", "19"]
    done = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "typo: refused" in done.stdout
    assert "edit: applied" in done.stdout


@pytest.mark.release(only=[LAST_RELEASE])  # CI has other cases
@pytest.mark.parametrize("release", [None, LAST_RELEASE])
def test_the_playbook_deploys_a_file_and_stops_at_a_bad_or_held_one(tmp_path, release):
    config, control = tmp_path / "keepalived.conf", tmp_path / "control"
    environment = {
        **os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "LC_ALL": "C.UTF-8",
        "KEEPALIVE_CONTROL": str(control), "HOME": str(tmp_path),
        "ANSIBLE_REMOTE_TEMP": str(tmp_path / "remote"),
    }  # fmt: skip

    def run(*words):
        return subprocess.run(
            words, env=environment, input="", capture_output=True, text=True, timeout=300, check=False
        )

    def play(**values):
        values |= {"config_file": str(config), "ansible_python_interpreter": "/usr/bin/python3"}
        values["trial_seconds"] = 0.5
        playbook = (source_of(release) if release else TESTS.parent) / "examples/ansible/deploy.yml"
        return run("ansible-playbook", "-i", "localhost,", "-c", "local", "-e", json.dumps(values), playbook)

    config.write_text("# nothing yet\n")
    options = (
        f"-n -G --dataplane memory -f {config} --control {control} -p {tmp_path}/pid -c {tmp_path}/checks"
        f" --state-directory {tmp_path}/state"
    )
    with subprocess.Popen(["keepalive-py", *options.split()], env=environment) as daemon:
        try:
            deadline = time.monotonic() + 120
            while run("keepalive-ctl", "config", "status").returncode:
                assert daemon.poll() is None
                assert time.monotonic() < deadline
            good = play(web_servers=["127.0.0.11"])
            assert good.returncode == 0, good.stdout + good.stderr
            assert "+ virtual_server 192.0.2.10 80" in good.stdout
            bad = play(web_servers=["127.0.0.12"], connect_timeout="500 ms")
            assert bad.returncode == 2
            assert "`connect_timeout` ignores `ms`" in bad.stdout
            assert "127.0.0.11" in config.read_text()
            assert "127.0.0.11" in run("keepalive-ctl", "servers").stdout
            assert run("keepalive-ctl", "config", "status").returncode == 0

            assert run("keepalive-ctl", "config", "rollback", "1").returncode == 0
            repeated = play(web_servers=["127.0.0.11"])
            assert (repeated.returncode, "held by a rollback" in repeated.stdout) == (2, True)
            edited = play(web_servers=["127.0.0.13"])  # within the service that the rollback has removed
            assert (edited.returncode, "held by a rollback" in edited.stdout) == (2, True)
            if release is None:
                word = re.search(r"--confirm (hold-\w+)", edited.stdout)[1]
                confirmed = play(web_servers=["127.0.0.13"], hold=word)
                assert confirmed.returncode == 0, confirmed.stdout + confirmed.stderr
                assert "127.0.0.13" in run("keepalive-ctl", "servers").stdout
        finally:
            daemon.terminate()
