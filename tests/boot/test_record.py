"""The system suites and the release tier resume, shown in a checkout whose suites only leave a trace."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from keepalive_py.lab.waiting import eventually

TESTS = Path(__file__).parents[1]
# Stands for Python and for tests/kernel/run. The files in $TRACES say what a suite does.
PROGRAM = f"""#!/bin/bash
case $1 in -c) exec echo {os.sched_getaffinity(0).pop()} ;; -S) exit ;; esac
echo "$*" >>"$TRACES/ran"
for way in hangs fails skips; do
    [ -e "$TRACES/$way" ] && [[ $* == *"$(cat "$TRACES/$way")"* ]] || continue
    case $way in
    hangs) touch "$TRACES/is_hanging"; exec sleep 60 ;;
    fails) exit 1 ;;
    skips) echo "SKIPPED on this host: 1" ;;
    esac
done
"""


class Checkout:
    def __init__(self, directory):
        self.root, self.traces = directory / "checkout", directory
        for name in (
            "kernel/run",
            "kernel/build-kernel",
            "install-debian-packages",
            "vm/fetch-kernel",
            "python",
        ):
            path = self.root / "tests" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(PROGRAM if name in ("kernel/run", "python") else "#!/bin/sh\n")
            path.chmod(0o755)
        for name in ("system", "release", "passed.sh"):
            shutil.copy(TESTS / name, self.root / "tests")
        (self.root / "setup.cfg").touch()
        commit = "git init -q && git add . && git -c user.name=a -c user.email=a@example.org commit -qm first"
        subprocess.run(commit, shell=True, cwd=self.root, check=True)

    def start(self, script, *words, **variables):
        (self.traces / "ran").write_text("")
        environment = {"PATH": os.environ["PATH"], "HOME": self.traces, "TRACES": self.traces, **variables}
        command = ["bash", self.root / "tests" / script, self.root / "tests/python", *words]
        return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True, process_group=0)

    def run(self, *words, status=0, **variables):
        """Return the suites that have run."""
        with self.start(*words, **variables) as process:
            self.output = process.communicate(timeout=120)[0]
        assert process.returncode == status, self.output
        return (self.traces / "ran").read_text().splitlines()


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_a_killed_release_run_goes_on_until_a_file_changes(checkout, tmp_path):
    steps = ("release", "system", "packages")
    (tmp_path / "hangs").write_text("tests/packages")
    with checkout.start(*steps) as process:
        eventually((tmp_path / "is_hanging").exists, within=120, what="the second step")
        os.killpg(process.pid, signal.SIGKILL)
    count = len((tmp_path / "ran").read_text().splitlines())
    (tmp_path / "hangs").unlink()

    assert checkout.run(*steps) == ["-m pytest -p no:cacheprovider tests/packages"]
    assert "system (taken from the record" in checkout.output
    (checkout.root / "new.py").touch()
    assert len(checkout.run(*steps)) == count > 10


def test_a_suite_that_has_failed_or_skipped_runs_again_and_ci_runs_all(checkout, tmp_path):
    (tmp_path / "fails").write_text("tests/cluster")
    (tmp_path / "skips").write_text("tests/traffic -n")
    count = len(checkout.run("system", status=1))
    (tmp_path / "fails").unlink()

    assert sorted(line.split()[6] for line in checkout.run("system")) == ["tests/cluster", "tests/traffic"]
    assert "tests/checks: taken from the record" in checkout.output
    assert len(checkout.run("system", KEEPALIVE_AFRESH="1")) == count
    assert " KEEPALIVE_AFRESH=1" in (TESTS.parent / ".ci/run").read_text()
