"""Two or more daemons on one simulated network, in virtual time."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from keepalive_py.config.blocks.cluster import cluster_of
from keepalive_py.daemon.options import Options
from keepalive_py.health.verdict import Reason
from keepalive_py.net import parse_address
from keepalive_py.testing import options as kit_options
from keepalive_py.testing.backends import BackendChoice
from keepalive_py.testing.checkout import ConfigSource, Values
from keepalive_py.testing.clock import VirtualClock, running_clock
from keepalive_py.testing.daemon import Daemon, create_daemon
from keepalive_py.testing.described import DescribedServer, create_backends
from keepalive_py.testing.etcd import EtcdModel
from keepalive_py.testing.events import Mark, RecordedEvent, format_events
from keepalive_py.testing.host import InProcessEnvironment
from keepalive_py.testing.interfaces import find_segments, provide_interfaces, provide_unicast_addresses
from keepalive_py.testing.loops import require_loop
from keepalive_py.testing.options import with_defaults
from keepalive_py.testing.programs import Programs
from keepalive_py.testing.records import History, Records
from keepalive_py.testing.sandbox import Sandbox
from keepalive_py.testing.spellings import address_name, advice, unknown
from keepalive_py.testing.switch import Switch
from keepalive_py.testing.verdicts import Verdicts

__all__ = ["Pair", "run_pair", "sources_by_node"]


class Pair:
    """The nodes by name: `pair["lb1"]` is a `Daemon`. Created by `run_pair`, or by the fixture
    `mock_pair`.

    The kit creates the interfaces that the files name. It connects the nodes' interfaces that have the same
    name, and pairs the remaining ones in the order of their first use. A node gets its address from
    `unicast_src_ip` or from the `unicast_peer` lines of the other nodes. Otherwise nodes that you name later
    get higher addresses, which decides between equal priorities. An advert takes 0.5 ms, and a script takes
    no time.
    """

    def __init__(
        self, nodes: Mapping[str, Daemon], clock: VirtualClock, switch: Switch, history: History
    ) -> None:
        self.nodes = nodes
        self.clock = clock
        self._switch = switch
        self._history = history

    def __getitem__(self, name: str) -> Daemon:
        """Raises LookupError."""
        if name not in self.nodes:
            raise unknown("node", name, self.nodes, "nodes")
        return self.nodes[name]

    def __iter__(self) -> Iterator[Daemon]:
        return iter(self.nodes.values())

    @property
    def history(self) -> list[RecordedEvent]:
        """The events of all nodes, and the actions of the test, in their order."""
        return self._history.events

    def mark(self) -> Mark:
        """Return this moment, for `since` on any node."""
        return Mark()

    async def advance(self, seconds: float) -> None:
        """Let virtual time pass for all nodes."""
        await self.clock.advance(seconds)

    def split(self, *sides: str | Collection[str]) -> None:
        """Partition the network, so that adverts pass only within each side.

        A side is the name of a node, or several names. The nodes that are not named form one more side.
        Without arguments each node is alone. Links stay up, and checks go on.
        """
        groups = [[side] if isinstance(side, str) else list(side) for side in (sides or self.nodes)]
        self._require_nodes(name for group in groups for name in group)
        self._switch.split(groups)
        self._history.add("test", f"the network is split: {' | '.join(map(', '.join, groups))}")

    def heal(self) -> None:
        """End a split."""
        self._switch.split(())
        self._history.add("test", "the network heals")

    def fail(self, server: str, reason: Reason | str = Reason.REFUSED, **which: str) -> None:
        """Let the checks of a real server fail on all nodes. `service=` and `check=` select among them."""
        for node in self:
            node.fail(server, reason, **which)

    def recover(self, server: str, **which: str) -> None:
        """Let the checks of a real server pass on all nodes."""
        self.fail(server, "passed", **which)

    async def holders(self, address: str) -> list[str]:
        """Return the nodes that have a virtual address by VRRP, or announce it by BGP."""
        await self.clock.settle()
        return self._holders(address)

    async def expect_holder(
        self, address: str, *nodes: str, within: float = 0.0, not_before: float = 0.0, lasting: float = 0.0
    ) -> float:
        """Advance the time until exactly these nodes have the address, and return the seconds that it took.

        Raises AssertionError if that takes more than `within` or less than `not_before` seconds. With
        `lasting`, the time then advances by that many more seconds, in which the holders must not change.
        """
        __tracebackhide__ = True
        self._require_nodes(nodes)
        expected = f"{address} on {_listed(nodes)}"
        began = self.clock.now

        def is_held() -> bool:
            return set(self._holders(address)) == set(nodes)

        is_met = await self.clock.advance_until(is_held, within)
        seconds = round(self.clock.now - began, 6)
        if not is_met:
            limit = f" within {within:g} s" if within else ""
            self._fail(f"expected {expected}{limit}, but it is on {_listed(self._holders(address))}")
        if seconds < not_before:
            self._fail(f"expected {expected} not before {not_before:g} s, but it took {seconds:.3f} s")
        if lasting and await self.clock.advance_until(lambda: not is_held(), lasting):
            change = (
                f"after {self.clock.now - began - seconds:.3f} s it is on {_listed(self._holders(address))}"
            )
            self._fail(f"expected {expected} for {lasting:g} s, but {change}")
        return seconds

    def _holders(self, text: str) -> list[str]:
        address = parse_address(address_name(text))
        is_configured = any(node.has_virtual_address(address) for node in self)
        # An address that a reload has removed is known from its events, so a test can still ask about it.
        if not is_configured and not any(event.address == str(address) for event in self.history):
            known = {name for node in self for name in node.environment.names.addresses}
            raise LookupError(f"{text} is no virtual address of VRRP or BGP on any node{advice(text, known)}")
        return [name for name, node in self.nodes.items() if node.holds(address)]

    def _require_nodes(self, names: Iterable[str]) -> None:
        for name in names:
            self.__getitem__(name)  # raises LookupError for an unknown name

    def _fail(self, text: str) -> None:
        __tracebackhide__ = True
        raise AssertionError(f"{text}\n{format_events(self.history)}")


def _listed(names: Collection[str]) -> str:
    return " and ".join(names) or "no node"


@contextlib.asynccontextmanager
async def run_pair(
    config: ConfigSource | Mapping[str, ConfigSource],
    *names: str,
    clock: VirtualClock | None = None,
    directory: Path | None = None,
    options: Options | None = None,
    packaged: bool = True,
    strict: bool = True,
    start: bool = True,
    backends: BackendChoice | Mapping[str, BackendChoice] | None = None,
    run_scripts: bool = False,
    mock_scripts: bool | None = None,
    reach: Iterable[str | os.PathLike[str]] = (),
    servers: Iterable[DescribedServer] | None = None,
    values: Values | None = None,
) -> AsyncIterator[Pair]:
    """Run several nodes until the end of the block.

    Pass either one configuration and the names of the nodes, or a mapping from each name to its
    configuration. The name of a node is what its `@id` lines are compared with.

    - `start`: if False, the test starts the nodes itself.
    - `backends`, `servers`: with either, the checks use sockets. Otherwise the test sets their results.
    - `clock`: the default is the loop's virtual clock, or a new one.

    The other arguments are those of `run_daemon`.
    """
    sources = sources_by_node(config, names)
    async with contextlib.AsyncExitStack() as stack:
        directory = directory or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keepalive-")))
        clock = clock or running_clock() or stack.enter_context(contextlib.closing(VirtualClock()))
        require_loop(clock.loop)
        test_backends = create_backends(backends, servers)
        if test_backends is not None:
            stack.push_async_callback(lambda: clock.run(test_backends.aclose()))
        history = History()
        switch = Switch()
        etcd = EtcdModel()
        sandbox = Sandbox(reach)  # each node gets a copy, so that it can be powered off alone
        nodes: dict[str, Daemon] = {}
        for number, (name, source) in enumerate(sources.items(), 1):
            (directory / name).mkdir(exist_ok=True)
            environment = InProcessEnvironment(
                directory / name, clock=clock, verdicts=Verdicts() if test_backends is None else None,
                backends=test_backends, programs=Programs.from_arguments(run_scripts, mock_scripts),
                sandbox=sandbox.live_copy(), records=Records(history, name), switch=switch, number=number,
                etcd=etcd,
            )  # fmt: skip
            command_line = with_defaults(
                _options_of(name, options), directory / name, stack, packaged=packaged
            )
            nodes[name] = create_daemon(
                source, environment, command_line, template=None, values=values, strict=strict
            )
            stack.push_async_callback(nodes[name].close)
        _require_distinct_names(nodes)
        _connect(nodes, switch)
        if test_backends is not None:
            # Raises LookupError if the test has given a backend for a server that no node checks.
            test_backends.check_names([node.runtime.running.written for node in nodes.values()])
        if start:
            for node in nodes.values():
                await node.start()
        yield Pair(nodes, clock, switch, history)


def sources_by_node(
    config: ConfigSource | Mapping[str, ConfigSource], names: Collection[str]
) -> dict[str, ConfigSource]:
    sources = dict(config) if isinstance(config, Mapping) else dict.fromkeys(names, config)
    has_empty_name = not all(sources)
    mixes_both_forms = isinstance(config, Mapping) and names
    if len(sources) < 2 or has_empty_name or mixes_both_forms:
        raise ValueError("give a configuration and two or more names, or a configuration by name")
    return sources


def _options_of(name: str, options: Options | None) -> Options:
    """Give a node its own variant of a state directory or control socket that the test has named."""
    options = replace(options or kit_options.Options(), config_id=name)
    if options.state_directory:
        options = replace(options, state_directory=f"{options.state_directory}/{name}")
    if options.control and options.control != "none":
        options = replace(options, control=f"{options.control}.{name}")
    return options


def _require_distinct_names(nodes: Mapping[str, Daemon]) -> None:
    """Two nodes with one name in etcd overwrite each other's keys without end, so time would never pass."""
    owners: dict[tuple[str, str], str] = {}
    for name, node in nodes.items():
        block = cluster_of(node.environment.programs.config.extensions)
        if block is not None and (other := owners.setdefault((block.name, block.node), name)) != name:
            raise ValueError(
                f"{other} and {name} both have `node {block.node}`: remove that line, or give each its own"
            )


def _connect(nodes: Mapping[str, Daemon], switch: Switch) -> None:
    """Connect the nodes' links on the switch, and give them their addresses.

    The unicast addresses come first, so that `provide_interfaces` invents none for those links.
    """
    # `programs.config` is the node's whole configuration, and is set before the node starts.
    configs = {name: node.environment.programs.config for name, node in nodes.items()}
    switch.segments = find_segments(configs)
    provide_unicast_addresses({name: node.network for name, node in nodes.items()}, configs)
    for name, node in nodes.items():
        provide_interfaces(node.network, configs[name], node.environment.number)
