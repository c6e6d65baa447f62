"""The `expect_...` methods of `Daemon`: assertions about its table, events, announcements and VRRP states.

Each method has the same steps:

1. Translate the test's names into the daemon's spelling (`spellings`, `names`, `criteria`).
2. Poll the daemon until the expectation is met, or the time is over.
3. If it is not met, raise AssertionError with the difference and the relevant events.
4. If it is met but could not have failed, for example because no check has run, warn (`kit_warnings`).

`environment.names` knows the names in the configuration. `environment.backends` are the servers that answer
real checks; it is None if the test sets the results of the checks itself. `Criteria` is a filter for events,
and FIELDS lists the attributes by which each kind of event can be filtered. An event's `full_service` is its
`service` with the protocol or family.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from typing import Final, TypeVar

from keepalive_py.health.service_state import ServerState
from keepalive_py.health.verdict import Reason
from keepalive_py.testing import kit_warnings
from keepalive_py.testing.criteria import FIELDS, Criteria, instance_name
from keepalive_py.testing.events import (
    Mark,
    RecordedEvent,
    Weights,
    format_difference,
    format_events,
)
from keepalive_py.testing.host import InProcessEnvironment
from keepalive_py.testing.names import table_name
from keepalive_py.testing.spellings import UnknownName, address_name, canonical, choose, service_name, unknown
from keepalive_py.vrrp.protocol.states import RouterState

T = TypeVar("T")
EventFilter = Callable[[RecordedEvent], bool]  # selects the events that a failure shows

TIMEOUT: Final = 10.0  # real seconds
POLL_INTERVAL: Final = 0.01  # real seconds


class Expectations:
    """The base class of `Daemon` with its assertions. `Daemon` implements the abstract members.

    In real time an assertion waits up to `within` seconds. On a virtual clock it decides at once, after the
    daemon has done all that is possible without time passing.

    `__tracebackhide__` makes pytest leave a method out of the traceback, so that a failure points at the
    test.
    """

    environment: InProcessEnvironment

    @property
    def events(self) -> list[RecordedEvent]:
        """The events of this node's servers and services."""
        raise NotImplementedError

    @property
    def history(self) -> list[RecordedEvent]:
        """`events`, and those of VRRP, addresses, scripts, mails and the test, on all nodes of a pair."""
        raise NotImplementedError

    @property
    def name(self) -> str:
        raise NotImplementedError

    @property
    def is_real_time(self) -> bool:
        raise NotImplementedError

    async def wait_synced(self) -> None:
        raise NotImplementedError

    async def table(self) -> dict[str, dict[str, int]]:
        raise NotImplementedError

    async def announcements(self) -> dict[str, str]:
        raise NotImplementedError

    async def states(self) -> dict[str, str]:
        raise NotImplementedError

    async def advance(self, seconds: float) -> None:
        raise NotImplementedError

    def _select_servers(self, service: str | None, server: str | None) -> list[ServerState]:
        """Return the real servers that these names select. None selects all."""
        raise NotImplementedError

    def mark(self) -> Mark:
        """Return this moment, for `since`."""
        return Mark()

    async def expect_table(
        self, expected: Mapping[str, Mapping[str, int]], *, within: float = TIMEOUT
    ) -> None:
        """Expect exactly these services, real servers and weights."""
        __tracebackhide__ = True

        def is_met(table: Weights) -> bool:
            return table == self._in_table_spelling(table, expected)

        table = await self._poll(self.table, is_met, within)
        wanted = self._in_table_spelling(table, expected)
        if table != wanted:
            text = format_difference(wanted, table)
            differing = {name for name in (*wanted, *table) if wanted.get(name) != table.get(name)}
            self._fail(
                f"the table is not as expected (- expected, + present):\n{text}",
                self._service_filter(differing),
            )
        kit_warnings.warn("expect_table shows little", self._table_warnings(None))

    async def expect_service(
        self, service: str, servers: Mapping[str, int], *, within: float = TIMEOUT
    ) -> None:
        """Expect exactly these real servers with these weights for one service, or for all of a group."""
        __tracebackhide__ = True

        def is_met(table: Weights) -> bool:
            wanted = self._in_table_spelling(table, {service: servers})
            return all(table.get(name) == weights for name, weights in wanted.items())

        table = await self._poll(self.table, is_met, within)
        if not is_met(table):
            wanted = self._in_table_spelling(table, {service: servers})
            present = {name: table[name] for name in wanted if name in table}
            text = format_difference(wanted, present)
            others = "" if present else f"\n{unknown('service', service, table, 'services')}"
            self._fail(
                f"{service} is not as expected (- expected, + present):\n{text}{others}",
                self._service_filter(wanted),
            )
        kit_warnings.warn("expect_service shows little", self._table_warnings(canonical(service)))

    def _in_table_spelling(self, table: Weights, expected: Weights) -> Weights:
        """Return `expected` with its services and servers named as in the table. Raises UnknownName."""
        translated: dict[str, dict[str, int]] = {}
        for given_name, servers in expected.items():
            for service in self._services_named(given_name, table):
                protocol = service.partition(" ")[0]
                weights = {}
                for server, weight in servers.items():
                    endpoint = canonical(server).removeprefix(f"{protocol} ")
                    weights[table_name(endpoint, table.get(service, ()))] = weight
                if service in translated or len(weights) < len(servers):
                    raise UnknownName(f"{service}, or a server of it, is named twice")
                translated[service] = weights
        return translated

    def _services_named(self, given_name: str, table: Weights) -> Collection[str]:
        """Return the table's services that a name means. A group of virtual servers can have several."""
        name = table_name(given_name, table)
        if name in table:
            return [name]
        members = self.environment.names.entries(name) & table.keys()
        return members or [name]

    def _table_warnings(self, service: str | None) -> Iterator[str]:
        """Yield the reasons why a table that is as expected proves little about real checks."""
        backends = self.environment.backends
        if backends is None:
            return
        servers = self._select_servers(service, None)
        alive = [server for server in servers if server.alive]
        yield from kit_warnings.about_checks(alive, are_real=True)
        yield from kit_warnings.about_clients(servers, backends)

    async def expect_event(
        self,
        kind: str,
        *,
        server: str | None = None,
        service: str | None = None,
        reason: Reason | str | None = None,
        check: str | None = None,
        instance: str | None = None,
        state: str | None = None,
        address: str | None = None,
        since: Mark | RecordedEvent | None = None,
        within: float = TIMEOUT,
    ) -> RecordedEvent:
        """Expect an event that matches, and return the last one.

        The filters are `server`, `service`, `reason`, `check`, `instance`, `state` and `address`, as far as
        that kind of event has them. With `since`, only events count after that mark, or after an event that
        `expect_event` has returned.
        """
        __tracebackhide__ = True
        criteria = Criteria.read(
            kind, self.environment.names, seen=self._events_since(None), server=server, service=service,
            reason=reason, check=check, instance=instance, state=state, address=address,
        )  # fmt: skip
        events = await self._poll(lambda: self._matching_events(criteria, since), bool, within)
        if not events:
            # Check for a typo only after the wait, because a reload may have added the name meanwhile.
            await self._require_known(criteria)
            self._fail(
                f"no event with {criteria}{' since the mark' if since else ''}",
                self._subject_filter(criteria),
            )
        return events[-1]

    async def expect_no_event(
        self,
        kind: str,
        *,
        server: str | None = None,
        service: str | None = None,
        reason: Reason | str | None = None,
        check: str | None = None,
        instance: str | None = None,
        state: str | None = None,
        address: str | None = None,
        since: Mark | RecordedEvent | None = None,
        lasting: float = 0.0,
    ) -> None:
        """Expect that no event matches, neither so far nor while a further `lasting` seconds pass.

        It takes the filters of `expect_event`. With `alpha`, a server starts as down, so checks that never
        pass cause no event. For such a server, `expect_no_event("server_down")` fails with real checks and no
        `since`, and otherwise warns.
        """
        __tracebackhide__ = True
        criteria = Criteria.read(
            kind, self.environment.names, seen=self._events_since(None), server=server, service=service,
            reason=reason, check=check, instance=instance, state=state, address=address,
        )  # fmt: skip
        if lasting and not self.is_real_time:
            await self.advance(lasting)
        events = await self._poll(lambda: self._matching_events(criteria, since), bool, lasting)
        if events:
            event = events[-1]
            subject = Criteria(
                criteria.kind,
                server=event.server or None,
                service=event.full_service or None,
                instance=event.instance or None,
                address=event.address or None,
            )
            self._fail(f"there is an event with {criteria}:\n  {event}", self._subject_filter(subject))
        await self._require_known(criteria)
        # With `alpha` a server starts down, so checks that fail from the start cause no event. The test would
        # then pass although the server is broken. That is a failure with real checks and without `since`, and
        # otherwise a warning.
        never_up = list(self._down_from_the_start(criteria))
        if never_up and since is None and self.environment.backends is not None:
            self._fail(
                f"there is no event with {criteria} only because of `alpha`: {'; '.join(never_up)}",
                self._subject_filter(criteria),
            )
        kit_warnings.warn(
            f"expect_no_event({kind!r}) shows little", (*never_up, *self._no_event_warnings(criteria))
        )

    def _down_from_the_start(self, criteria: Criteria) -> Iterator[str]:
        """Describe each failing check that has caused no such event because its server was never up.

        Such a server can explain the absence of two groups of events:

        - SERVER_FAILURES, such as `server_down`: always.
        - SERVICE_FAILURES, such as `quorum_lost`: only if no other server of the service is alive either.
        """
        were_up = {(event.full_service, event.server) for event in self.events if event.kind == "server_up"}
        for server in self._select_servers(criteria.service, criteria.server):
            service = server.service
            if service is None or (service_name(service.vs), str(server.rs.endpoint)) in were_up:
                continue
            has_live_server = any(member.alive for member in service.servers)
            hides_server_failure = criteria.kind in kit_warnings.SERVER_FAILURES
            hides_service_failure = criteria.kind in kit_warnings.SERVICE_FAILURES and not has_live_server
            if hides_server_failure or hides_service_failure:
                yield from kit_warnings.failing_checks(server, criteria.check, criteria.reason)

    def _no_event_warnings(self, criteria: Criteria) -> Iterator[str]:
        """Yield the reasons why no event with these criteria could have happened."""
        servers = self._select_servers(criteria.service, criteria.server)
        backends = self.environment.backends
        yield from kit_warnings.about_kind(
            criteria.kind, servers, criteria.check, are_real=backends is not None
        )
        if backends is not None and criteria.kind in kit_warnings.CHECKED_KINDS:
            yield from kit_warnings.about_clients(servers, backends)
        if "instance" in FIELDS[criteria.kind] and not self.environment.names.instances:
            yield "the configuration has no vrrp_instance"
        if criteria.kind.startswith(("vip_", "uplink")) and not self.environment.names.prefixes:
            yield "the configuration has no bgp_announcer"

    async def expect_announced(self, *addresses: str, within: float = TIMEOUT) -> None:
        """Expect exactly these virtual addresses to be announced. Draining ones do not count."""
        __tracebackhide__ = True
        expected = set(map(address_name, addresses))
        names = self.environment.names
        states = await self._poll(self.announcements, lambda states: _announced(states) == expected, within)
        if _announced(states) != expected:
            wrong = expected ^ _announced(states)
            lines = [
                _format_address_line(address, states, expected) for address in sorted({*states, *expected})
            ]
            text = "\n".join([f"expected to be announced: {sorted(expected)}", *lines])
            self._fail(text, self._address_filter(wrong))
        if not names.prefixes and not states:
            kit_warnings.warn("expect_announced shows little", ["the configuration has no bgp_announcer"])

    async def expect_state(self, instance: str, state: str, *, within: float = TIMEOUT) -> None:
        """Expect a VRRP instance to be MASTER, BACKUP or FAULT."""
        __tracebackhide__ = True
        known = self.environment.names.instances
        instance = instance_name(instance, known)
        state = choose("state", state, RouterState.__members__)
        states = await self._poll(self.states, lambda states: states.get(instance) == state, within)
        if states.get(instance) != state:
            listed = ", ".join(f"{name} is {present}" for name, present in states.items())
            advice = "" if instance in known else f"; {unknown('vrrp_instance', instance, known)}"
            self._fail(
                f"expected {instance} to be {state}, but {listed or 'no instance runs'}{advice}",
                _is_node_event,
            )

    async def _matching_events(
        self, criteria: Criteria, since: Mark | RecordedEvent | None
    ) -> list[RecordedEvent]:
        await self.wait_synced()
        return [
            event for event in self._events_since(since) if criteria.matches(event, self.environment.names)
        ]

    def _events_since(self, since: Mark | RecordedEvent | None) -> list[RecordedEvent]:
        """Return this node's events after `since`, or all for None. They come from three lists.

        The result is ordered by list, and by time only within each list.
        """
        if not isinstance(since, Mark | RecordedEvent | None):
            raise TypeError(f"`since` is the result of mark() or expect_event(), not {since!r}")
        # The history repeats the events of services that `self.events` has, and in a pair it covers all
        # nodes. So take from it only this node's other events.
        node_events = (event for event in self.history if event.node == self.name and _is_node_event(event))
        logged_events = self.environment.records.logged  # the daemon's event log, which the history omits
        events = (*self.events, *node_events, *logged_events)
        return [event for event in events if since is None or event.number > since.number]

    async def _require_known(self, criteria: Criteria) -> None:
        """Raise UnknownName for a typo. Names are valid if an event matches them, or a configuration has
        them."""
        if not await self._matching_events(criteria, None):
            criteria.require_known(self.environment.names)

    async def _poll(self, read: Callable[[], Awaitable[T]], is_met: Callable[[T], bool], within: float) -> T:
        """Return the first value that meets the condition, or the last one."""
        value = await read()
        limit = time.monotonic() + within
        while self.is_real_time and not is_met(value) and time.monotonic() < limit:
            await asyncio.sleep(POLL_INTERVAL)
            value = await read()
        return value

    def _fail(self, text: str, is_relevant: EventFilter) -> None:
        __tracebackhide__ = True
        events = format_events(self.history, is_relevant)
        prefix = f"{self.name}: " if self.name else ""
        raise AssertionError(f"{prefix}{text}\n{events}")

    def _service_filter(self, services: Collection[str]) -> EventFilter:
        """Select the events of these services. A bare address selects every service with that address."""
        is_service = self.environment.names.is_service

        def is_relevant(event: RecordedEvent) -> bool:
            if _is_node_event(event):
                return False
            return any(is_service(name, event.full_service or event.service) for name in services)

        return is_relevant

    def _subject_filter(self, criteria: Criteria) -> EventFilter:
        """Select the events of any kind about what `criteria` name."""
        if criteria.address is not None:
            return self._address_filter({criteria.address})
        if "instance" in FIELDS[criteria.kind]:
            return _is_node_event
        if criteria.service is None and criteria.server is None:
            return lambda event: True
        names = self.environment.names

        def is_relevant(event: RecordedEvent) -> bool:
            service = event.full_service or event.service
            is_server = names.is_server(criteria.server, service, event.server)
            is_of_whole_service = criteria.service is not None and not event.server
            return (
                bool(service)
                and names.is_service(criteria.service, service)
                and (is_server or is_of_whole_service)
            )

        return is_relevant

    def _address_filter(self, addresses: Collection[str]) -> EventFilter:
        """Select the events of these addresses and of their services, and those of the whole node."""
        is_service_event = self._service_filter(addresses)  # an address is also a short name of its services

        def is_relevant(event: RecordedEvent) -> bool:
            if _is_node_event(event):
                return not event.address or event.address in addresses
            return is_service_event(event)

        return is_relevant


def _is_node_event(event: RecordedEvent) -> bool:
    """Tell whether an event belongs to no service: it is about VRRP, an address, or the node as a whole."""
    return not event.service


def _format_address_line(address: str, states: Mapping[str, str], expected: Collection[str]) -> str:
    """Return the line for one address in the failure text of `expect_announced`."""
    state = states.get(address, "unknown")
    mark = ""
    if (state == "announced") != (address in expected):
        mark = "<- missing" if address in expected else "<- not expected"
    return f"  {address:20} {state:14} {mark}".rstrip()


def _announced(states: Mapping[str, str]) -> set[str]:
    return {address for address, state in states.items() if state == "announced"}
