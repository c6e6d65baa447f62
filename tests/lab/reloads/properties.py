"""Runs walks side by side, and compares what they have read with fresh starts."""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import re
import sys
import tempfile
import time
import traceback
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from keepalive_py.cli.start_check import MODULES
from lab.reloads import network
from lab.reloads.configurations import Configuration
from lab.reloads.host import Reading, Walk, take
from lab.reloads.host_state import Facts, same
from lab.reloads.watcher import Sighting

# Facts that a busy machine can change.
TIMED = re.compile(
    r"`(after the stop: )?(probe|request|retry|returns|departures|withdrawals|priorities|log lines|burst"
    r"|starts slowly|yields|leaves|gratuitous|answers to|preempts|losses|note|mail|webhook"
    r"|(advert|bfd) [^`]* pace)\b|look the same"
)
# What stays after its keyword: files of a state directory, the pid file of the checks as in keepalived, and
# the rules for connections that began with a SYN cookie, but not the choice of new ones.
LEFT = re.compile(r"file (/var/lib|/run/bgp|/run/checkers)|^nft \w+ \w+_syn_proxy (?!set|element)")
LIVE = re.compile(r"nf_conntrack_(tcp_be_liberal|timestamp)")  # replicated connections need them
# They look up every packet while the kernel has a connection of ours from before an allow list denied us.
CUT_OFF = re.compile(r"^nft inet keepalive_py_access\w* (chain|rules) before_(nat|proxy|ipvs)$")
MIXED = 3  # trials whose hosts take turns, so that those of an expensive one do not run together
START_GAP = 0.3  # s between the starts of two hosts, which need the most CPU time


@dataclass
class Trial:
    """Each route lists indexes of `configurations`. Its first is a fresh start, and each index is the first
    of a route. `stays` and `moves` are as in `Case`."""

    name: str
    configurations: list[Configuration]
    routes: list[tuple[int, ...]]
    way: str = "reload"
    stays: str = ""
    moves: str = ""
    reads: bool = True
    options: tuple[str, ...] = ()  # of the daemon
    readings: dict[int, list[Reading] | str] = field(default_factory=dict)  # by route; or its error

    def walk(self, route: int) -> Walk:
        configurations = tuple(self.configurations[index] for index in self.routes[route])
        return Walk(configurations, self.way, self.reads, self.options)

    def steps(self) -> Iterator[tuple[int | None, int, Reading]]:
        """Yield the configuration before each step, None for a start, that after it, and the reading."""
        for number, readings in sorted(self.readings.items()):
            if not isinstance(readings, str):
                route = self.routes[number]
                yield from zip((None, *route), route, readings, strict=False)

    def fresh(self) -> dict[int, Reading]:
        starts = [(after, reading) for before, after, reading in self.steps() if before is None]
        return dict(sorted(starts, key=lambda start: start[1].after_stop is not None))

    def failures(self) -> Iterator[str]:
        return (f"a host failed: {error}" for error in self.readings.values() if isinstance(error, str))

    def violations(self) -> Iterator[str]:
        yield from self.failures()
        fresh = self.fresh()
        for before, after, reading in self.steps():
            step = f"start with {after}" if before is None else f"{self.way} from {before} to {after}"
            found = [line for line in reading.log.splitlines() if re.search("internal error|Traceback", line)]
            if reading.refusal or not reading.facts["settles"]:
                found.append(reading.refusal or "the host does not settle")
            elif before in fresh and after in fresh:
                found += self._differences(reading.facts, fresh[after].facts)
                if reading.after_stop and fresh[after].after_stop:
                    found += self._differences(reading.after_stop, fresh[after].after_stop)
                seen = (each for each in reading.sightings if not re.search(self.moves or "^$", each.key))
                found += interruptions(seen, fresh[before].facts, fresh[after].facts)
            yield from (f"{step}: {text}" for text in dict.fromkeys(found))

    def _differences(self, facts: Facts, fresh: Facts) -> Iterator[str]:
        has_clients = self.configurations[0].traffic
        can_be_denied = any("waddr_group_name" in each.text for each in self.configurations)
        for key in different(facts, fresh):
            if can_be_denied and CUT_OFF.search(key):
                continue
            is_in_use = has_clients and key.startswith("address 10.200.")  # by sessions
            is_left = (key not in fresh and (is_in_use or LEFT.search(key))) or (
                LIVE.search(key) and facts[key] == "1"
            )
            if not is_left and not (self.stays and re.search(self.stays, key)):
                yield f"`{key}` is {_shown(facts.get(key))}, after a fresh start {_shown(fresh.get(key))}"


def different(one: Facts, other: Facts) -> list[str]:
    return sorted(key for key in one.keys() | other.keys() if not same(one.get(key), other.get(key)))


def interruptions(sightings: Iterable[Sighting], before: Facts, after: Facts) -> Iterator[str]:
    for _, key, value, given in sightings:
        is_shared = all(each in before and same(before[each], after.get(each)) for each in given or (key,))
        if is_shared and before.get(key) == after.get(key) != value:
            yield f"`{key}` was {_shown(value)} meanwhile, but is {_shown(before.get(key))} with both"


def _shown(value: object) -> str:
    return "missing" if value is None else "there" if value == "" else repr(value)[:400]


def evaluate(trials: list[Trial], hosts: int) -> Iterator[tuple[Trial, list[str]]]:
    """Yield each trial with its violations."""
    waiting: deque[tuple[Trial, int]] = deque()
    for first in range(0, len(trials), MIXED):
        routes = [
            (trial, route) for trial in trials[first : first + MIXED] for route in range(len(trial.routes))
        ]
        waiting += sorted(routes, key=lambda each: each[1])
    for trial in _run(waiting, hosts):
        yield trial, list(trial.violations())


def _run(waiting: deque[tuple[Trial, int]], hosts: int) -> Iterator[Trial]:
    """Yield each trial when it has its readings. The caller must have no threads."""
    for module in ("keepalive_py.cli.daemon", *MODULES):
        importlib.import_module(module)
    gc.freeze()
    running: dict[int, tuple[Trial, int, object]] = {}
    with tempfile.TemporaryDirectory() as certificates:
        network.make_certificates(Path(certificates))
        while waiting or running:
            if waiting and len(running) < hosts:
                trial, route = waiting.popleft()
                result = tempfile.TemporaryFile()  # noqa: SIM115
                running[_fork(trial.walk(route), Path(certificates), result)] = trial, route, result
                time.sleep(START_GAP)
                continue
            trial, route, result = running.pop(os.wait()[0])
            with result:
                result.seek(0)
                trial.readings[route] = pickle.loads(result.read() or pickle.dumps("it was killed"))
            if len(trial.readings) == len(trial.routes):
                yield trial


def _fork(walk: Walk, certificates: Path, result) -> int:
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    try:
        network.become_host(certificates)
        pickle.dump(take(walk), result)
    except BaseException:
        pickle.dump(traceback.format_exc(), result)
    finally:
        result.flush()
        os._exit(0)
