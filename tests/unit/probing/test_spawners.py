"""The processes that start scripts: what scripts see of them, and what happens when one fails."""

import asyncio
import os
import resource
import signal
import subprocess
import sys
import threading
import venv
from pathlib import Path

import pytest
from lab.needs import OTHER_USERS
from slow_scripts import slow_to_start
from until import until

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.operations import Exit
from keepalive_py.config.schema.value_types import Script
from keepalive_py.probing import Credentials, Engine, children
from keepalive_py.probing.children import ScriptHeldUp
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.system import disk, subprocesses
from keepalive_py.system.spawner import DISREGARDED, MAX_IDLE_THREADS, NAME

pytestmark = pytest.mark.slow

NOBODY = Credentials(65534, 65534, (65534, 4242))
SUCCESS = Exit(status=0)
# What a process has, apart from its pids and its use of memory.
SURROUNDINGS = """
grep -E '^(Umask|Uid|Gid|Groups|SigBlk|SigIgn|Cap|NoNewPrivs|Cpus_allowed:)' /proc/self/status
cat /proc/$$/limits; nice; pwd; ls /proc/$$/fd; tr '\\0' '\\n' </proc/$$/environ | sort
test "$(cut -d' ' -f5 /proc/$$/stat)" = $$ && echo leads its group
"""


@pytest.fixture
async def launcher():
    engine = Engine(registry=REGISTRY, on_error=pytest.fail)
    engine.attach(asyncio.get_running_loop())
    yield engine.launcher
    for child in list(engine.launcher.running):
        child.cancel()
    await engine.close()


def shell(text):
    return Script(("/bin/sh", "-c", text), "sh")


def start(launcher, script, timeout=30.0):
    outcome = asyncio.get_running_loop().create_future()
    launcher.launch(script, timeout, outcome.set_result)
    return asyncio.ensure_future(asyncio.wait_for(outcome, 30))


async def number_in(file):
    await until(lambda: file.exists() and file.read_text().endswith("\n"))
    return int(file.read_text())


async def spawner_pid(launcher, directory):
    assert await start(launcher, shell(f"echo $PPID > {directory}/parent")) == SUCCESS
    return await number_in(directory / "parent")


def address_space(pid):
    return int(Path(f"/proc/{pid}/statm").read_text().split()[0]) * resource.getpagesize()


def has_ended(pid):
    return children._has_ended(pid)


@pytest.fixture
def _no_ignored_signals():
    """As in the daemon. A shell lets its background jobs ignore SIGINT."""
    ignored = [number for number in DISREGARDED if signal.getsignal(number) is signal.SIG_IGN]
    for number in ignored:
        signal.signal(number, signal.SIG_DFL)
    yield
    for number in ignored:
        signal.signal(number, signal.SIG_IGN)


@pytest.mark.usefixtures("_no_ignored_signals")
@pytest.mark.parametrize("user", [None, pytest.param(NOBODY, marks=pytest.mark.needs(*OTHER_USERS))])
async def test_a_script_sees_what_a_child_of_the_daemon_would_see(user, tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("LC_", "LANG"))]:
        monkeypatch.delenv(name)  # Python then adds LC_CTYPE for itself
    script = Script(("/bin/sh", "-c", SURROUNDINGS), "sh", environment=(("SERVER", "web 1"),))
    account = {"user": user.uid, "group": user.gid, "extra_groups": user.groups} if user else {}
    with (tmp_path / "direct").open("w") as direct, (tmp_path / "spawned").open("w") as spawned:
        environment = subprocesses.script_environment() | dict(script.environment)
        subprocesses.start(script.argv, environment, output=direct.fileno(), **account).wait()
        engine = Engine(registry=REGISTRY, on_error=pytest.fail, resolve=lambda _: user)
        engine.attach(asyncio.get_running_loop())
        engine.launcher.spawners.output = spawned.fileno()
        assert await start(engine.launcher, script) == SUCCESS
        await engine.close()
    assert "leads its group" in (tmp_path / "direct").read_text()
    assert (tmp_path / "spawned").read_text() == (tmp_path / "direct").read_text()


async def test_new_settings_reach_new_scripts_and_leave_running_ones(launcher, tmp_path):
    first = await spawner_pid(launcher, tmp_path)
    running = start(launcher, shell(f"until test -e {tmp_path}/go; do sleep 0.02; done; exit 3"))
    umask = os.umask(0o135)
    try:
        launcher.spawners.follow("another umask")
        assert await start(launcher, shell('test "$(umask)" = 0135')) == SUCCESS
    finally:
        os.umask(umask)
    (tmp_path / "go").touch()
    assert await running == Exit(status=3)
    assert has_ended(first)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_spawner_that_a_script_ends_is_replaced_and_leaves_results_unknown(launcher, number):
    # Until the signal has taken effect, another thread of the spawner can still report the script's end.
    wait = "while grep -qs '^State:.[RSD]' /proc/$PPID/status; do sleep 0.01; done"
    outcome = await start(launcher, shell(f"kill -{number} $PPID; {wait}; exit 1"), timeout=0.5)
    assert isinstance(outcome, LocalProbeError)
    assert await start(launcher, shell("exit 2")) == Exit(status=2)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_an_idle_spawner_that_was_ended_costs_no_script(launcher, tmp_path, number):
    pid = await spawner_pid(launcher, tmp_path)
    os.kill(pid, number)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)  # noqa: ASYNC222
    assert await start(launcher, shell("true")) == SUCCESS


async def test_a_script_without_its_spawner_still_times_out(launcher, tmp_path):
    spawner = await spawner_pid(launcher, tmp_path)
    outcome = start(launcher, shell("exec sleep 60"), timeout=3)
    (child,) = launcher.running
    await until(lambda: child.pid)
    os.kill(spawner, signal.SIGKILL)
    assert isinstance(await outcome, LocalProbeError)
    assert has_ended(child.pid)


async def test_signals_that_are_meant_for_the_daemon_do_no_harm(launcher):
    text = "for name in HUP INT TERM USR1 USR2; do kill -$name $PPID; done; exit 4"
    assert await start(launcher, shell(text)) == Exit(status=4)


async def test_a_script_outlives_its_spawner(launcher, tmp_path):
    launcher.launch(shell(f"echo $$ > {tmp_path}/pid; exec sleep 60"), 60, lambda outcome: None)
    pid = await number_in(tmp_path / "pid")
    launcher.spawners.close()
    assert not has_ended(pid)


async def test_a_spawner_needs_no_file_of_this_package(launcher, tmp_path):
    command_line = Path(f"/proc/{await spawner_pid(launcher, tmp_path)}/cmdline").read_text()  # noqa: ASYNC240
    assert "spawner" not in command_line
    assert "-IS" in command_line


async def test_many_scripts_run_at_once(launcher, tmp_path):
    text = f"echo >> {tmp_path}/count; until test $(wc -l < {tmp_path}/count) = 30; do sleep 0.1; done"
    assert await asyncio.gather(*(start(launcher, shell(text)) for _ in range(30))) == [SUCCESS] * 30


async def test_a_burst_of_scripts_waits_for_room_in_the_socket(launcher):
    outcomes = [start(launcher, shell(f"exit {number} #{'x' * 50_000}")) for number in range(40)]
    assert await asyncio.gather(*outcomes) == [Exit(status=number) for number in range(40)]


async def test_a_script_that_is_cancelled_while_it_waits_for_room_never_runs(launcher, tmp_path):
    burst = [start(launcher, shell(f"true #{'x' * 50_000}")) for _ in range(40)]
    launcher.start(shell(f"touch {tmp_path}/ran #{'x' * 50_000}"), 30, pytest.fail).cancel()
    await asyncio.gather(*burst)
    await until(lambda: not launcher.running)
    assert not (tmp_path / "ran").exists()


async def test_running_scripts_keep_no_threads(launcher, tmp_path):
    tasks = f"/proc/{await spawner_pid(launcher, tmp_path)}/task"
    scripts = [launcher.start(shell("exec sleep 60"), 60, pytest.fail) for _ in range(20)]
    await until(lambda: all(script.pid for script in scripts))
    await until(lambda: len(os.listdir(tasks)) <= MAX_IDLE_THREADS + 2)


async def test_a_spawner_that_got_no_thread_for_its_first_script_runs_later_ones(launcher):
    spawner = launcher.spawners.of(None)
    await until(lambda: spawner._process is not None)
    pid = spawner._process.pid
    await until(lambda: Path(f"/proc/{pid}/comm").read_text().strip() == NAME)
    limits = resource.prlimit(pid, resource.RLIMIT_AS)
    # No stack fits. Unlike the limit of tasks, this one also applies to root.
    resource.prlimit(pid, resource.RLIMIT_AS, (address_space(pid) + 2**20, limits[1]))
    assert isinstance(await start(launcher, shell("true")), LocalProbeError)
    resource.prlimit(pid, resource.RLIMIT_AS, limits)
    assert await start(launcher, shell("true")) == SUCCESS


async def test_scripts_that_cannot_be_executed_hide_the_end_of_no_other(launcher):
    missing = Script(("/no/such/program",), "missing")
    outcomes = [
        start(launcher, script) for number in range(30) for script in (shell(f"exit {number}"), missing)
    ]
    assert (await asyncio.gather(*outcomes))[::2] == [Exit(status=number) for number in range(30)]


@pytest.fixture
def slow_script(tmp_path, monkeypatch):
    return slow_to_start(tmp_path, monkeypatch)


async def test_a_script_on_a_slow_disk_starts_late_and_delays_no_other(launcher, slow_script, tmp_path):
    late = start(launcher, slow_script, timeout=1.0)
    assert await start(launcher, shell("sleep 1.2")) == SUCCESS  # the timeout has not begun yet
    (tmp_path / "go").touch()
    assert await late == SUCCESS


async def test_a_script_on_a_stalled_disk_has_no_result_and_never_starts(launcher, slow_script, tmp_path):
    answers = threading.Event()
    disk.start(slow_script.argv[0], lambda: answers.wait(30))
    try:
        for _ in range(3):
            assert isinstance(await start(launcher, slow_script), ScriptHeldUp)
        assert len(launcher.running) == 1  # only the first has reached the spawner
        assert await start(launcher, shell("true")) == SUCCESS
    finally:
        answers.set()
    (tmp_path / "go").touch()
    await until(lambda: not launcher.running)
    assert not (tmp_path / "runs").exists()
    await disk.start(slow_script.argv[0], lambda: None).result_whenever()
    assert await start(launcher, slow_script) == SUCCESS


async def test_a_spawner_starts_after_the_virtual_environment_was_removed(launcher, monkeypatch):
    monkeypatch.setattr("sys.executable", "/removed/bin/python")
    assert await start(launcher, shell("true")) == SUCCESS


async def test_python_gets_the_path_of_its_libraries_and_scripts_do_not(tmp_path, monkeypatch):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\ntest "$LD_LIBRARY_PATH" = /opt/lib && exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(python))
    monkeypatch.setenv("LD_LIBRARY_PATH", "/opt/lib")
    engine = Engine(registry=REGISTRY, on_error=pytest.fail)
    engine.attach(asyncio.get_running_loop())
    outcome = await start(engine.launcher, shell('test -z "$LD_LIBRARY_PATH"'))
    await engine.close()
    assert outcome == SUCCESS


def test_the_fallback_python_is_outside_an_environment_with_copies(tmp_path):
    venv.create(tmp_path, symlinks=False)
    program = "from keepalive_py.system.subprocesses import REAL_PYTHON; print(REAL_PYTHON, end='')"
    command = [tmp_path / "bin/python", "-c", program]
    python = subprocess.check_output(command, env={"PYTHONPATH": subprocesses.PACKAGE_PARENT}, text=True)
    assert os.access(python, os.X_OK)
    assert not python.startswith(str(tmp_path))


async def test_a_spawner_that_cannot_start_is_named(launcher, monkeypatch):
    monkeypatch.setattr("sys.executable", "/no/such/python")
    monkeypatch.setattr("keepalive_py.probing.spawners.REAL_PYTHON", "/no/such/python")
    assert "/no/such/python: No such file" in str(await start(launcher, shell("true")))
