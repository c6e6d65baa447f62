"""Which waiting clients get the reset that makes them repeat their SYN."""

import asyncio
import contextlib
from ipaddress import ip_address
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from test_detector_limits import REFUSED, Node, service

from keepalive_py.health.verdict import PASSED
from keepalive_py.kernel.codecs.nft_frame import encode_endpoint
from keepalive_py.observer import hurry
from keepalive_py.observer.waiting_clients import Handshake

CLIENT, VIP = ip_address("198.51.100.7"), ip_address("192.0.2.1")
DEAD, OTHER = Node().targets


def attempt(port):
    return CLIENT.packed, port, VIP.packed, 80


def test_only_the_first_syn_of_a_linux_client_without_an_entry_is_chosen(monkeypatch):
    chosen, other_system, repeated, at_other_server, established, ambiguous = range(1, 7)
    waiting = [(port, DEAD) for port in (chosen, other_system, repeated, established, ambiguous)]
    waiting += [(repeated, OTHER), (at_other_server, OTHER)]
    from_linux = [(port, 80) for port in range(1, 7) if port != other_system] + [(ambiguous, 443)]
    elements = {encode_endpoint(CLIENT, own) + encode_endpoint(VIP, port) for own, port in from_linux}
    monkeypatch.setattr(hurry.flows, "without_entry", lambda attempts: set(attempts) - {attempt(established)})
    handshakes = [Handshake(encode_endpoint(CLIENT, port), target, 100) for port, target in waiting]
    table = SimpleNamespace(keys=lambda name: elements)
    assert hurry.choose(table, handshakes, {DEAD}) == {attempt(chosen): handshakes[0]}


@pytest.fixture
async def sender(virtual_clock, monkeypatch):
    """`send` takes the age of each client by its port. `sent` has the time of each reset by its port."""
    sent, resets = [], hurry.Resets()
    raw = SimpleNamespace(
        sendto=lambda packet, _: sent.append((int.from_bytes(packet[22:24]), virtual_clock.elapsed))
    )
    monkeypatch.setattr(hurry, "_raw_socket", lambda *_: contextlib.nullcontext(raw))
    monkeypatch.setattr(hurry, "time", SimpleNamespace(monotonic=lambda: virtual_clock.elapsed))

    async def send(ages, still_wanted=list, then=0.4):
        sent.clear()
        began = virtual_clock.elapsed
        chosen = {attempt(port): Handshake(b"%d" % port, DEAD, began - age) for port, age in ages.items()}
        task = asyncio.create_task(resets.send(chosen, None, still_wanted))
        await virtual_clock.advance(then)
        await task
        return [(port, round(moment - began, 2)) for port, moment in sent]

    return send


async def test_the_resets_follow_each_other_twice_as_fast_as_the_clients_have(sender):
    assert await sender({1: 0.1, 2: 0.504, 3: 0.3, 4: 0.61}) == [(2, 0), (3, 0.1), (1, 0.2)]


async def test_a_client_gets_one_reset_and_none_that_is_no_longer_wanted(sender):
    def without_second(handshakes):
        return [handshake for handshake in handshakes if handshake.client != b"2"]

    assert await sender({1: 0, 2: 0}, without_second, then=0.1) == [(1, 0)]
    assert await sender({1: 0.1, 2: 0.1}) == [(2, 0)]


async def test_the_rate_of_resets_is_limited(sender):
    assert len(await sender(dict.fromkeys(range(1, 1200), 0))) == hurry.MAX_RESETS
    assert await sender({2000: 0}, then=0.7) == []
    assert await sender({2001: 0}) == [(2001, 0)]


async def test_without_raw_sockets_no_reset_is_sent_and_nothing_is_raised(sender, monkeypatch):
    monkeypatch.setattr(hurry, "_raw_socket", Mock(side_effect=PermissionError))
    assert await sender({1: 0}) == []


def eject(node, dead, answering):
    node.suspect(dead)
    node.result(dead, REFUSED)
    for other in answering:
        node.result(other, PASSED)
    node.result(dead, REFUSED)
    assert dead in node.ejected()


def is_hurried(node, target, unwritten=()):
    return node.detector.with_trusted_pools([target], unwritten, node.now) == [target]


def test_nobody_is_hurried_while_another_server_of_the_pool_is_suspected_or_still_in_the_table():
    node = Node(service((1, 2, 3)))
    dead, good, doubtful = node.targets
    eject(node, dead, [good])
    assert not is_hurried(node, dead)
    node.result(doubtful, PASSED)
    assert is_hurried(node, dead)
    assert not is_hurried(node, dead, unwritten=[doubtful])


def test_a_suspect_in_another_pool_does_not_matter():
    node = Node(service((1, 2)), service((3, 4), virtual="192.0.2.2"))
    node.suspect(node.targets[2])
    eject(node, node.targets[0], [node.targets[1]])
    assert is_hurried(node, node.targets[0])


def test_nobody_is_hurried_if_one_pool_has_to_keep_the_server():
    node = Node(service((1, 2)), service((1,), virtual="192.0.2.2"))
    eject(node, node.targets[0], [node.targets[1]])
    assert not is_hurried(node, node.targets[0])


@pytest.mark.parametrize(("size", "expected"), [(21, True), (22, False)])
def test_two_fresh_failures_may_not_be_all_in_a_pool_that_is_only_sampled(size, expected):
    node = Node(service(range(1, size + 1)))
    for dead in node.targets[:2]:
        eject(node, dead, [target for target in node.targets if target not in (dead, *node.ejected())])
    assert is_hurried(node, node.targets[1]) is expected
