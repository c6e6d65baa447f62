"""Add and remove the virtual and static routes and rules. `Writer` calls it.

The kernel drops IPv4 routes with their link or address, without a notification. So after each such event all
routes are added again, and the answers say which ones were missing.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from keepalive_py.system import log
from keepalive_py.vrrp.interface.kernel import Kernel
from keepalive_py.vrrp.interface.routing import Item, Route, describe

BATCH: Final = 8  # routes between two looks for more urgent work; each takes about 1 ms
ABSENT: Final = (errno.ENOENT, errno.ESRCH, errno.ENODEV, errno.EINVAL)


class RouteWriter:
    """The record of which routes and rules are ours, and the steps that change them.

    `possible` has those that the kernel may have, in the order of their addition. `failed` has the errno of
    changes that are retried.
    """

    def __init__(self, kernel: Kernel) -> None:
        self.possible: dict[Route, None] = {}
        self.failed: dict[Route, int] = {}
        self._texts: dict[Route, tuple[str, str]] = {}  # action and reason of each failure
        self._kernel = kernel
        self._confirmed: set[Route] = set()  # known to exist since the last event
        self._expected: set[Route] = set()  # if one of these is missing, another program has deleted it

    def check_again(self) -> None:
        """Check all routes again, after an event with which the kernel may have dropped some."""
        self._confirmed = set()
        self._expected = set()

    def on_deleted(self) -> None:
        """Check all routes again, after the notification that one was deleted."""
        self._confirmed = set()

    def sweep(self, routes: Iterable[Route]) -> None:
        """Note that a previous process may have left these routes."""
        self.possible.update(dict.fromkeys(sorted(routes)))

    async def remove(self, wanted: Mapping[Route, Item]) -> None:
        self.failed = {
            route: error_number for route, error_number in self.failed.items() if route in self.possible
        }
        routes = [route for route in reversed(self.possible) if route not in wanted]
        if not routes:
            return
        errors = await self._kernel.remove_routes(routes)
        self.check_again()  # a request also matches routes with further attributes
        for route in routes:
            error_number = errors.get(route, 0)
            if error_number in (0, *ABSENT):
                del self.possible[route]
                self.failed.pop(route, None)
            else:
                self._fail(route, error_number, f"remove the route or rule {route.arguments}")

    async def add(self, wanted: Mapping[Route, Item], must_pause: Callable[[], bool]) -> list[Route]:
        """Add what may be missing. Return the routes that another program had deleted."""
        routes = [route for route in wanted if route not in self._confirmed]
        lost = []
        for start in range(0, len(routes), BATCH):
            if must_pause():
                break
            batch = routes[start : start + BATCH]
            self.possible.update(dict.fromkeys(batch))
            # an event meanwhile replaces them
            confirmed = self._confirmed
            expected = self._expected
            errors = await self._kernel.add_routes(batch)
            await self._kernel.refresh()
            for route in batch:
                error_number = errors.get(route, 0)
                if error_number not in (0, errno.EEXIST):
                    expected.discard(route)
                    self._fail(route, error_number, f"add {describe(wanted[route])}")
                    continue
                if error_number == 0 and route in self._expected:
                    lost.append(route)
                confirmed.add(route)
                expected.add(route)
                self.failed.pop(route, None)
        return lost

    def failures(self) -> Iterable[tuple[str, str]]:
        """Return what has failed, each with its reason."""
        self._texts = {route: self._texts[route] for route in self.failed}
        return self._texts.values()

    def _fail(self, route: Route, error_number: int, action: str) -> None:
        if self.failed.get(route) != error_number:
            reason = (
                "no such interface or table" if error_number == errno.ENODEV else os.strerror(error_number)
            )
            self._texts[route] = f"cannot {action}", reason
            log.condition("vrrp_host_refused", f"Cannot {action}: {reason}; retrying")
        self.failed[route] = error_number
