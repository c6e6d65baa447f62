"""Hosts for the simulation of a cluster: the real `Membership`, with disk, daemon and clock in memory."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import random
import secrets
import time
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, TypeVar, cast
from unittest import mock

from keepalive_py.cluster import follower, switch
from keepalive_py.cluster.membership import Membership, NodeParts
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.health.override import Key, Override, Overrides
from keepalive_py.net import Endpoint
from keepalive_py.node.drains import Drain
from keepalive_py.pools.expiries import Health
from keepalive_py.sources.registered import PoolTexts
from keepalive_py.system import file_changes, log, switch_interval
from keepalive_py.system.saved_pools import read_registered
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json
from keepalive_py.testing.etcd import URLS, EtcdModel, Link, ModelGateway
from lab.cluster_daemon import ModelDaemon, without_disk

T = TypeVar("T")

EPOCH = 1_800_000_000.0
FIRST_TEXT = b"good 0"


class VirtualLoop(asyncio.BaseEventLoop):
    """Its time jumps to the next timer. A thread does its work at once, and ends a moment later."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self._selector = self

    def time(self) -> float:
        return self.now

    def select(self, timeout: float) -> None:
        self.now += timeout or 1e-5  # a loop that never waits must reach the end, too

    def _process_events(self, events: None) -> None:
        pass

    def _write_to_self(self) -> None:
        pass

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        return asyncio.sleep(0.01, func(*args))


class MemoryState(StateDirectory):
    def __init__(self) -> None:
        super().__init__("/state")
        self.files: dict[str, bytes] = {}

    def load(self, file: Format, parse: Callable[[Json], T]) -> T | None:
        return file.decode(self.files[file.name], parse) if file.name in self.files else None

    def save(self, file: Format, value: Any) -> bool:
        return self.write(file.name, file.encode(value).encode())

    def write(self, name: str, content: bytes) -> bool:
        self.files[name] = content
        return True

    def read(self, name: str) -> bytes | None:
        return self.files.get(name)

    def names(self, directory: str = "") -> list[str]:
        return sorted(name.partition("/")[2] for name in self.files if name.startswith(f"{directory}/"))

    def remove(self, name: str) -> None:
        self.files.pop(name, None)


class World:
    """What the hosts share. `files` are their shared files by path, `dead` the addresses of dead servers."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.etcd = EtcdModel()
        self.files: dict[str, bytes] = {}
        self.dead: set[str] = set()
        self.violations: list[str] = []
        self.trace: list[str] = []
        self.loop = VirtualLoop()
        self.on_override: Callable[[Host, str, Override | None], None] = lambda *_: None
        self.on_pool: Callable[[Host], None] = lambda _: None
        self.on_running: Callable[[Host], None] = lambda _: None
        self.on_refused: Callable[[Host, dict[str, bytes]], None] = lambda *_: None
        self.on_read: Callable[[Host, dict[str, bytes]], None] = lambda *_: None
        self.on_complete: Callable[[Host], None] = lambda _: None
        self.on_passed: Callable[[Host], None] = lambda _: None
        self.fails_trials = False
        self.counts = Counter[str]()  # of what the history has exercised

    def _unix_time(self) -> float:
        return EPOCH + self.loop.now

    def note(self, text: str, **_: object) -> None:
        self.trace.append(f"{self.loop.now:7.2f} {text}")

    def check(self, is_right: object, text: str) -> None:
        if not is_right:
            self.note(f"VIOLATION {text}")
            self.violations.append(text)

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        random.seed(self.chance.random())
        with self._patched(), asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            self.loop.set_exception_handler(lambda _, context: self.check(False, f"error: {context}"))
            runner.run(main)

    @contextlib.contextmanager
    def _patched(self) -> Iterator[None]:
        logger = SimpleNamespace(error=self.note)
        words = random.Random(0)  # of holds
        with (
            without_disk(),
            mock.patch.object(time, "time", self._unix_time),
            mock.patch.object(secrets, "token_hex", lambda size: words.randbytes(size).hex()),
            mock.patch.object(follower, "gc_frozen_after", contextlib.nullcontext),
            mock.patch.object(switch_interval, "SLICE_TIME", math.inf),
            mock.patch.multiple(
                file_changes,
                content_of=self.files.__getitem__,
                replace_content=lambda path, content, **_: self.files.__setitem__(path, content),
            ),
            mock.patch.multiple(
                log, info=self.note, warning=self.note, frequent_event=self.note, logger=logger,
                hold_failure=lambda where, error, *_: self.check(False, f"error in {where}: {error!r}"),
                internal_error=lambda where, error: self.check(False, f"error in {where}: {error!r}"),
            ),
        ):  # fmt: skip
            yield


class Host:
    """A node with the shared file, and one for each of `teams`. `lab.cluster_daemon` explains their texts.
    It is the table of overrides and the pools of its `Membership`, too."""

    def __init__(self, name: str, world: World, teams: Collection[str] = ()) -> None:
        self.name = name
        self.path = f"/{name}/shared.conf"
        self.paths = [self.path, *(f"/{name}/{team}.conf" for team in teams)]
        self.link = Link(world.chance)
        self.state = MemoryState()
        self.overrides = Overrides()
        self.drain: Drain | None = None
        world.files.update(dict.fromkeys(self.paths, FIRST_TEXT))
        self.untried: set[bytes] = set()  # texts that it has taken because the cluster had accepted them
        self.pool: set[str] = set()
        self.membership: Membership | None = None
        self.tasks: list[asyncio.Task[None]] = []
        self._world = world

    @property
    def running(self) -> bytes:
        """The text of the shared file that runs."""
        return self.daemon.texts[self.path]

    def start(self) -> None:
        block = Cluster(
            name="web", node=self.name, endpoints=URLS, config_files=(self.path,), settle_time=0.5
        )
        self.daemon = ModelDaemon(self, self._world)
        this, files = cast(Any, self), switch.FileSwitch(self.daemon.requests)
        parts = NodeParts(
            this, this, files, self.state, this, print_nothing, self._health, lambda: self.drain
        )
        self.membership = Membership(block, parts, ModelGateway(block, self._world.etcd, self.link))
        self._world.on_running(self)
        self._use_pool(read_registered(self.state)["shop"])
        self.tasks = [asyncio.create_task(self._start(self.membership))]

    async def _start(self, membership: Membership) -> None:
        life_cycle = self.daemon.life_cycle
        await life_cycle.recall()
        await membership.start(2.0)
        membership.on_configured()
        await life_cycle.on_started()
        self.tasks.append(asyncio.create_task(life_cycle.run()))

    @property
    def is_ready(self) -> bool:
        return self.membership is not None and self.tasks[0].done()

    def crash(self) -> None:
        if self.membership is not None:
            for task in (*self.tasks, *self.membership._tasks):
                task.cancel()
            self.membership = None

    def fails_with(self, text: bytes) -> bool:
        return text.startswith((b"bad", b"invalid", b"damaged", f"only {self.name}".encode()))

    # ------------------------------------------------------------ the daemon

    async def describe(self) -> Json:
        return {"version": "simulated"}

    def shared(self) -> list[Override]:
        return list(self.overrides)

    def share(self, wanted: Mapping[Key, Sequence[Override]], by: str) -> None:
        for key, overrides in wanted.items():
            if set(overrides) != set(self.overrides.all_of(key)):
                self.overrides.set(key, overrides)
                self._world.on_override(self, key[1], self.overrides.by_key.get(key))

    async def offer_pools(self, pools: PoolTexts) -> dict[str, str]:
        self._use_pool(json.loads(pools.values.get("shop", "[]")))
        return {}

    def _use_pool(self, servers: Iterable[Json]) -> None:
        self.pool = {server["address"] for server in servers}
        self._world.on_pool(self)

    def _health(self, servers: Collection[Endpoint]) -> dict[Endpoint, Health]:
        dead = self._world.dead
        return {each: Health.FAILING if str(each.address) in dead else Health.PASSING for each in servers}


def print_nothing(_: object) -> None:
    pass
