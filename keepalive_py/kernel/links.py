"""Links, addresses and neighbours of this host, mostly through pyroute2.

pyroute2's `IPRoute` runs an event loop of its own for every request, which Python does not allow in a
thread whose event loop is running. `AsyncIPRoute` would decode on our loop, and block it while a long list is
read. So `Rtnetlink` has a worker thread, and coroutines call `run`. The worker stays in the network namespace
of the thread that called `run` first.

Addresses are read and changed without pyroute2, for speed: see `kernel.codecs.rtnetlink`. In this module, the
kernel *announces* an address when it sends the netlink notification about it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import re
import select
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final, NamedTuple, ParamSpec, Protocol, TypeVar

from keepalive_py.errors import FeatureMissing, KernelError, WireError
from keepalive_py.kernel.codecs import netlink
from keepalive_py.kernel.codecs.netlink import Message
from keepalive_py.kernel.codecs.rtnetlink import (
    IFF_NOARP,
    RTM_GETADDR,
    RTM_NEWADDR,
    AddressChange,
    Place,
    decode_address,
    decode_place,
    encode_change,
    encode_dump,
)
from keepalive_py.kernel.listeners import addresses_using
from keepalive_py.kernel.netlink import NETLINK_ROUTE, NetlinkSocket, ReceiveOverflow
from keepalive_py.net import Address
from keepalive_py.system.switch_interval import short_switch_interval

if TYPE_CHECKING:
    from pyroute2 import IPRoute

P = ParamSpec("P")
T = TypeVar("T")

LINK_GROUP: Final = 0x1  # RTMGRP_LINK, linux/rtnetlink.h
ADDRESS_GROUPS: Final = 0x10 | 0x100  # RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR
IFF_UP: Final = 0x1
ARPHRD_ETHER: Final = 1
NUD_FAILED: Final = 0x20
NUD_REACHED: Final = 0x02 | 0x04 | 0x08 | 0x10 | 0x80  # reachable, stale, delay, probe, permanent
IFA_PROTO_SINCE: Final = (5, 18)

MAX_DUMP_ATTEMPTS: Final = 5
NLM_F_DUMP_INTR: Final = 0x10
MAX_BATCH: Final = 128  # messages of one send, so that their answers fit into the receive queue
ANNOUNCEMENT_TIMEOUT: Final = 0.1  # s; an idle kernel announces a new IPv6 address after 1 ms


class InterfaceAddress(NamedTuple):
    """An address on an interface. `proto` identifies the program that added it (0: unknown)."""

    address: Address
    length: int
    ifindex: int
    proto: int


class Link(NamedTuple):
    """A network interface. `kind` is dummy, bond, veth... ("": hardware), `master` the index of its bond or
    bridge (0: none), `mac` its Ethernet address if it resolves neighbours."""

    ifindex: int
    name: str
    up: bool
    carrier: bool
    kind: str
    master: int = 0
    mac: bytes = b""


class Neighbour(NamedTuple):
    """An entry of the neighbour table; `state` is a mask of NUD_ flags."""

    address: Address
    ifindex: int
    state: int


class Notifications(Protocol):
    """A socket with messages of the kernel; None stands for lost ones."""

    def fileno(self) -> int: ...
    def notifications(self) -> Iterator[Message | None]: ...
    def close(self) -> None: ...


class Rtnetlink:
    """Reads and changes links, addresses and neighbours of one network namespace.

    The methods block. In a thread with an event loop, call them through `run`. They raise KernelError,
    WireError and OSError.
    """

    def __init__(self) -> None:
        self.marks = kernel_version() >= IFA_PROTO_SINCE  # whether the kernel can tag addresses as ours
        self._worker = ThreadPoolExecutor(1, "rtnetlink")

    async def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function` in the worker thread. Calls are executed in order; one that was cancelled
        after its start is still finished before the next."""
        with short_switch_interval():
            work = functools.partial(function, *args, **kwargs)
            return await asyncio.get_running_loop().run_in_executor(self._worker, work)

    def close(self) -> None:
        """End the worker thread after the calls that are waiting."""
        self._worker.shutdown(wait=False)

    def listener(self) -> Listener:
        return Listener()

    def subscribe(self, groups: int) -> Notifications:
        return NetlinkSocket(NETLINK_ROUTE, groups=groups)

    def links(self) -> dict[str, Link]:
        """Return all links by name."""
        links = map(_link, _dump("read the links", lambda route: route.get_links()))
        return {link.name: link for link in links}

    def addresses(self) -> list[InterfaceAddress]:
        """Return the IPv4 and IPv6 addresses of all interfaces."""
        try:
            with NetlinkSocket(NETLINK_ROUTE) as channel:
                messages = dump_messages(channel, RTM_GETADDR)
        except ReceiveOverflow:
            raise KernelError("read the addresses", errno.ENOBUFS) from None
        entries = filter(None, (decode_address(message.payload) for message in messages))
        return [
            InterfaceAddress(entry.address, entry.length, entry.ifindex, entry.proto) for entry in entries
        ]

    def addresses_using(self, port: int) -> set[Address]:
        """Return the addresses of this host that have a TCP socket with this port at either end."""
        return addresses_using(port)

    def neighbour(self, address: Address, ifindex: int) -> Neighbour | None:
        """Return one entry of the neighbour table, if there is one."""
        query = {"dst": str(address), "ifindex": ifindex}
        try:
            with iproute("read a neighbour") as route:
                messages = route.neigh("get", **query)
        except KernelError as error:
            if error.errno == errno.ENOENT:
                return None
            if error.errno != errno.EOPNOTSUPP:  # Linux before 5.0 has only the dump
                raise
            messages = _dump("read the neighbours", lambda route: route.get_neighbours(**query))
        return Neighbour(address, ifindex, messages[0]["state"]) if messages else None

    def ensure_dummy(self, name: str) -> Link:
        """Make the dummy interface if there is no interface of that name, and set it up."""
        link = self.links().get(name)
        if link is None:
            try:
                with iproute(f"make the interface {name}") as route:
                    route.link("add", ifname=name, kind="dummy", state="up")
            except KernelError as error:
                if error.errno == errno.EOPNOTSUPP:
                    needs = "the kernel module dummy, or a link made by you"
                    raise FeatureMissing(f"interface {name}", needs) from None
                if error.errno != errno.EEXIST:
                    raise
            link = self.links()[name]
        if not link.up:
            with iproute(f"set the interface {name} up") as route:
                route.link("set", index=link.ifindex, state="up")
        return link

    def set_down(self, name: str) -> bool:
        """Set the interface down, if it exists. Return whether it was up."""
        link = self.links().get(name)
        if link is None or not link.up:
            return False
        with iproute(f"set the interface {name} down") as route:
            route.link("set", index=link.ifindex, state="down")
        return True

    def change_addresses(
        self, changes: Sequence[AddressChange], *, announced: Collection[Place] = ()
    ) -> dict[int, int]:
        """Execute all changes in order, and return the errno of those that failed by their position.

        A failure does not stop the other changes. The call then waits for the kernel's notifications of the
        addresses in `announced`, for at most ANNOUNCEMENT_TIMEOUT. A `Place` is (address, ifindex).

        For example, the result is {2: EEXIST} if the third change adds an address that is already there."""
        failed: dict[int, int] = {}
        with NetlinkSocket(NETLINK_ROUTE) as channel, contextlib.ExitStack() as stack:
            listener = None
            if announced:
                listener = stack.enter_context(NetlinkSocket(NETLINK_ROUTE, groups=ADDRESS_GROUPS))
            for start in range(0, len(changes), MAX_BATCH):
                part = execute_changes(channel, changes[start : start + MAX_BATCH])
                failed.update((start + position, number) for position, number in part.items())
            if listener is not None:
                _wait_announced(listener, set(announced))
        return failed


class Listener:
    """Notifies that links or addresses changed, but not what changed.

    So it does not decode messages. pyroute2's socket would decode each one on the event loop, and cannot be
    used any more once its queue has overflowed.
    """

    def __init__(self) -> None:
        """Subscribe to the changes. Raises OSError."""
        self._socket = NetlinkSocket(NETLINK_ROUTE, groups=LINK_GROUP | ADDRESS_GROUPS)

    def fileno(self) -> int:
        return self._socket.fileno()

    def drain(self) -> None:
        """Discard all notifications."""
        self._socket.drain()

    def close(self) -> None:
        self._socket.close()


def kernel_version() -> tuple[int, ...]:
    """Return the major and minor version, such as (6, 12)."""
    return tuple(int(word) for word in re.findall(r"\d+", os.uname().release)[:2])


@contextlib.contextmanager
def iproute(action: str) -> Iterator[IPRoute]:
    """Open an IPRoute for one request. It is not reused: it is tied to its thread, and opening costs 0.5 ms.

    Translates pyroute2's exceptions to ours; `action` says what failed."""
    from pyroute2 import IPRoute, NetlinkDecodeError, NetlinkError

    try:
        with IPRoute() as route:
            yield route
    except NetlinkError as error:
        hint = "needs CAP_NET_ADMIN" if error.code == errno.EPERM else ""
        raise KernelError(action, error.code, hint) from None
    except NetlinkDecodeError as error:
        raise WireError(f"{action}: {error.exception}") from None


def _dump(action: str, request: Callable[[IPRoute], Any]) -> list[Any]:
    """Return the messages of a dump, and repeat it if the table changed meanwhile."""
    from pyroute2 import NetlinkDumpInterrupted

    with iproute(action) as route:
        for _ in range(MAX_DUMP_ATTEMPTS):
            with contextlib.suppress(NetlinkDumpInterrupted):
                return list(request(route))
    raise KernelError(action, errno.EINTR, "the table changes all the time")


def _link(message: Any) -> Link:
    has_arp = message["ifi_type"] == ARPHRD_ETHER and not message["flags"] & IFF_NOARP
    return Link(
        message["index"],
        message.get_attr("IFLA_IFNAME") or "",
        bool(message["flags"] & IFF_UP),
        bool(message.get_attr("IFLA_CARRIER")),
        message.get_nested("IFLA_LINKINFO", "IFLA_INFO_KIND") or "",
        message.get_attr("IFLA_MASTER") or 0,
        bytes.fromhex(message.get_attr("IFLA_ADDRESS").replace(":", "")) if has_arp else b"",
    )


def dump_messages(channel: NetlinkSocket, kind: int) -> list[Message]:
    """Read all links or addresses; again if they changed meanwhile. Raises KernelError."""
    for _ in range(MAX_DUMP_ATTEMPTS):
        sequence = channel.reserve(1)
        channel.send(encode_dump(kind, sequence=sequence))
        messages: list[Message] = []
        interrupted = False
        for message in channel.answers(sequence, sequence):
            interrupted = interrupted or bool(message.flags & NLM_F_DUMP_INTR)
            if message.type in (netlink.NLMSG_DONE, netlink.NLMSG_ERROR):
                if number := netlink.outcome(message).errno:
                    raise KernelError("read the links and addresses", number)
                break
            # Copy the payload, because the next datagram overwrites the socket's buffer.
            messages.append(message._replace(payload=memoryview(bytes(message.payload))))
        if not interrupted:
            return messages
    raise KernelError("read the links and addresses", errno.EINTR, "they change all the time")


def execute_changes(channel: NetlinkSocket, changes: Sequence[AddressChange]) -> dict[int, int]:
    return execute_messages(channel, [encode_change(change, sequence=0) for change in changes])


def execute_messages(channel: NetlinkSocket, messages: Sequence[bytes]) -> dict[int, int]:
    """Execute encoded changes in order, and return the errno of those that failed by their position.

    The kernel answers only the failed messages, and the last message because it has NLM_F_ACK. That last
    answer shows that all were executed."""
    first = channel.reserve(len(messages))  # the first of so many sequence numbers
    last = first + len(messages) - 1
    numbered = [netlink.with_sequence(message, number) for number, message in enumerate(messages[:-1], first)]
    numbered.append(netlink.with_sequence(messages[-1], last, netlink.NLM_F_ACK))
    channel.send(b"".join(numbered))
    failed: dict[int, int] = {}
    try:
        for message in channel.answers(first, last):
            number = netlink.outcome(message).errno
            if number:
                failed[message.sequence - first] = number
            if message.sequence == last:
                break
    except ReceiveOverflow:
        raise KernelError("change addresses", errno.ENOBUFS) from None
    return failed


def _wait_announced(listener: NetlinkSocket, addresses: set[Place]) -> None:
    """Wait until the kernel has announced these addresses.

    It announces the removal of an IPv6 address at once, but an addition later, from a work queue
    (addrconf_dad_work).
    """
    deadline = time.monotonic() + ANNOUNCEMENT_TIMEOUT
    poller = select.poll()
    poller.register(listener, select.POLLIN)
    while True:
        for message in listener.notifications():
            if message is None:  # notifications were lost, possibly the awaited ones
                return
            if message.type == RTM_NEWADDR:
                addresses.discard(decode_place(message.payload))
        left = deadline - time.monotonic()
        if not addresses or left <= 0 or not poller.poll(left * 1000):
            return
