"""Models of an event loop and of Linux, on which the VRRP code of the daemon runs in virtual time.

tests/namespaces/test_vrrp_model.py holds the model to the real kernel.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import heapq
import itertools
import json
import types
from ipaddress import ip_address

from keepalive_py.kernel.codecs.rtnetlink import IFF_RUNNING, IFF_UP, AddressEntry, LinkEntry
from keepalive_py.kernel.interface_table import Changes, DeletedAddress, InterfaceTable, place_of
from keepalive_py.vrrp.interface.wanted import VRRP_MARK, Claims, Filters

DELAYS = (0.0, 0.0, 0.001, 0.004, 0.03)  # s, of a request or a notification


class Clock:
    """The timers of all processes."""

    def __init__(self):
        self.now = 1.0
        self.steps = 0
        self.tasks = set()
        self._timers = []
        self._order = itertools.count()

    def add(self, timer):
        heapq.heappush(self._timers, (timer.at, next(self._order), timer))
        return timer

    def close(self):
        for task in self.tasks:
            task.close()

    def run(self, seconds):
        end, timers = self.now + seconds, self._timers
        while timers and timers[0][0] <= end:
            at, _, timer = heapq.heappop(timers)
            loop = timer.loop
            if timer.function is None or loop.is_dead:
                continue
            self.now = max(self.now, at)
            if loop.held is not None:
                loop.held.append(timer)
            else:
                self.steps += 1
                timer.function(*timer.arguments)
        self.now = end


class Timer:
    __slots__ = ("arguments", "at", "function", "loop")

    def __init__(self, loop, at, function, arguments):
        self.loop, self.at, self.function, self.arguments = loop, at, function, arguments

    def when(self):
        return self.at

    def cancel(self):
        self.function = None

    def cancelled(self):
        return self.function is None


class Loop:
    """The event loop of one process. `held` has the timers that are due while it is paused."""

    def __init__(self, clock):
        self.clock = clock
        self.is_dead = False
        self.held = None

    def time(self):
        return self.clock.now

    def call_at(self, when, function, *arguments):
        return self.clock.add(Timer(self, when, function, arguments))

    def call_later(self, delay, function, *arguments):
        return self.call_at(self.clock.now + delay, function, *arguments)

    def create_task(self, coroutine, name=""):
        self.clock.tasks.add(coroutine)
        self.call_later(0.0, self._step, coroutine)
        return coroutine

    def _step(self, coroutine):
        try:
            self.call_later(coroutine.send(None), self._step, coroutine)
        except StopIteration:
            self.clock.tasks.remove(coroutine)

    def enter(self, function, *arguments):
        """Call a function that asks asyncio for its loop."""
        asyncio._set_running_loop(self)
        try:
            return function(*arguments)
        finally:
            asyncio._set_running_loop(None)

    def resume(self):
        for timer in self.held or ():
            self.clock.add(timer)
        self.held = None


@types.coroutine
def sleep(seconds):
    yield seconds


def covers(place, packed):
    """Tell whether an address is in the subnet of a place."""
    return int.from_bytes(place[1]) ^ int.from_bytes(packed) < 1 << 32 - place[2]


@functools.lru_cache(maxsize=4096)
def parts_of(route):
    """Return destination, index of the link (0 for a rule) and packed gateway."""
    arguments = json.loads(route.arguments)
    gateway = arguments.get("gateway")
    return arguments["dst"], arguments.get("oif", 0), gateway and ip_address(gateway).packed


class Machine:
    """Links, IPv4 addresses and routes of a host. It outlives processes. Changes return an errno or 0."""

    def __init__(self):
        self.links = {}  # by index
        self.addresses = {}  # by place
        self.routes = set()
        self.filters = {}
        self.sysctls = {}
        self.claims = Claims()  # on the disk
        self.announced = {}  # the MAC address in the last gratuitous ARP, by place
        self.refused = set()  # packed addresses that cannot be added
        self.unplugged = set()  # indexes
        self.notify = lambda kind, entry: None
        self._indexes = itertools.count(1)

    def link(self, name):
        return next((link for link in self.links.values() if link.name == name), None)

    def add_link(self, name, mac, base=0, kind="veth"):
        if self.link(name) or (base and base not in self.links):
            return errno.EEXIST if self.link(name) else errno.ENODEV
        index = next(self._indexes)
        self.links[index] = LinkEntry(index, name, 0, 1500, mac, base, kind)
        self.notify("link", self.links[index])
        return 0

    def set_link(self, index, **changes):
        link = self.links[index]._replace(**changes)
        has_carrier = self.links[link.base].flags & IFF_RUNNING if link.base else index not in self.unplugged
        link = link._replace(flags=link.flags & IFF_UP and IFF_UP | IFF_RUNNING * bool(has_carrier))
        if link != self.links[index]:
            self.links[index] = link
            if not link.flags:
                self._drop_routes(index)
            self.notify("link", link)
            for above in self._above(index):
                self.set_link(above)

    def delete_link(self, index):
        for above in self._above(index):
            self.delete_link(above)
        if index in self.links:
            self.set_link(index, flags=0)
            self.addresses = {place: entry for place, entry in self.addresses.items() if place[0] != index}
            self.notify("no link", self.links.pop(index))

    def _above(self, index):
        return [link.ifindex for link in self.links.values() if link.base == index]

    def _drop_routes(self, index):
        """There is no notification."""
        self.routes = {route for route in self.routes if parts_of(route)[1] != index}

    def add_address(self, entry):
        place = place_of(entry)
        if entry.ifindex not in self.links:
            return errno.ENODEV
        if place in self.addresses:
            return errno.EEXIST
        if place[1] in self.refused:
            return errno.EACCES
        self.addresses[place] = entry
        if entry.proto:
            self.announced.pop(place, None)
        self.notify("address", entry)
        return 0

    def delete_address(self, place):
        """The first address of a subnet takes the others with it, and the last one of a link its routes."""
        if place not in self.addresses:
            return errno.EADDRNOTAVAIL
        subnet = [other for other in self.addresses if other[::2] == place[::2] and covers(place, other[1])]
        for each in subnet[::-1] if subnet[0] == place else [place]:
            self.notify("no address", self.addresses.pop(each))
        if not any(other[0] == place[0] for other in self.addresses):
            self._drop_routes(place[0])
        return 0

    def add_route(self, route):
        _, index, gateway = parts_of(route)
        if index and index not in self.links:
            return errno.ENODEV
        if index and not self.links[index].flags:
            return errno.ENETUNREACH if gateway else errno.ENETDOWN
        if gateway and not any(place[0] == index and covers(place, gateway) for place in self.addresses):
            return errno.ENETUNREACH
        if route in self.routes:
            return errno.EEXIST
        self.routes.add(route)
        return 0

    def delete_route(self, route):
        if route not in self.routes:
            return errno.ESRCH
        self.routes.remove(route)
        self.notify("no route", None)
        return 0


class ModelKernel:
    """The `Kernel` of one process. Each request takes a random time, in which anything can happen."""

    has_marks = True
    obstacle = ""

    def __init__(self, machine, loop, random):
        self.machine, self.loop, self.random = machine, loop, random
        self.table = InterfaceTable(lambda changes: None)
        self._queue = []

    def open(self, on_change, on_route_deleted):
        self._queue += [("link", link) for link in self.machine.links.values()]
        self._queue += [("address", entry) for entry in self.machine.addresses.values()]
        self._read()
        self.table.on_change, self._on_route_deleted = on_change, on_route_deleted
        self.machine.notify = self._notify
        return self.machine.claims

    def _notify(self, kind, entry):
        if kind == "no route":
            self.loop.call_later(self._delay(), self._on_route_deleted)
            return
        if not self._queue:
            self.loop.call_later(self._delay(), self._read)
        self._queue.append((kind, entry))

    def _read(self):
        if not self._queue:
            return
        queue, self._queue, changes = self._queue, [], Changes()
        for kind, entry in queue:
            if kind.endswith("link"):
                self.table._apply_link(entry, kind == "link", changes)
                continue
            changes.links.add(name := self.table.names[entry.ifindex])
            if kind == "address":
                self.table.put_address(entry)
            elif self.table.drop_address(place_of(entry)):
                changes.deleted.append(DeletedAddress(name, entry, 0))
        self.table.on_change(changes)

    def _delay(self):
        return DELAYS[int(self.random.random() * len(DELAYS))]

    async def _each(self, change, keys):
        errors = {}
        for key in keys:
            if number := change(key):
                errors[key] = number
            if delay := self._delay():
                await sleep(delay)
        return errors

    async def refresh(self):
        self._read()

    async def save(self, claims):
        await sleep(self._delay())
        self.machine.claims = claims

    async def change_links(self, changes):
        machine = self.machine
        created = {
            link.name: (bytes.fromhex(link.hardware_address.replace(":", "")), base, link.kind)
            for link, base in changes.created
        }

        def set_up(name):
            link = machine.link(name)
            return errno.ENODEV if link is None else machine.set_link(link.ifindex, flags=IFF_UP)

        await self._each(machine.delete_link, [link.ifindex for link in changes.deleted])
        errors = await self._each(lambda name: machine.add_link(name, *created[name]), created)
        machine.sysctls = changes.sysctls
        return await self._each(set_up, [name for name, _ in changes.set_up]) | errors

    async def write_filters(self, table, filters):
        await sleep(self._delay())
        self.machine.filters.pop(table, None)
        if filters != Filters():
            self.machine.filters[table] = filters

    def _add(self, place):
        return self.machine.add_address(
            AddressEntry(ip_address(place[1]), place[2], place[0], VRRP_MARK.proto)
        )

    async def add_addresses(self, addresses):
        return await self._each(self._add, addresses)

    async def try_addresses(self, addresses):
        return await self._each(
            lambda place: self._add(place) or self.machine.delete_address(place), addresses
        )

    async def remove_addresses(self, entries):
        return await self._each(self.machine.delete_address, map(place_of, entries))

    async def add_routes(self, routes):
        return await self._each(self.machine.add_route, routes)

    async def remove_routes(self, routes):
        return await self._each(self.machine.delete_route, routes)

    def send_gratuitous(self, owner, interface, addresses):
        link, packed = self.machine.link(interface), {address.packed for address in addresses}
        for place in self.machine.addresses if link and link.flags & IFF_RUNNING else ():
            if place[0] == link.ifindex and place[1] in packed:
                self.machine.announced[place] = link.hardware_address

    async def prepare(self, addresses):
        await sleep(self._delay())

    def configure(self, settings):
        """The model has no rates."""

    def cancel_gratuitous(self, owner):
        """The model has no queue."""
