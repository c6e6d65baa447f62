"""The pair of the test kit has the same states, at the same times, as two daemons in namespaces.

The real pair plays a scenario. Then the simulated pair gets the same files and the same actions at the same
times. Compared are each change of state with its priority and time, the calls of the notify script, and the
addresses after each step.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import pytest
from lab import stalls
from lab.daemons import PreloadedKeepalivePy
from lab.preload import Preload
from lab.vrrp_pair import Pair
from lab.vrrp_scenarios import SCENARIOS, Scenario, instance, start_both

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.waiting import eventually
from keepalive_py.testing import run_pair

pytestmark = [
    pytest.mark.release,  # compares times to half a second
    pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root"),
]

TOLERANCE = 0.5  # s, half an advert interval: real processes start, wake and run scripts late
# An action just before an advert or a run of a script has its effect one interval earlier than just after it.
SHIFTS = (0.0, -0.1, 0.1, -0.25, 0.25)  # s
POLL_INTERVAL = 0.01  # s
NICE = -15
AUTOGROUP = Path("/proc/self/autogroup")
PROCESS = "vrrp_track_process web {\n process DIRECTORY/web 600\n}\n"


def split(pair, steps):
    start_both(pair, steps)
    pair.act("a", "split")
    pair.wait("MASTER", "MASTER")
    steps("split")
    pair.act("a", "heal")
    pair.wait("MASTER", "BACKUP")
    steps("healed")


def drain(pair, steps):
    start_both(pair, steps)
    pair.a.daemon.status()  # a node that only runs VRRP loads its API at the first request
    pair.act("a", "drain")
    pair.wait("FAULT", "MASTER")
    steps("a drained")
    pair.act("a", "undrain")
    pair.wait("MASTER", "BACKUP")
    steps("a undrained")


def end_process(pair, steps):
    for name in "ab":
        pair.run_process(name)
    start_both(pair, steps)
    pair.act("a", "fail_process")
    pair.wait("FAULT", "MASTER")
    steps("process of a ended")
    pair.act("a", "recover_process")
    pair.wait("MASTER", "BACKUP")
    steps("process of a started")


ALL = {
    **SCENARIOS,
    "split": Scenario(instance(), split),
    "drain": Scenario(instance(), drain),
    "process": Scenario(
        lambda priority: PROCESS + instance("track_process {\n web\n}")(priority), end_process
    ),
}
# Their takeovers keep a processor busy, and hold the kernel's lock of addresses, which all namespaces share.
LARGE = ("100 instances", "255 instances", "100 addresses", "1000 addresses")


class Action(NamedTuple):
    at: float
    node: str
    name: str
    text: str = ""  # the file, for a start or reload


class Observed(NamedTuple):
    """Of one node. `changes`: the times of each line of the FIFO; `addresses`: after each step."""

    changes: list[tuple[str, float]]
    calls: list[str]
    addresses: list[set[str]]


def is_state(line):
    """Adverts that cross on the wire are a matter of microseconds."""
    return "MASTER_RX_LOWER_PRI" not in line


class RecordedPair(Pair):
    """The real pair, which notes what is done to it, and when each line reaches a FIFO."""

    def __init__(self, directory, preload):
        super().__init__(directory, *[lambda space, home: PreloadedKeepalivePy(space, home, preload)] * 2)
        self.nodes = {"a": self.a, "b": self.b}
        self.actions = []
        self.observed = {name: Observed([], [], []) for name in self.nodes}
        self.processes = {}
        self._starting = {}
        self._lock = threading.Lock()
        self._is_closed = False
        for node in self.nodes.values():
            self._instrument(node)
        self._watcher = threading.Thread(target=self._watch)
        self._watcher.start()

    def _instrument(self, node):
        def noted(name, function):
            def call(*arguments):
                if name == "start":  # the kit starts in no time, so the first state counts as the start
                    self._starting[node.name] = node.daemon.config.read_text()
                else:
                    self.note(node.name, " ".join((name, *arguments)), node.daemon.config.read_text())
                return function(*arguments)

            return call

        def kill(finish=node.kill):
            processes = [node.daemon.pid, *children(node.daemon.pid)]  # the search can take a second
            self._wait_between_ticks()
            self.note(node.name, "kill")
            for process in reversed(processes):
                with suppress(ProcessLookupError):
                    os.kill(process, signal.SIGSTOP)
            finish()

        def count_reloads():
            return len(re.findall("Reload complete|Reload refused", node.daemon.log.read_text()))

        def reload(send=node.daemon.reload):
            """The kit reloads in no time, so the end of the reload counts."""
            count = count_reloads()
            send()
            eventually(lambda: count_reloads() > count, within=60, what="the reload", every=POLL_INTERVAL)
            self.note(node.name, "reload", node.daemon.config.read_text())

        def locked(read=node.fifo_lines):
            with self._lock:
                return read()

        for owner, names in ((node.daemon, ("start", "stop")), (node, ("set_cable",))):
            for name in names:
                setattr(owner, name, noted(name, getattr(owner, name)))
        node.kill, node.daemon.reload, node.fifo_lines = kill, reload, locked

    def note(self, node, name, text=""):
        self.actions.append(Action(time.monotonic(), node, name, text))

    def _watch(self):
        is_good = dict.fromkeys(self.nodes)
        while not self._is_closed:
            for name, node in self.nodes.items():
                changes = self.observed[name].changes
                for line in list(filter(is_state, node.fifo_lines()))[len(changes) :]:
                    if name in self._starting:
                        self.note(name, "start", self._starting.pop(name))
                    changes.append((line, time.monotonic()))
                before, is_good[name] = is_good[name], (node.directory / "good").exists()
                if before != is_good[name] and any(each.name == "start" for each in self.actions):
                    self.note(name, "recover_script" if is_good[name] else "fail_script")
            time.sleep(POLL_INTERVAL)

    def run_process(self, name):
        program = self.nodes[name].directory / "web"
        self.processes[name] = subprocess.Popen([program, "600"], executable=shutil.which("sleep"))

    def act(self, name, action):
        self.note(name, action)
        if action in ("split", "heal"):
            self.switch.ip(f"link set port{name} {'nomaster' if action == 'split' else 'master switch'}")
        elif action == "fail_process":
            self.processes[name].kill()
        elif action == "recover_process":
            self.processes[name].wait()
            self.run_process(name)
        else:
            getattr(self.nodes[name].daemon, action)()

    def end_step(self, title):
        for name, node in self.nodes.items():
            record = node.record()
            self.observed[name].calls.extend(record.calls)
            is_killed = node.daemon.child is not None and (node.daemon.exit_status() or 0) < 0
            addresses = set() if is_killed else set(record.addresses)  # the kit cuts the power
            self.observed[name].addresses.append(
                {each for each in addresses if f"{node.address}/" not in each}
            )
        self.note("a", "step")
        self._wait_between_ticks()

    def _wait_between_ticks(self):
        """Have the next action come as far as possible from an advert, and from a look at a tracked
        object."""
        text = self.a.daemon.config.read_text()
        interval = float(next(iter(re.findall(r"advert_int (\S+)", text)), 1))
        changes = [change for observed in self.observed.values() for change in observed.changes]
        ticks = [(max((at for line, at in changes if " MASTER " in line), default=0.0), interval)]
        if "vrrp_script" in text:
            ticks.append((self.actions[0].at, 1.0))
        if "vrrp_track_process" in text:  # see `pacing.last_tick_within`
            ticks.append((0.0, 0.5))
        now = time.monotonic()

        def distance(wait):
            return min(abs((now + wait - at + period / 2) % period - period / 2) for at, period in ticks)

        time.sleep(max((step / 50 for step in range(50)), key=distance))

    def finish(self):
        self._is_closed = True
        self._watcher.join()
        result = list(self.actions), self.observed
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.close()
        return result


def play_real(directory, scenario, preload):
    directory.mkdir()
    pair = RecordedPair(directory, preload)
    try:
        pair.a.configure(scenario.configuration(150))
        pair.b.configure(scenario.configuration(100))
        scenario.play(pair, pair.end_step)
    finally:
        result = pair.finish()
    return result


async def play_simulated(actions, shift):
    files = {name: next(each.text for each in actions if each[1:3] == (name, "start")) for name in "ab"}
    files = {name: text.replace("/fifo", "/simulated-fifo") for name, text in files.items()}
    observed = {name: Observed([], [], []) for name in files}
    async with run_pair(files, start=False, strict=False) as pair:
        # Periodic jobs run at whole or half seconds, so both clocks need the same fraction. It is shifted
        # too, because the real start was a moment before it was noted.
        origin = math.floor(actions[0].at) - 1 - shift

        def note_changes():
            for name, node in pair.nodes.items():
                lines = [line for lines in node.fifo_lines.values() for line in lines if is_state(line)]
                changes = observed[name].changes
                changes += [(line, origin + pair.clock.elapsed) for line in lines[len(changes) :]]

        for action in actions:
            at = action.at - origin + (0.0 if action.name in ("start", "step") else shift)
            await pair.clock.advance_until(note_changes, max(at - pair.clock.elapsed, 0.0))
            await act(pair, action, observed)
            await pair.clock.advance_until(note_changes, 0.0)
        for name, node in pair.nodes.items():
            observed[name].calls.extend(" ".join(shlex.split(command)[1:]) for command in node.commands)
    return observed


async def act(pair, action, observed):
    node = pair[action.node]
    if action.name == "step":
        for name, each in pair.nodes.items():
            machine = each.network.machine
            entries = (entry for entry in machine.addresses.values() if not entry.address.is_link_local)
            observed[name].addresses.append(
                {f"{e.address}/{e.length} {machine.links[e.ifindex].name}" for e in entries if e.proto}
            )
    elif action.name == "reload":
        await node.reload(action.text.replace("/fifo", "/simulated-fifo"))
    elif action.name in ("split", "heal"):
        getattr(pair, action.name)()
    elif action.name.startswith("set_cable"):
        (node.recover_link if action.name.endswith("up") else node.fail_link)("eth0")
    elif action.name.endswith(("_script", "_process")):
        getattr(node, action.name)("good" if action.name.endswith("_script") else "web")
    else:
        await getattr(node, action.name)()


def by_subject(changes):
    """Instances whose timers end in the same moment have no order among each other."""
    return sorted(changes, key=lambda change: change[0].split()[:2])


@pytest.fixture(scope="module")
def real_runs(request, tmp_path_factory):
    """Run the small real pairs in parallel, because they mostly wait for timers. Returns a function for each
    result, which runs a large pair alone."""
    names = [item.callspec.params["name"] for item in request.session.items if item.module is request.module]
    with ExitStack() as stack:
        # The threads that note the times, and the daemons, inherit it: other suites must not make them late.
        stack.callback(os.setpriority, os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, 0))
        os.setpriority(os.PRIO_PROCESS, 0, NICE)
        with suppress(OSError):  # between sessions only this one counts (sched(7))
            before = AUTOGROUP.read_text().rpartition(" ")[2]
            AUTOGROUP.write_text(str(NICE))
            stack.callback(AUTOGROUP.write_text, before)
        preload = Preload()
        stack.callback(preload.close)
        pool = stack.enter_context(ThreadPoolExecutor(int(os.environ.get("MAX_PARALLEL", "7"))))

        def start(name):
            return stalls.submit(
                pool, play_real, tmp_path_factory.mktemp("pair") / "nodes", ALL[name], preload
            )

        runs = {name: start(name) for name in names if name not in LARGE}
        for run in runs.values():  # a simulation would keep the threads that note the times waiting
            run.exception()
        yield lambda name: stalls.results(runs.pop(name, None) or start(name))[0]


@pytest.mark.parametrize("name", ALL)
def test_the_simulated_pair_does_what_the_real_one_does(real_runs, name):
    actions, real = real_runs(name)
    runs = [asyncio.run(play_simulated(actions, shift)) for shift in SHIFTS]
    for node, observed in real.items():
        simulated, changes = runs[0][node], by_subject(observed.changes)
        lines = [line for line, _ in changes]
        assert lines, "nothing was observed"
        assert [line for line, _ in by_subject(simulated.changes)] == lines
        assert sorted(simulated.calls) == sorted(observed.calls)
        assert simulated.addresses == observed.addresses
        alike = [by_subject(run[node].changes) for run in runs]
        alike = [each for each in alike if [line for line, _ in each] == lines]
        for position, (line, at) in enumerate(changes):
            first, *others = (abs(each[position][1] - at) for each in alike)
            print(f"{name}, {node}: {line} at {at - actions[0].at:.3f} s differs by {first:.3f} s")
            assert min([first, *others]) < TOLERANCE, f"{node}: {line} at {at - actions[0].at:.3f} s"
