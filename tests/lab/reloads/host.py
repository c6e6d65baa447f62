"""Leads one daemon through a list of configurations, on a host of its own, and reads the host after each."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

from keepalive_py.system import upgrade
from lab.preload import run_daemon
from lab.reloads.configurations import Configuration
from lab.reloads.host_state import Facts, file_facts, kernel_facts, process_facts
from lab.reloads.network import CONFIG, LAB, LOG, NOTES, inside, run
from lab.reloads.servers import Servers
from lab.reloads.stimuli import Stimuli, until
from lab.reloads.watcher import Sighting, Watcher
from lab.reloads.wire import Wire, regular_facts

WINDOW = 3.0  # s in which the wire is read
LEAD = 0.5  # s before it, for what was under way
LIMIT = 180.0  # s for a step
NICE = -5  # the times on the wire should not depend on the other tests
PROGRAMS = Path(sys.executable).parent
OPTIONS = ("-n", "-l", "-G", "-f", str(CONFIG), "--state-directory", "/run/state", "--config-history", "20")
ENDS = r"Startup complete|Reload complete|Reload refused.*|Upgrade refused.*"
OPERATORS_FILE = LAB / "tracked/operator"
BIRD = """
router id 172.16.2.{own};
protocol device {{ }}
protocol direct {{ ipv4; interface "kavip", "kadrain", "hold1", "hold2"; }}
protocol kernel {{ ipv4 {{ export where source = RTS_BGP; }}; }}
protocol bgp peer {{
    local as 6500{own}; neighbor 172.16.2.{other} as 6500{other}; connect delay time 1; connect retry time 1;
    ipv4 {{ import all; export where source = RTS_DEVICE && net.len = 32; }};
}}
"""
BUS = """<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen><policy context="default">
<allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"""


@dataclass(frozen=True)
class Walk:
    """The daemon starts with the first configuration, and gets each further one by `way`: reload, rollback,
    rollout or upgrade. Without `reads`, only refusals count."""

    configurations: tuple[Configuration, ...]
    way: str = "reload"
    reads: bool = True
    options: tuple[str, ...] = ()


@dataclass
class Reading:
    """The host after one step. `sightings` are those on the way to it. The last step has `after_stop`."""

    facts: Facts = field(default_factory=dict)
    sightings: list[Sighting] = field(default_factory=list)
    after_stop: Facts | None = None
    refusal: str = ""
    log: str = ""


def take(walk: Walk) -> list[Reading]:
    """Call it in a new host, before there are threads."""
    os.setsid()  # the scheduler may share the processors among sessions first
    os.setpriority(os.PRIO_PROCESS, 0, NICE)
    (gate, opener), log = os.pipe(), os.open(LOG, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    if not (pid := os.fork()):
        os.close(opener)
        os.read(gate, 1)
        argv = [str(PROGRAMS / "keepalive-py"), *OPTIONS, *walk.options]
        sys.orig_argv = [sys.executable, *argv]  # what an upgrade executes
        run_daemon(argv, os.open("/run/netns/node", os.O_RDONLY), log, os.open(os.devnull, os.O_WRONLY))

    async def lead() -> list[Reading]:
        return await Host(walk, pid).lead(opener)

    try:
        return asyncio.run(lead())
    except Exception as error:
        error.add_note(LOG.read_text()[-3000:])
        raise


class Host:
    def __init__(self, walk: Walk, pid: int) -> None:
        self.walk, self.pid, self.steps = walk, pid, 0
        self.wire, self.servers, self.watcher = Wire(), Servers(), Watcher()
        self._children: list[subprocess.Popen[bytes]] = []
        self._generations: dict[str, int] = {}
        self._waits = {"1": 0, str(pid): 0}  # ns, by pid
        self._log_start = 0

    async def lead(self, opener: int) -> list[Reading]:
        first, *others = self.walk.configurations
        await self.servers.start()
        await self._start_programs({name for each in self.walk.configurations for name in each.programs})
        began = self._begin(first)
        os.close(opener)
        await self._wait_for_end()
        if OPERATORS_FILE.exists():
            OPERATORS_FILE.write_text("4\n")
        readings = [await self._read(first, began)]
        if self.walk.way == "rollback":
            await self._run_each_once(first, others)
        elif self.walk.way == "rollout":
            await self._control("cluster config put")
        for configuration in others:
            readings.append(await self._step(configuration, readings[-1].facts))
        readings[-1].after_stop = await self._stop()
        return readings

    async def _start_programs(self, names: set[str]) -> None:
        def start(side: str, command: str) -> None:
            with inside(side), open(LAB / "programs.log", "a") as log:
                self._children.append(subprocess.Popen(command.split(), stdout=log, stderr=log))

        def succeeds(command: str, words: str) -> bool:
            return words in subprocess.run(command.split(), capture_output=True, text=True).stdout

        ready = []
        start("node", f"{LAB}/bin/waiting 1000")
        start("node", f"{LAB}/bin/waiting 2000")
        if "vrf" in names:
            run("ip link add red up address 02:00:00:02:00:00 type vrf table 9")
            run("ip link set eth6 master red")
        if "bird" in names:
            for side, own in (("node", 1), ("front", 2)):
                (LAB / f"{side}.bird").write_text(BIRD.format(own=own, other=3 - own))
                start(side, f"bird -f -c {LAB}/{side}.bird -s {LAB}/{side}.ctl")
            ready.append((f"birdc -s {LAB}/front.ctl show protocols", "Established"))
        if "dbus" in names:
            (LAB / "bus.conf").write_text(BUS)
            start("node", f"dbus-daemon --nofork --config-file {LAB}/bus.conf")
            ready.append(("ls /run/dbus", "socket"))
        if "etcd" in names:
            urls = "http://127.0.0.1:2379,http://127.0.0.2:2379"
            start(
                "node",
                f"etcd --data-dir {LAB}/etcd --listen-client-urls {urls} --advertise-client-urls {urls}"
                " --heartbeat-interval 50 --election-timeout 250",
            )
            ready.append(("etcdctl member list", "started"))
        for check in ready:
            assert await until(lambda check=check: succeeds(*check), LIMIT), check

    # ------------------------------------------------------------ steps

    def _begin(self, configuration: Configuration | None) -> float:
        self._log_start = LOG.stat().st_size
        if configuration is not None:
            CONFIG.write_text(configuration.text)
        return time.time()

    def _log(self) -> str:
        return LOG.read_bytes()[self._log_start :].decode()

    def _has_ended(self) -> bool:
        return "State:\tZ" in Path(f"/proc/{self.pid}/status").read_text()

    async def _wait_for_end(self) -> str:
        """Wait for the end of a start or reload, and return the refusal."""
        await until(lambda: re.search(ENDS, self._log()) or self._has_ended(), LIMIT)
        end = re.search(ENDS, self._log())
        assert end, "the daemon has not finished its step"
        return end[0] if "refused" in end[0] else ""

    async def _control(self, words: str) -> str:
        return await asyncio.to_thread(run, f"{PROGRAMS}/keepalive-ctl {words}")

    async def _run_each_once(self, first: Configuration, others: list[Configuration]) -> None:
        """Give each configuration a generation, and return to the first."""
        for configuration in (*others, first):
            self._begin(configuration)
            os.kill(self.pid, signal.SIGHUP)
            assert not await self._wait_for_end()
            history = json.loads(await self._control("config history --json"))
            self._generations[configuration.text] = max(each["number"] for each in history)
        await self.wait_quiet(max(first.patience, WINDOW))

    async def _step(self, configuration: Configuration, before: Facts) -> Reading:
        self.steps += 1
        is_busy, way, notes = asyncio.Event(), self.walk.way, NOTES.stat().st_size
        is_unchanged = way != "rollback" and configuration.text == CONFIG.read_text()
        is_busy.set()
        async with self.watcher.clients(before, is_busy):
            began = self._begin(None if way == "rollback" else configuration)
            if way == "rollback":
                await self._control(f"config rollback {self._generations[configuration.text]}")
            elif way == "rollout":
                await self._control("cluster config put")
            elif way == "reload" and configuration.needs_confirmation:
                with contextlib.suppress(RuntimeError):  # its refusal shows what the confirmation accepts
                    await self._control("reload --preview")
                await self._control("reload --confirm")
            else:
                os.kill(self.pid, upgrade.SIGNAL if way == "upgrade" else signal.SIGHUP)
            if refusal := await self._wait_for_end():
                return Reading(before, refusal=refusal, log=self._log())
            asyncio.get_running_loop().call_later(LEAD, is_busy.clear)
            reading = await self._read_at_rest(configuration, began)
        reading.sightings = self.watcher.since(began) + self._on_the_wire(began)
        for line in NOTES.read_text()[notes:].splitlines():
            if is_unchanged or " boundary " in line:
                reading.sightings.append(Sighting(began, "scripts", line))
        return await self._stimulus(configuration, reading)

    def _on_the_wire(self, began: float) -> list[Sighting]:
        fields = {"advert": "priority", "bfd": "state"}
        seen = {
            (f"{each.subject} {name}", str(each.fields[name])): each.at
            for each in reversed(self.wire.since(began))
            if (name := fields.get(each.subject.split()[0]))
        }
        identity = {"advert": ("link",), "bfd": ("source", "port")}
        return [
            Sighting(at, f"{subject} link", "given up")
            if key.endswith("priority") and value == "0"
            else Sighting(
                at, key, [value], (key, *(f"{subject} {each}" for each in identity[key.split()[0]]))
            )
            for (key, value), at in seen.items()
            for subject in [key.rpartition(" ")[0]]
        ]

    async def _stop(self) -> Facts:
        stimuli = Stimuli(self)
        self._begin(None)
        os.kill(self.pid, signal.SIGTERM)
        assert await until(self._has_ended, LIMIT), "the daemon does not stop"
        if not self.walk.reads:
            return {}
        await asyncio.sleep(0.3)
        facts = await asyncio.to_thread(kernel_facts) | file_facts(stimuli.began) | stimuli.messages()
        return {f"after the stop: {key}": value for key, value in facts.items()}

    # ------------------------------------------------------------ readings

    def _waits_for_cpu(self) -> dict[str, int]:
        """Return for how long this process, the daemon and its children have waited for a processor."""
        with contextlib.suppress(OSError):
            children = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
            workers = (pid for pid in children if "python" in os.readlink(f"/proc/{pid}/exe"))
            self._waits = dict.fromkeys(workers, 0) | self._waits
        for pid in self._waits:
            with contextlib.suppress(OSError):
                self._waits[pid] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1])
        return dict(self._waits)

    async def wait_quiet(self, seconds: float) -> bool:
        """Wait for so long without a change of the kernel or of adverts, and without a script or a mail.
        Time without a processor counts less."""
        start, since, before = time.time(), 0.0, {}
        while time.time() < start + LIMIT / 4 + seconds:
            self.wire.read()
            changes = self.watcher.changed_at, self.wire.changed_at, self.servers.notified_at
            if since < max(start, *changes, NOTES.stat().st_mtime):
                since, before = time.time(), self._waits_for_cpu()
            if (quiet := time.time() - since) >= seconds:
                waited = max(wait - before.get(pid, 0) for pid, wait in self._waits_for_cpu().items()) / 1e9
                if quiet - waited * 2 / 3 >= seconds:
                    return True
            await asyncio.sleep(0.1)
        return False

    async def _read(self, configuration: Configuration, began: float) -> Reading:
        return await self._stimulus(configuration, await self._read_at_rest(configuration, began))

    async def _read_at_rest(self, configuration: Configuration, began: float) -> Reading:
        if not self.walk.reads:
            return Reading()
        facts: Facts = {"scripts": "at rest"}
        facts["settles"] = await self.wait_quiet(max(WINDOW + LEAD, configuration.patience))
        start = time.time() - WINDOW
        facts |= regular_facts(self.wire.since(start), (r for r in self.servers.requests if r.at >= start))
        facts |= await asyncio.to_thread(lambda: kernel_facts() | process_facts(self.pid) | file_facts(began))
        for path, subtrees in self.servers.subtrees.values():
            facts |= {"snmp socket": path, "snmp subtrees": sorted(subtrees)}
        if configuration.traffic:
            start = time.time()
            facts |= await self.watcher.answers(facts)
            facts["options of clients"] = {
                each.fields["options"] for each in self.wire.since(start, "client")
            }
        return Reading(facts)

    async def _stimulus(self, configuration: Configuration, reading: Reading) -> Reading:
        if configuration.stimuli and self.walk.reads:
            reading.facts |= await Stimuli(self).run(configuration.stimuli, configuration.patience)
        reading.log = self._log()
        return reading
