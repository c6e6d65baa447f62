"""Links and addresses of a real kernel, in a network namespace of their own."""

from __future__ import annotations

import asyncio
import errno
import select
from collections.abc import Iterator
from ipaddress import ip_address

import pytest
from lab.needs import NAMESPACES
from until import until

from keepalive_py.errors import KernelError
from keepalive_py.kernel import links
from keepalive_py.kernel.address_watch import AddressWatch
from keepalive_py.kernel.codecs.rtnetlink import VIRTUAL, AddressChange
from keepalive_py.kernel.links import Listener, Rtnetlink
from keepalive_py.lab.namespace import Namespace

needs_root = pytest.mark.needs(NAMESPACES, "ip")
V4, V6 = ip_address("192.0.2.1"), ip_address("2001:db8::1")


@pytest.fixture
def home() -> Iterator[Namespace]:
    made = Namespace("links")
    yield made
    made.close()


@pytest.fixture
def kernel(home: Namespace) -> Iterator[Rtnetlink]:
    made = Rtnetlink()
    assert home.run(made.run(made.links)).keys() == {"lo"}, "the worker is in the namespace of its caller"
    yield made
    made.close()


def test_the_loopback_address_is_read_without_privileges() -> None:
    assert ip_address("127.0.0.1") in {entry.address for entry in Rtnetlink().addresses()}


async def test_the_event_loop_goes_on_while_a_call_blocks() -> None:
    kernel = Rtnetlink()
    released = asyncio.Event()
    loop = asyncio.get_running_loop()

    def block() -> None:
        asyncio.run_coroutine_threadsafe(released.wait(), loop).result(10)

    blocked = loop.create_task(kernel.run(block))
    await asyncio.sleep(0)
    released.set()
    await blocked
    kernel.close()


@needs_root
def test_links_with_their_kind_master_and_carrier(home: Namespace, kernel: Rtnetlink) -> None:
    home.ip("link add b0 type bridge", "link add v0 type veth peer name v1", "link set v0 master b0 up")

    def state() -> tuple[object, ...]:
        found = home.run(kernel.run(kernel.links))
        link = found["v0"]
        return link.kind, link.up, link.carrier, link.master == found["b0"].ifindex

    assert state() == ("veth", True, False, True)
    home.ip("link set v1 up")
    assert state() == ("veth", True, True, True)


@needs_root
def test_an_interface_that_exists_is_set_up(home: Namespace, kernel: Rtnetlink) -> None:
    home.ip("link add v0 type veth peer name v1")

    home.run(kernel.run(kernel.ensure_dummy, "v0"))

    assert home.run(kernel.run(kernel.links))["v0"].up


@needs_root
def test_an_unknown_neighbour_is_none(home: Namespace, kernel: Rtnetlink) -> None:
    home.ip("link add v0 type veth peer name v1", "link set v0 up")
    index = home.run(kernel.run(kernel.links))["v0"].ifindex
    home.ip(f"neigh add {V4} lladdr 02:00:00:00:00:01 dev v0")

    known = home.run(kernel.run(kernel.neighbour, V4, index))

    assert known is not None
    assert known.state & links.NUD_REACHED
    assert home.run(kernel.run(kernel.neighbour, V6, index)) is None


@needs_root
def test_a_failed_change_does_not_stop_the_others(home: Namespace, kernel: Rtnetlink) -> None:
    index = home.run(kernel.run(kernel.links))["lo"].ifindex
    changes = [AddressChange(V4, index, VIRTUAL), AddressChange(V4, index, VIRTUAL), AddressChange(V6, index)]
    changes += [AddressChange(ip_address(0xC6120000 + number), index, VIRTUAL) for number in range(300)]

    failed = home.run(kernel.run(kernel.change_addresses, changes))

    assert failed == {1: errno.EEXIST, 2: errno.EADDRNOTAVAIL}
    found = home.run(kernel.run(kernel.addresses))
    assert sum(entry.proto == VIRTUAL.proto for entry in found) == 301


@needs_root
def test_a_refusal_of_the_kernel_has_its_errno(home: Namespace, kernel: Rtnetlink) -> None:
    with pytest.raises(KernelError) as refused:
        home.run(kernel.run(kernel.ensure_dummy, "a-name-that-is-too-long"))
    assert refused.value.errno in (errno.EINVAL, errno.ERANGE)


@needs_root
def test_a_listener_whose_queue_overflowed_goes_on(home: Namespace) -> None:
    listener = home.call(Listener)
    for _ in range(2):
        home.ip(*(f"addr {verb} 192.0.2.{number} dev lo" for verb in ("add", "del") for number in range(200)))
        assert home.call(readable, listener)
        listener.drain()
        assert not home.call(readable, listener)
    listener.close()


def readable(listener: Listener) -> bool:
    return bool(select.select([listener], [], [], 0)[0])


@pytest.mark.slow
@needs_root
def test_ha_suspend_follows_the_addresses(home: Namespace) -> None:
    seen: list[frozenset[object]] = []

    async def follow() -> None:
        watch = AddressWatch(seen.append, Rtnetlink())
        await watch.start()
        assert ip_address("127.0.0.1") in watch.known
        for change, present in (("add", True), ("del", False)):
            await asyncio.to_thread(home.ip, f"addr {change} {V4}/32 dev lo")
            await until(lambda: bool(seen) and (V4 in seen[-1]) is present)  # noqa: B023
        watch.close()

    asyncio.run(asyncio.to_thread(home.run, follow()))
