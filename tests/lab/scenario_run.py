"""Runs a scenario with one daemon and records its visible effects.

`python -m lab.scenario_run FOLDER [--daemon keepalived|keepalive-py] ID...` prints the records.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import ssl
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from lab import table
from lab.daemons import Daemon, Keepalived, KeepalivePy
from lab.peers import BfdPeer
from lab.scenario import Scenario, load
from lab.servers import Answer, DatagramServer, Server, self_signed

# Log lines about virtual servers, real servers and checks, on which log monitoring relies.
COMPARED_LINES = re.compile(
    r"(Adding|Removing|Enabling|Disabling) (service|sorry server|alive servers) "
    r"|(Gained|Lost) quorum |Starting with quorum "
    r"|Changing weight from "
    r"|(Activating|Deactivating|Suspending) healthchecker "
    r"|Netlink reflector reports IP "
    r"|Shutting down (\(inhibited\) )?service "
    r"|service \S+ no longer exist|Removing Virtual Server |VS \[.*\] (added into|in) group "
    r"|\w+ connection to \S+ (success|failed|timeout)"
    r"|\w+_CHECK on service |ICMP CHECK on service "
    r"|(SMTP|DNS)_CHECK |Remote SMTP server \S+ succeed|\(\[\S+\): tracked file |BFD check of "
    r"|(HTTP status code|MD5 digest|Regex match) success to |Remote Web server "
    r"|Misc check for \["
    r"|(Read|Timeout|Connection|HTTP status|MD5|Regex|SSL).* server \S+\.$"
)
COMPLETE = re.compile(r"(Startup|Reload) complete|.*reload refused", re.IGNORECASE)
NOTIFY = '#!/bin/sh\necho "$*" >> {directory}/notified\n'
CHECK = """#!/bin/sh
echo run >> {directory}/$1.runs
read status < {directory}/$1.status
[ "$status" != hangs ] || {{ trap '' TERM; while :; do sleep 60 & wait; done; }}
exit "$status"
"""
MAX_SETTLE_TIME = 15.0  # seconds
POLL_INTERVAL = 0.2  # seconds
MAX_PARALLEL = int(os.environ.get("MAX_PARALLEL", "14"))  # runs; more would only wait for the processor


@dataclass
class Record:
    """The effects of one step: the table after it, and the log lines and calls during it. The last record
    has the HTTP requests of the whole run."""

    actions: str
    any_order: bool
    table: list[str]
    notified: list[str] = field(default_factory=list)
    fifo: list[str] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    requests: list[str] = field(default_factory=list)
    exit: list[str] = field(default_factory=list)

    ASPECTS = ("table", "notified", "fifo", "log", "requests", "exit")

    def __str__(self) -> str:
        lines = [f"== {self.actions}"]
        for aspect in self.ASPECTS:
            lines += [f"   {aspect:8} {line}" for line in getattr(self, aspect)]
        return "\n".join(lines)


class ScenarioRun:
    """One scenario with one daemon, in a namespace of its own."""

    def __init__(
        self,
        scenario: Scenario,
        directory: Path,
        make: Callable[[Namespace, Path, tuple[str, ...]], Daemon],
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.scenario = scenario
        self.directory = directory
        self.namespace = Namespace(scenario.id)
        self.config = scenario.text(directory)
        self._fifo = self._make_fifo()
        self._write_scripts()
        self.daemon = make(self.namespace, directory, tuple(scenario.options))
        self.daemon.config.write_text(self.config)
        self.servers = {name: self._create_server(words, tls) for name, words in scenario.servers.items()}
        self._fifo_data = b""
        self._seen = dict.fromkeys(("log", "notified", "fifo"), 0)

    def _make_fifo(self) -> int:
        os.mkfifo(self.directory / "fifo", 0o600)
        return os.open(self.directory / "fifo", os.O_RDWR | os.O_NONBLOCK)

    def _write_scripts(self) -> None:
        for name, text in (("notify", NOTIFY), ("check", CHECK)):
            script = self.directory / name
            script.write_text(text.format(directory=self.directory))
            script.chmod(stat.S_IRWXU)
        for name, status in self.scenario.checks.items():
            self._set_check_status(name, str(status))

    def _set_check_status(self, name: str, status: str) -> None:
        new = self.directory / f"{name}.new"
        new.write_text(f"{status}\n")
        new.rename(self.directory / f"{name}.status")

    def _create_server(self, words: str, tls: ssl.SSLContext | None) -> Server:
        kind, endpoint = words.split()
        address, _, port = endpoint.rpartition(":")
        context = tls if kind == "tls" else None
        if kind == "bfd":
            return BfdPeer(self.namespace, address, int(port))
        server_class = DatagramServer if kind in ("udp", "dns") else Server
        return server_class(self.namespace, address.strip("[]"), int(port), kind=kind, tls=context)

    def run(self) -> list[Record]:
        records = [self._run_step(actions) for actions in self.scenario.steps]
        # Of the whole run, because the step of a probe depends on timing.
        records[-1].requests = self._requests()
        return records

    def _run_step(self, actions: list[str]) -> Record:
        for action in actions:
            if action != "any order":
                self._perform(action)
        self._settle()
        return self._record(actions)

    # Actions

    def _perform(self, action: str) -> None:
        word, _, rest = action.partition(" ")
        if word in self.servers:
            self._change_server(self.servers[word], *rest.split(" "))
        elif word in self.scenario.checks:
            self._set_check_status(word, rest.removeprefix("exits "))
        elif word in ("ip", "ipvsadm"):
            self.namespace.output(action.split())
        elif word == "edit":
            old, _, new = rest.partition(" -> ")
            assert old in self.config, f"{self.scenario.id}: nothing to edit: {old}"
            self.config = self.config.replace(old, new)
            self.daemon.config.write_text(self.config)
        elif word in ("write", "move", "rm"):
            self._change_file(word, *rest.split(" ", 1))
        elif action == "remove config":
            self.daemon.config.unlink()
        elif action in ("start", "reload"):
            self._call_and_wait(action)
        else:
            {"stop": self.daemon.stop, "kill": self.daemon.kill}[action]()

    def _change_file(self, verb: str, name: str, text: str = "") -> None:
        path = self.directory / name
        if verb == "rm":
            path.unlink()
            return
        target = path if verb == "write" else path.with_suffix(".new")
        target.write_text(f"{text}\n")
        target.rename(path)

    def _call_and_wait(self, action: str) -> None:
        """Start or reload, and wait until the daemon logs the result or ends."""
        before = len(self.daemon.lines())
        {"start": self.daemon.start, "reload": self.daemon.reload}[action]()

        def is_complete() -> bool:
            return self.daemon.exit_status() is not None or any(
                map(COMPLETE.match, self.daemon.lines()[before:])
            )

        eventually(is_complete, within=60, what=f"{self.scenario.id}: {action}", every=POLL_INTERVAL)

    def _change_server(self, server: Server, verb: str, *words: str) -> None:
        if verb == "answers":
            path, rest = (words[0], words[1:]) if words[0].startswith("/") else ("", words)
            body = " ".join(rest[1:]) or "ok"
            server.answers[path] = Answer(int(rest[0]), body.encode() + b"\n")
        elif verb == "raw":
            path, rest = (words[0], words[1:]) if words[0].startswith("/") else ("", words)
            raw = " ".join(rest).encode().decode("unicode_escape").encode("latin-1")
            server.answers[path] = Answer(raw=raw)
        else:
            server.be(verb, *map(float, words))

    # Settling

    def _state(self) -> tuple[object, ...]:
        sizes = [path.stat().st_size for path in (self.daemon.log, self.notified) if path.exists()]
        return (self.namespace.proc_net("ip_vs"), *sizes, self._read_fifo(), self.daemon.exit_status())

    def _probes(self) -> int:
        """Return the number of probes so far: connections from this namespace, script runs, received
        datagrams."""
        names, numbers = [
            row.split() for row in self.namespace.proc_net("snmp").splitlines() if row[:4] == "Tcp:"
        ]
        runs = sum(path.read_text().count("run") for path in self.directory.glob("*.runs"))
        datagrams = sum(s.hits for s in self.servers.values() if isinstance(s, DatagramServer))
        return int(numbers[names.index("ActiveOpens")]) + runs + datagrams

    def _settle(self) -> None:
        """Wait until nothing has changed for `quiet` seconds in which every target was probed `rounds`
        times, or for three times as long without probes."""
        began = changed = time.monotonic()
        state, probes = self._state(), self._probes()

        def is_settled() -> bool:
            nonlocal changed, state, probes
            now = time.monotonic()
            new_state = self._state()
            if new_state != state:
                changed, state, probes = now, new_state, self._probes()
            quiet = now - changed
            if self.daemon.exit_status() is not None or quiet > 3 * self.scenario.quiet:
                return quiet > 1.0
            if quiet > self.scenario.quiet:
                return self._probes() - probes >= self.scenario.rounds * self.scenario.targets
            return now - began > MAX_SETTLE_TIME

        eventually(
            is_settled, within=2 * MAX_SETTLE_TIME, what=f"{self.scenario.id} settles", every=POLL_INTERVAL
        )

    # Records

    @property
    def notified(self) -> Path:
        return self.directory / "notified"

    def _read_fifo(self) -> int:
        with contextlib.suppress(BlockingIOError):
            while data := os.read(self._fifo, 65536):
                self._fifo_data += data
        return len(self._fifo_data)

    def _new_lines(self, source: str, lines: list[str]) -> list[str]:
        start, self._seen[source] = self._seen[source], len(lines)
        return [line.replace(str(self.directory), "$DIR") for line in lines[start:]]

    def _record(self, actions: list[str]) -> Record:
        status = self.daemon.exit_status()
        notified = self.notified.read_text().splitlines() if self.notified.exists() else []
        self._read_fifo()
        return Record(
            actions=", ".join(actions),
            any_order="any order" in actions,
            table=table.lines(table.read(self.namespace, limits="threshold" in self.config)),
            # Scripts run in parallel, in no fixed order.
            notified=sorted(self._new_lines("notified", notified)),
            fifo=self._new_lines("fifo", self._fifo_data.decode().splitlines()),
            log=[line for line in self._new_lines("log", self.daemon.lines()) if COMPARED_LINES.match(line)],
            exit=[] if status is None else [str(status)],
        )

    def _requests(self) -> list[str]:
        """Return the distinct HTTP requests of each server."""
        requests = {
            f"{name}: {request!r}" for name, server in self.servers.items() for request in server.requests
        }
        return sorted(requests)

    def close(self) -> None:
        if self.daemon.exit_status() is None and self.daemon.child:
            self.daemon.kill()
        for server in self.servers.values():
            server.close()
        self.namespace.close()
        os.close(self._fifo)


@contextlib.contextmanager
def patient_threads() -> Iterator[None]:
    """Let threads wait for the interpreter's lock without waking every 5 ms.

    In a user-mode kernel such a wakeup costs so much that a dozen waiting threads use the whole processor.
    The one that has the lock then hardly runs, and all servers of the scenarios stand still for seconds."""
    usual = sys.getswitchinterval()
    sys.setswitchinterval(1.0)
    try:
        yield
    finally:
        sys.setswitchinterval(usual)


def run_scenario(
    scenario: Scenario,
    make: Callable[[Namespace, Path, tuple[str, ...]], Daemon],
    tls: ssl.SSLContext | None,
) -> list[Record]:
    """Run a scenario, with its files in /run of the test kernel."""
    with tempfile.TemporaryDirectory(prefix=f"{scenario.id}.", dir="/run") as directory:
        run = ScenarioRun(scenario, Path(directory), make, tls)
        try:
            return run.run()
        except AssertionError as failure:
            raise AssertionError(f"{failure}\n{run.daemon.tail()}") from failure
        finally:
            run.close()


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("folder", type=Path)
    arguments.add_argument("ids", nargs="*")
    arguments.add_argument("--daemon", choices=["keepalived", "keepalive-py"], default="keepalived")
    chosen = arguments.parse_args()
    kind = Keepalived if chosen.daemon == "keepalived" else KeepalivePy
    with tempfile.TemporaryDirectory(dir="/run") as directory:
        tls = self_signed(Path(directory))
    scenarios = [scenario for scenario in load(chosen.folder) if not chosen.ids or scenario.id in chosen.ids]

    def make(namespace: Namespace, path: Path, options: tuple[str, ...]) -> Daemon:
        return kind(namespace, path, options=options)

    with patient_threads(), ThreadPoolExecutor(MAX_PARALLEL) as pool:
        results = pool.map(lambda scenario: run_scenario(scenario, make, tls), scenarios)
        for scenario, records in zip(scenarios, results, strict=True):
            print(f"# {scenario.id}: {scenario.about}")
            print("\n".join(str(record) for record in records), flush=True)


if __name__ == "__main__":
    main()
