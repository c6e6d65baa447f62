"""Two nodes on one switch, each with keepalived or keepalive-py, and what can be seen of each."""

from __future__ import annotations

import itertools
import json
import os
import signal
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.daemons import Daemon
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually

__all__ = ["Node", "Pair", "Record", "StartDaemon"]

StartDaemon = Callable[[Namespace, Path], Daemon]

# Both daemons write to the FIFO without blocking, and run `notify` with the state as argument.
GLOBALS = """\
global_defs {{
 router_id {name}
 script_user root
 enable_script_security
 vrrp_notify_fifo {directory}/fifo
}}
"""
NOTIFY = '#!/bin/sh\necho "$*" >> {directory}/calls\n'
STATE_TIMEOUT = 60.0  # s
SETTLE_TIME = 0.3  # s
ADDRESS = "10.0.0.100"  # of most scenarios
UNUSED_PORT = 9
ANSWER_TIMEOUT = 0.5  # s


class Record(NamedTuple):
    """What a node did in one step, and what it has after it."""

    fifo: tuple[str, ...]
    calls: tuple[str, ...]  # sorted: keepalived starts all scripts of a transition at the same time
    addresses: tuple[str, ...]
    routes: tuple[str, ...]  # and rules
    reachable: bool  # the first virtual address, from this node


class Node:
    """A host with the interface eth0, and a daemon that can be started several times."""

    def __init__(
        self, name: str, number: int, switch: Namespace, directory: Path, start: StartDaemon
    ) -> None:
        self.name = name
        self.directory = directory
        self.address, self.peer = f"10.0.0.{number}", f"10.0.0.{3 - number}"
        self.space = Namespace(name)
        self.switch = switch
        directory.mkdir()
        # Keepalived 2.4 is in state FAULT until the host has found no duplicate of its link-local address.
        self.space.output(["sysctl", "-w", "net.ipv6.conf.default.accept_dad=0"])
        link(self.space, "eth0", switch, f"port{name}")
        switch.ip(f"link set port{name} master switch")
        self.space.ip(f"addr add {self.address}/24 dev eth0")
        self.daemon = start(self.space, directory)
        script = directory / "notify"
        script.write_text(NOTIFY.format(directory=directory))
        script.chmod(0o755)
        os.mkfifo(directory / "fifo")
        self._fifo = os.open(directory / "fifo", os.O_RDWR | os.O_NONBLOCK)
        self.ignored_events: set[str] = set()  # of the FIFO
        self._text = ""
        self._seen = 0
        self._calls = 0

    def configure(self, text: str) -> None:
        text = text.replace("NOTIFY", "DIRECTORY/notify").replace("DIRECTORY", str(self.directory))
        globals_ = GLOBALS.format(name=self.name, directory=self.directory)
        self.daemon.config.write_text(
            globals_ + text.replace("SELF", self.address).replace("PEER", self.peer)
        )

    def fifo_lines(self) -> list[str]:
        with suppress(BlockingIOError):
            while data := os.read(self._fifo, 65536):
                self._text += data.decode()
        return [line for line in self._text.splitlines() if self.ignored_events.isdisjoint(line.split())]

    def states(self) -> dict[str, str]:
        """Return the last state of each instance."""
        lines = (line.split() for line in self.fifo_lines() if line.startswith("INSTANCE"))
        return {words[1].strip('"'): words[2] for words in lines if words[2].isalpha()}

    def call_lines(self) -> list[str]:
        path = self.directory / "calls"
        return path.read_text().splitlines() if path.exists() else []

    def addresses(self) -> Iterator[str]:
        for interface in json.loads(self.space.output(["ip", "-j", "address"])):
            for entry in interface.get("addr_info", ()):
                if interface["ifname"] != "lo" and entry.get("scope") != "link":
                    yield f"{entry['local']}/{entry['prefixlen']} {interface['ifname']}"

    def wait_for_address(self, address: str) -> None:
        """Wait until the node has the address (`IP/LENGTH INTERFACE`)."""
        eventually(
            lambda: address in self.addresses(), within=STATE_TIMEOUT, what=f"{address} on {self.name}"
        )

    def record(self) -> Record:
        """Return what has happened since the last record, when nothing changes any more."""
        record, before = self._look(), None
        while record != before:
            time.sleep(SETTLE_TIME)
            record, before = self._look(), record
        self._seen += len(record.fifo)
        self._calls += len(record.calls)
        return record

    def _look(self) -> Record:
        return Record(
            tuple(_sort_instances(self.fifo_lines()[self._seen :])),
            tuple(sorted(self.call_lines()[self._calls :])),
            tuple(sorted(self.addresses())),
            tuple(self._routes()),
            self.space.call(can_reach, ADDRESS),
        )

    def _routes(self) -> Iterator[str]:
        for command in (("route", "show", "table", "all", "proto", "18"), ("rule", "show", "priority", "5")):
            yield from self.space.output(["ip", *command]).splitlines()

    def kill(self) -> None:
        """Kill all processes of the daemon, as a crash of the host does."""
        processes = [self.daemon.pid]
        for process in processes:
            processes += children(process)
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in reversed(processes):  # an orphan would get SIGCONT, and clean up
                with suppress(ProcessLookupError):
                    os.kill(process, number)
        self.daemon.wait()

    def set_cable(self, state: str) -> None:
        self.switch.ip(f"link set port{self.name} {state}")

    def close(self) -> None:
        if self.daemon.child is not None and self.daemon.exit_status() is None:
            self.kill()
        os.close(self._fifo)
        self.space.close()


def can_reach(address: str) -> bool:
    """Tell whether a host answers: with an error, because it has no service on this port."""
    try:
        socket.create_connection((address, UNUSED_PORT), ANSWER_TIMEOUT)
    except ConnectionRefusedError:
        return True
    except OSError:
        pass
    return False


def _sort_instances(lines: Iterable[str]) -> Iterator[str]:
    """Sort neighbouring lines about the same state: timers of several instances end at the same time."""
    for _, run in itertools.groupby(lines, lambda line: (line.split()[0], line.split()[2])):
        yield from sorted(run)


class Pair:
    """The nodes `a` and `b`."""

    def __init__(self, directory: Path, a: StartDaemon, b: StartDaemon) -> None:
        self.switch = Namespace("switch")
        self.switch.ip("link add switch type bridge mcast_snooping 0", "link set switch up")
        self.a = Node("a", 1, self.switch, directory / "a", a)
        self.b = Node("b", 2, self.switch, directory / "b", b)
        self.directory = directory

    def wait(self, a: str, b: str) -> None:
        """Wait until all instances of each node have the state ("": not checked)."""

        def holds() -> bool:
            return all(
                not expected or (bool(states := node.states()) and set(states.values()) == {expected})
                for node, expected in ((self.a, a), (self.b, b))
            )

        eventually(holds, within=STATE_TIMEOUT, what=lambda: f"a {a}, b {b}; {self.describe()}")

    def describe(self) -> str:
        nodes = (
            (node.name, dict(Counter(node.states().values())), node.daemon.tail())
            for node in (self.a, self.b)
        )
        return "\n".join(f"{name}: {states}\n{tail}" for name, states, tail in nodes)

    def close(self) -> None:
        self.a.close()
        self.b.close()
        self.switch.close()
