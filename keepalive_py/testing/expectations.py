"""Assertions about a running daemon."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, TypeVar

from keepalive_py.health.verdict import Reason
from keepalive_py.testing.events import (
    RecordedEvent,
    format_criteria,
    format_difference,
    format_events,
    matches,
)

T = TypeVar("T")

TIMEOUT: Final = 10.0  # real seconds
POLL_INTERVAL: Final = 0.01  # real seconds


class Expectations:
    """The `expect_...` methods of a daemon. They raise AssertionError with the difference and the last
    events.

    In real time they wait up to `within` seconds. On a virtual clock they decide at once, after all that is
    possible without time passing.
    """

    @property
    def events(self) -> list[RecordedEvent]:
        raise NotImplementedError

    @property
    def history(self) -> list[RecordedEvent]:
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

    async def expect_table(
        self, expected: Mapping[str, Mapping[str, int]], *, within: float = TIMEOUT
    ) -> None:
        """Expect exactly these services, real servers and weights."""
        __tracebackhide__ = True
        table = await self._poll(self.table, lambda table: table == expected, within)
        if table != expected:
            text = format_difference(expected, table)
            self._fail(f"the table is not as expected (- expected, + present):\n{text}")

    async def expect_service(
        self, service: str, servers: Mapping[str, int], *, within: float = TIMEOUT
    ) -> None:
        """Expect exactly these real servers with these weights for one service."""
        __tracebackhide__ = True
        table = await self._poll(self.table, lambda table: table.get(service) == servers, within)
        if table.get(service) != servers:
            is_missing = service not in table
            text = format_difference({service: servers}, {} if is_missing else {service: table[service]})
            others = f"\nservices: {', '.join(table) or 'none'}" if is_missing else ""
            self._fail(f"{service} is not as expected (- expected, + present):\n{text}{others}")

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
        within: float = TIMEOUT,
    ) -> RecordedEvent:
        """Expect an event that matches, and return the last one."""
        __tracebackhide__ = True
        criteria = _criteria(
            kind,
            reason,
            server=server,
            service=service,
            check=check,
            instance=instance,
            state=state,
            address=address,
        )
        events = await self._poll(lambda: self._matching_events(criteria), bool, within)
        if not events:
            self._fail(f"no event with {format_criteria(criteria)}")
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
    ) -> None:
        """Expect that no event so far matches."""
        __tracebackhide__ = True
        criteria = _criteria(
            kind,
            reason,
            server=server,
            service=service,
            check=check,
            instance=instance,
            state=state,
            address=address,
        )
        events = await self._matching_events(criteria)
        if events:
            self._fail(f"there is an event with {format_criteria(criteria)}:\n  {events[-1]}")

    async def expect_announced(self, *addresses: str, within: float = TIMEOUT) -> None:
        """Expect exactly these virtual addresses to be announced. Draining ones do not count."""
        __tracebackhide__ = True
        expected = set(addresses)
        states = await self._poll(self.announcements, lambda states: _announced(states) == expected, within)
        if _announced(states) != expected:
            lines = [f"  {address:20} {state}" for address, state in sorted(states.items())]
            lines = lines or ["  no VIPs"]
            self._fail("\n".join([f"expected to be announced: {sorted(expected)}", *lines]))

    async def expect_state(self, instance: str, state: str, *, within: float = TIMEOUT) -> None:
        """Expect a VRRP instance to be MASTER, BACKUP or FAULT."""
        __tracebackhide__ = True
        states = await self._poll(self.states, lambda states: states.get(instance) == state, within)
        if states.get(instance) != state:
            listed = ", ".join(f"{name} is {present}" for name, present in states.items())
            self._fail(f"expected {instance} to be {state}, but {listed or 'no instance runs'}")

    async def _matching_events(self, criteria: Mapping[str, str | None]) -> list[RecordedEvent]:
        await self.wait_synced()
        others = (event for event in self.history if event.node == self.name and not event.service)
        return [event for event in (*self.events, *others) if matches(event, criteria)]

    async def _poll(self, read: Callable[[], Awaitable[T]], is_met: Callable[[T], bool], within: float) -> T:
        """Return the first value that meets the condition, or the last one."""
        value = await read()
        limit = time.monotonic() + within
        while self.is_real_time and not is_met(value) and time.monotonic() < limit:
            await asyncio.sleep(POLL_INTERVAL)
            value = await read()
        return value

    def _fail(self, text: str) -> None:
        __tracebackhide__ = True
        raise AssertionError(f"{self.name and f'{self.name}: '}{text}\n{format_events(self.history)}")


def _criteria(
    kind: str, reason: Reason | str | None, *, server: str | None, service: str | None, **more: str | None
) -> dict[str, str | None]:
    reason = reason.value if isinstance(reason, Reason) else reason
    return {"kind": kind, "server": server, "service": service, "reason": reason, **more}


def _announced(states: Mapping[str, str]) -> set[str]:
    return {address for address, state in states.items() if state == "announced"}
