"""Seeded rollouts of many teams' files, while daemons are killed and nodes lose etcd."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from keepalive_py.client.blocking import Client
from keepalive_py.lab.waiting import equal, eventually
from lab.rollouts.changes import NODES, SERVERS, Service, SharedFile
from lab.rollouts.site import NO_DAMPING, PATIENCE, Site

CUT = "table ip cut { chain out { type filter hook output priority 0; tcp dport 2379 drop; }; }\n"
FAULTS = ("crash", "crash while writing", "no etcd")
SETTLE_TIME = 1.0  # s


def address_of(team: int) -> str:
    return f"192.0.2.{100 + team}"


def text_of(team: int, weight: int, *, is_harmful: bool = False) -> str:
    """The harmful file has a port on which no server listens."""
    check = f"TCP_CHECK {{\nconnect_port {81 if is_harmful else 80}\nconnect_timeout 10\nretry 0\n}}"
    servers = "".join(f"real_server {each} 80 {{\nweight {weight}\n{check}\n}}\n" for each in SERVERS[:2])
    settings = f"name team{team}\nprotocol TCP\nlvs_sched wrr\nlvs_method FNAT\nladdr_group_name local\n"
    return f"virtual_server {address_of(team)} 80 {{\n{settings}delay_loop 2\n{servers}}}\n"


class TeamSite(Site):
    """`weights` says which teams' files all nodes should have. Clients keep coming to the teams in `visited`.
    `counts` says what the history has exercised."""

    def __init__(self, directory: Path, seed: int, teams: int, max_cut: float) -> None:
        super().__init__(directory, announcer_lines=NO_DAMPING, settle_time=SETTLE_TIME)
        self.weights = dict.fromkeys(range(teams), 1)
        self.visited: list[int] = []
        self.counts = Counter[str]()
        self._chance = random.Random(seed)
        self._new_teams = itertools.count(teams)
        self._removes = itertools.cycle((True, False))
        self._turns = itertools.count()
        self._max_cut = max_cut

    def _shared_lines(self, home: Path) -> str:
        return f"{super()._shared_lines(home)}config_file {home}/teams/*.conf\n"

    def _next_visits(self) -> Sequence[str]:
        teams = self.visited
        self.counts["requests"] += 3 * bool(teams)
        return [address_of(teams[next(self._turns) % len(teams)]) for _ in range(3) if teams]

    def _teams_of(self, number: int) -> Path:
        return self.daemons[number].directory / "teams"

    def _files(self, number: int) -> dict[str, str]:
        return {path.name: path.read_text() for path in self._teams_of(number).glob("[!.]*")}

    def _wanted_files(self) -> dict[str, str]:
        return {f"{team}.conf": text_of(team, weight) for team, weight in self.weights.items()}

    def _services(self) -> SharedFile:
        return SharedFile(tuple(Service(address_of(team)) for team in self.weights))

    def write(self, number: int, file: SharedFile) -> None:
        local = "".join(f"@node{node} 10.200.{node}.1-10.200.{node}.4\n" for node in NODES)
        main = (
            f"{self.text_of(SharedFile(()))}local_address_group local {{\n{local}}}\ninclude teams/*.conf\n"
        )
        self.daemons[number].config.write_text(main)
        self._edit(number)

    def _edit(self, number: int) -> None:
        directory, present, wanted = self._teams_of(number), self._files(number), self._wanted_files()
        directory.mkdir(exist_ok=True)
        for name in present.keys() - wanted.keys():
            (directory / name).unlink()
        for name, text in wanted.items() - present.items():
            (directory / name).write_text(text)

    def begin(self) -> None:
        self.start(self._services())
        self.visited = list(self.weights)

    # ------------------------------------------------------------ rounds

    def roll_out_harmless(self, fault: str) -> None:
        """Change files, and in turns remove or add some: a trial takes both at once for a mistyped address.

        The operator repeats a `put` that has not published them.
        """
        chance = self._chance
        teams = chance.sample(sorted(self.weights), max(3, len(self.weights) // 3))
        count = chance.randint(1, len(teams) // 3)
        removed, added = (teams[:count], 0) if next(self._removes) else ([], count)
        self.visited = [team for team in self.weights if team not in removed]
        self.weights = {
            team: weight + (team in teams) for team, weight in self.weights.items() if team not in removed
        }
        self.weights |= {next(self._new_teams): 1 for _ in range(added)}
        first, before = chance.choice(NODES), self._newest()["number"]
        # The node that publishes has the files already, so only the others write them.
        victim = chance.choice([each for each in NODES if each != first or fault != "crash while writing"])
        self._edit(first)
        with self._fault(fault, victim):
            self.ctl(first, "cluster", "config", "put", "--yes", "--no-wait")
        if self._wait_settled()["number"] == before:
            self.counts["repeated"] += 1
            self.ctl(first, "cluster", "config", "put", "--yes").check_returncode()
        newest = self._wait_settled()
        assert newest["is_complete"], newest
        self._check_all_nodes()

    def roll_out_harmful(self, fault: str) -> None:
        """One team breaks its checks, beside another team's harmless edit."""
        chance = self._chance
        harmed, other = chance.sample(sorted(self.weights), 2)
        first, victim = chance.choice(NODES), chance.choice(NODES)
        self.visited = [team for team in self.weights if team != harmed]
        (self._teams_of(first) / f"{harmed}.conf").write_text(text_of(harmed, 1, is_harmful=True))
        (self._teams_of(first) / f"{other}.conf").write_text(text_of(other, 99))
        trials = self.count_trials()
        self.ctl(first, "cluster", "config", "put", "--no-wait").check_returncode()
        # A start runs an edit that the daemon has not seen yet, so the fault comes once the trial has begun.
        state = self.daemons[first].directory / "state/cluster_version.json"
        number = self._wait_published(trials, first)
        eventually(lambda: f'"number": {number},' in state.read_text(), within=PATIENCE, what="the trial")
        with self._fault(fault, victim):
            pass
        newest = self._wait_settled()
        assert newest["failure"].startswith(f"node{first}: "), newest
        assert [each for each, count in self.count_trials().items() if count > trials[each]] == [first]
        self.ctl(chance.choice(NODES), "cluster", "config", "undo").check_returncode()
        self._wait_settled()
        self._check_all_nodes()

    def _wait_published(self, trials: dict[int, int], first: int) -> int:
        eventually(lambda: self.count_trials()[first] > trials[first], within=PATIENCE, what="the version")
        return int(self.daemons[first].log.read_text().rpartition("applying version ")[2].split()[0])

    def _newest(self) -> dict:
        return self.cluster_status()["newest_version"]

    def _wait_settled(self) -> dict:
        """Return the newest version once all nodes agree on it, and have nothing left to do."""
        statuses: list[dict] = []

        def is_settled() -> bool:
            statuses[:] = [Client(str(self.daemons[each].control)).get("/v1/cluster") for each in NODES]
            newest = statuses[0]["newest_version"]
            if any(
                each["error"] or each["newest_version"] != newest or len(each["nodes"]) < 3
                for each in statuses
            ):
                return False
            wanted = newest["good"] if newest["failure"] else newest["number"]
            progress = {
                (node["version_running"], node["version_on_trial"]) for node in statuses[0]["nodes"].values()
            }
            return progress == {(wanted, None)} and bool(newest["failure"] or newest["is_complete"])

        eventually(is_settled, within=3 * PATIENCE, every=0.3, what=lambda: json.dumps(statuses[0], indent=1))
        return statuses[0]["newest_version"]

    def _check_all_nodes(self) -> None:
        assert [self._files(each) for each in NODES] == [self._wanted_files()] * len(NODES)
        wanted = {f"team{team}": weight for team, weight in self.weights.items()}
        for daemon in self.daemons.values():
            rows = Client(str(daemon.control)).get("/v1/servers")["servers"]
            assert {row["service_name"]: row["configured_weight"] for row in rows} == wanted
        equal(
            lambda: [node["version_differs"] for node in self.cluster_status()["nodes"].values()],
            [False] * len(NODES),
            within=PATIENCE,
            what="the comparison with the version",
        )
        self.wait_served(self._services())
        self.visited = list(self.weights)
        assert self.failed_addresses == []

    # ------------------------------------------------------------ faults

    @contextlib.contextmanager
    def _fault(self, fault: str, victim: int):
        """Bring a fault about at a random moment from now on, and end when it is over."""
        delay, duration = self._chance.uniform(0, 5 * SETTLE_TIME), self._chance.uniform(1, self._max_cut)
        with ThreadPoolExecutor(1) as pool:
            if fault == "no etcd":
                job = pool.submit(self._cut, victim, delay, duration)
            else:
                job = pool.submit(self._crash, victim, delay if fault == "crash" else None)
            yield
            job.result()
        self.counts[fault] += 1

    def _cut(self, victim: int, delay: float, duration: float) -> None:
        time.sleep(delay)
        self._nodes[victim].output(["nft", "-f", "-"], stdin=CUT)
        time.sleep(duration)
        self._nodes[victim].output(["nft", "delete", "table", "ip", "cut"])

    def _crash(self, victim: int, delay: float | None) -> None:
        """Kill the daemon after the delay, or with None as soon as it has changed a file."""
        daemon, directory = self.daemons[victim], self._teams_of(victim)
        if delay is None:
            before = directory.stat().st_mtime_ns
            eventually(
                lambda: directory.stat().st_mtime_ns != before, within=PATIENCE, every=0.0005, what="a write"
            )
        else:
            time.sleep(delay)
        daemon.kill()
        self.counts["left half written"] += (daemon.directory / "state/file_change/journal.json").exists()
        daemon.start_and_wait()
