"""Replication keeps its properties in generated histories, which notice when one of its rules is taken
away."""

import asyncio
import itertools
import math
import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from unittest import mock

import pytest
from lab.conntrack_model import ESTABLISHED, FIN_WAIT, TIME_WAIT, Conntrack, now
from lab.replication_simulation import (
    CLIENT,
    SETTLE_TIME,
    VIP,
    Connection,
    Violation,
    World,
    describe,
    simulate,
)

from keepalive_py.kernel.codecs.conntrack_changes import RECORDS, extract_client_tuples, extract_server_tuples
from keepalive_py.sessions.replication import entry_rules, sender
from keepalive_py.sessions.replication.entry_rules import UNKNOWN, EndTime
from keepalive_py.sessions.replication.journal import EndReport, Journal
from keepalive_py.sessions.replication.peer import SILENCE_LIMIT, Peer
from keepalive_py.sessions.replication.pending import LINGER_TIME, PendingChanges
from keepalive_py.sessions.replication.reconciler import Reconciler
from keepalive_py.sessions.replication.rules import FORGET_TIME
from keepalive_py.sessions.replication.sender import Sender


def test_the_properties_hold(capsys):
    counts = sum((simulate(seed).counts for seed in range(6)), Counter())
    assert counts["entries inspected"] > 1000
    with capsys.disabled():
        print(f"\n{describe(counts)}")


def test_a_seed_fixes_the_history():
    program = "from lab.replication_simulation import *; w = simulate(3); print(w.counts, w.connections)"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONHASHSEED": "random"}
    world = simulate(3)
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert printed == f"{world.counts} {world.connections}\n"


async def open_one_connection(world):
    """Return the node that has it, the one with its copy, and the connection."""
    owner, buddy, *_ = world.nodes
    for node in world.nodes:
        await node.start()
    await asyncio.sleep(SETTLE_TIME)
    record = RECORDS[4].pack(6, CLIENT, 2000, VIP, 80, owner.local, 2000, bytes((10, 3, 0, 11)), 80, 0)
    owner.kernel.open(record[:-1])
    await asyncio.sleep(1)
    return owner, buddy, record


def test_a_member_that_returns_at_once_learns_at_once_what_has_ended():
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        assert owner.kernel.forward(*extract_server_tuples([record]), "RST")
        await asyncio.sleep(1.8)
        await buddy.stop()
        await asyncio.sleep(0.6)
        assert buddy.kernel.all()
        await buddy.start()
        await asyncio.sleep(1)
        assert buddy.kernel.all() == []

    simulate(0, history)


@pytest.mark.parametrize("is_repeated", [True, False])
@pytest.mark.parametrize(("end", "flag"), [("FIN", "FIN"), ("FIN", ""), ("RST", "FIN")])
def test_an_entry_that_is_fetched_after_the_end_waits_for_the_retransmit(end, flag, is_repeated):
    async def history(world):
        owner, _, record = await open_one_connection(world)
        third, directions = (
            world.nodes[2],
            [*extract_server_tuples([record]), *extract_client_tuples([record])],
        )
        first, second = directions if end == "FIN" else reversed(directions)
        assert owner.kernel.forward(first, end)
        await asyncio.sleep(1.4)
        assert not third.kernel.forward(second, flag)
        await asyncio.sleep(1.6)
        if is_repeated:
            assert third.kernel.forward(second, flag)
        await asyncio.sleep(1)
        may_be_forged = end == "RST" and is_repeated  # a packet has followed the client's reset
        assert [entry.state for entry in third.kernel.all()] == ([FIN_WAIT] if may_be_forged else [])

    simulate(0, history)


def test_the_copy_goes_if_its_connection_has_ended_between_two_replicators():
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        await owner.stop()
        assert owner.kernel.forward(*extract_server_tuples([record]), "RST")
        await owner.start()
        await asyncio.sleep(LINGER_TIME + 1)
        assert buddy.kernel.all() == []

    simulate(0, history)


@pytest.mark.sampled
@pytest.mark.parametrize("rest", [1, 2.5, 4])
def test_the_end_of_a_connection_is_not_repeated_after_the_next_one_was_copied(rest):
    """The copy would be missing for a moment, in which its node can die."""

    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        assert owner.kernel.forward(*extract_server_tuples([record]), "RST")
        await asyncio.sleep(rest)
        owner.kernel.open(record[:-1])
        await asyncio.sleep(1)
        owner.replicator.start_over()
        for _ in range(100):
            await asyncio.sleep(0.05)
            assert buddy.kernel.all()

    simulate(0, history)


@pytest.mark.parametrize("tenths", range(1, 15))
def test_the_next_connection_of_a_port_survives_while_old_copies_are_deleted(tenths):
    """The replicator learns of it only with the next batch of events."""

    async def history(world):
        owner, _, record = await open_one_connection(world)
        assert owner.kernel.forward(*extract_server_tuples([record]), "RST")
        await asyncio.sleep(0.03)
        owner.replicator.start_over()
        await asyncio.sleep(tenths / 10 - 0.01)
        owner.kernel.open(record[:-1])
        for _ in range(100):
            await asyncio.sleep(0.05)
            assert owner.kernel.all()

    simulate(0, history)


def test_a_replicator_closes_at_once_when_a_member_changes_just_then():
    """Otherwise its tasks can outlive the table."""

    async def history(world):
        owner, _, _ = await open_one_connection(world)
        owner.replicator.start_over()
        await asyncio.sleep(1)
        owner.replicator.start_over()
        await asyncio.sleep(0)
        before = now()
        await owner.stop()
        assert now() == before

    simulate(0, history)


@pytest.mark.parametrize("loses_an_entry", [True, False])
def test_a_node_that_is_cut_off_waits_for_the_members_if_it_has_lost_an_entry(loses_an_entry):
    async def history(world):
        owner, _, _ = await open_one_connection(world)
        for seconds in (10, FORGET_TIME + 5):
            world.cut_off = owner.address
            await asyncio.sleep(1)
            if loses_an_entry:
                owner.kernel.destroy(*owner.kernel.all())
            await asyncio.sleep(SILENCE_LIMIT)
            assert owner.replicator.waits_for_members == loses_an_entry
            await asyncio.sleep(seconds)
            assert owner.replicator.waits_for_members == (loses_an_entry and seconds < FORGET_TIME)
            world.cut_off = ""
            await asyncio.sleep(SETTLE_TIME)
            assert not owner.replicator.waits_for_members
            assert owner.kernel.all()

    simulate(0, history)


@pytest.mark.sampled
@pytest.mark.parametrize("tenths", range(10))
@pytest.mark.parametrize("is_restart", [True, False])
def test_a_reset_right_after_an_answer_is_told_whenever_a_member_returns(tenths, is_restart):
    """The kernel gives times in whole seconds. Either the node that saw the reset was away, or the other."""

    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        await (away := buddy if is_restart else owner).stop()
        await asyncio.sleep(tenths / 10)
        assert owner.kernel.forward(*extract_server_tuples([record]))
        assert buddy.kernel.forward(*extract_client_tuples([record]), "RST")
        await asyncio.sleep(3 + tenths / 13)
        await away.start()
        await asyncio.sleep(2)
        assert owner.kernel.all() == []

    simulate(0, history)


@pytest.mark.parametrize("closes_first", [extract_client_tuples, extract_server_tuples])
@pytest.mark.parametrize(("silence", "survives"), [(0, True), (2, True), (5, False)])
def test_a_copy_without_a_timestamp_takes_the_port_of_a_half_closed_connection_only_after_a_silence(
    closes_first, silence, survives
):
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        old = RECORDS[4].pack(
            6, CLIENT, 2000, VIP, 80, buddy.local, 2000, bytes((10, 3, 0, 12)), 80, ESTABLISHED
        )
        await owner.stop()
        assert owner.kernel.forward(*closes_first([record]), "FIN")
        await asyncio.sleep(silence)
        Reconciler(owner.kernel, Journal(), PendingChanges(0.25), Counter(), {owner.local}).add(
            4, {old: UNKNOWN}
        )
        assert owner.kernel.forward(*extract_client_tuples([record])) == (record if survives else old)[:-1]

    simulate(0, history)


@pytest.mark.parametrize("ends_by", [extract_client_tuples, extract_server_tuples])
def test_an_end_that_was_never_reported_heals(ends_by):
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        await asyncio.sleep(SETTLE_TIME)
        assert owner.kernel.forward(*ends_by([record]), "RST")
        owner.kernel.forget_events()
        await asyncio.sleep(13)
        assert buddy.kernel.all() == []

    simulate(0, history)


@pytest.mark.parametrize("delay", [0.01, 0.06, 0.11, 0.16])
def test_a_short_connection_that_a_comparison_has_copied_is_forgotten(delay):
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        short = RECORDS[4].pack(6, CLIENT, 2001, VIP, 80, owner.local, 2001, bytes((10, 3, 0, 11)), 80, 0)
        await asyncio.sleep(delay)
        owner.kernel.open(short[:-1])
        owner.replicator._comparison_requested.set()
        await asyncio.sleep(0.03)
        assert len(buddy.kernel.all()) == 2
        assert owner.kernel.forward(*extract_server_tuples([short]), "RST")
        await asyncio.sleep(LINGER_TIME + 1)
        assert [entry.translation for entry in buddy.kernel.all()] == [record[:-1]]

    simulate(0, history)


def test_a_member_with_a_backlog_does_not_count_as_dead():
    """Each loss would have all tables sent again, which adds to the backlog."""

    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        (stream,) = (each for each in buddy.replicator._server._writers if each.ends[1] == owner.address)
        stream.drain = lambda: asyncio.sleep(0.3)  # for each message
        for _ in range(20):
            owner.replicator._copy_again(extract_server_tuples([record]))
        for _ in range(80):
            await asyncio.sleep(0.1)
            assert owner.replicator.status().buddy == buddy.address

    simulate(0, history)


def test_a_busy_connection_outlives_a_forged_reset_and_is_copied_again():
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        owner.kernel._events.abandoned.extend(extract_server_tuples([record]))  # conntrack has doubted it
        for _ in range(8):
            await asyncio.sleep(0.5)
            assert owner.kernel.forward(*extract_client_tuples([record]))
        for _ in range(30):
            await asyncio.sleep(1)
            assert owner.kernel.all()
            assert buddy.kernel.all()

    simulate(0, history)


def test_a_comparison_leaves_the_port_free_for_a_client_that_repeats_its_syn():
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        buddy.kernel.reopened += extract_server_tuples([record])
        for _ in range(4):
            await asyncio.sleep(0.5)
            owner.replicator.start_over()
            await asyncio.sleep(0.5)
            assert buddy.kernel.all() == []
        await asyncio.sleep(12)  # no SYN has followed, so the first may have been forged
        assert buddy.kernel.all()

    simulate(0, history)


def test_a_connection_that_moves_right_after_a_forged_syn_is_fetched():
    async def history(world):
        _, buddy, record = await open_one_connection(world)
        buddy.kernel.reopened += extract_server_tuples([record])
        await asyncio.sleep(0.5)
        assert not buddy.kernel.forward(*extract_client_tuples([record]))
        await asyncio.sleep(0.2)
        assert buddy.kernel.forward(*extract_client_tuples([record])) == record[:-1]

    simulate(0, history)


@pytest.mark.parametrize("delay", [0, 0.2])
@pytest.mark.parametrize("end", ["abandoned", "closed"])
def test_a_connection_that_has_reset_the_last_one_in_its_handshake_is_copied(end, delay):
    """The server still had that one. The kernel may report SYN and reset a batch later than the begin."""

    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        await asyncio.sleep(2.05)
        owner.kernel.open(record[:-1])
        ends = owner.kernel.read_reopened()
        await asyncio.sleep(delay)
        owner.kernel.reopened += ends
        getattr(owner.kernel._events, end).extend(ends)
        for _ in range(50):
            await asyncio.sleep(0.1)
            assert owner.kernel.all()
            assert buddy.kernel.all()

    simulate(0, history)


@pytest.mark.sampled
@pytest.mark.parametrize("absence", [15, 45, 110])
def test_a_reset_of_the_client_is_reported_by_a_daemon_that_returns_late(absence):
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        assert buddy.kernel.forward(*extract_server_tuples([record]))
        await owner.stop()
        assert owner.kernel.forward(*extract_client_tuples([record]), "RST")
        await asyncio.sleep(absence)
        await owner.start()
        await asyncio.sleep(SETTLE_TIME)
        assert not any(node.kernel.all() for node in world.nodes)

    simulate(0, history)


def test_a_reset_is_passed_on_if_a_copy_arrives_before_the_answer_to_its_question():
    async def history(world):
        _, buddy, record = await open_one_connection(world)
        (copy,) = buddy.kernel.all()
        world.node_of = lambda _: buddy
        world.users[copy.translation] = Connection(2000, 0)
        buddy.kernel.delete(4, *extract_client_tuples([record]))
        assert not buddy.kernel.forward(*extract_client_tuples([record]), "RST")
        buddy.kernel.create(4, copy.record, [copy.timestamp])
        await asyncio.sleep(LINGER_TIME + 1)
        assert not [each for node in world.nodes for each in node.kernel.all() if each.state == ESTABLISHED]

    simulate(0, history)


def test_a_member_that_has_just_missed_an_end_keeps_no_copy_that_was_on_its_way():
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        (copy,) = buddy.kernel.all()
        await buddy.stop()
        buddy.kernel.delete(4, *extract_client_tuples([record]))
        assert owner.kernel.forward(*extract_server_tuples([record]), "RST")
        await asyncio.sleep(0.5)
        await buddy.start()
        await asyncio.sleep(1.2)
        buddy.replicator._reconciler.add(4, {copy.record: copy.timestamp})
        await asyncio.sleep(LINGER_TIME + 1)
        assert buddy.kernel.all() == []

    simulate(next(seed for seed in itertools.count() if len(World(seed).nodes) == 2), history)


@pytest.mark.parametrize("is_reopened", [True, False])
def test_a_closed_connection_replaces_an_older_entry_unless_a_syn_has_just_reopened_that(is_reopened):
    """The entry has its old timestamp until the next batch of events."""

    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        await asyncio.sleep(5.1)
        closed = RECORDS[4].pack(6, CLIENT, 2000, VIP, 80, buddy.local, 2000, bytes(4), 80, TIME_WAIT)
        if is_reopened:
            owner.kernel.open(record[:-1])
        await asyncio.sleep(0.001)
        owner.replicator._reconciler.compare(4, {closed: owner.kernel.now() - 3})
        assert [each.record[:-1] for each in owner.kernel.all()] == [record[:-1]] * is_reopened

    simulate(0, history)


@pytest.mark.parametrize("absence", [10, 10.1, 10.3, 11])
def test_a_node_that_returns_learns_of_the_next_use_of_a_port_before_it_gets_clients(absence):
    async def history(world):
        owner, buddy, record = await open_one_connection(world)
        for ends in (*extract_client_tuples([record]), *extract_server_tuples([record])):
            assert owner.kernel.forward(ends, "FIN")
        owner.kernel.all()[0].expires_at = now() + 40  # as with a privileged port
        await owner.stop()
        await asyncio.sleep(absence)
        buddy.kernel.open(RECORDS[4].pack(6, CLIENT, 2000, VIP, 80, buddy.local, 2000, bytes(4), 80, 0)[:-1])
        await asyncio.sleep(1)
        await owner.start()
        assert [each.state for each in owner.kernel.all()] == [TIME_WAIT]
        await wait_until_complete(owner)
        assert record[:-1] not in [each.translation for each in owner.kernel.all()]

    simulate(0, history)


async def wait_until_complete(node):
    for _ in range(70):
        await asyncio.sleep(0.01)
        if node.replicator.status().is_complete:
            return
    pytest.fail("the start still waits")


def test_a_new_node_does_not_wait_for_members_that_do_not_know_it_yet():
    async def history(world):
        new, *others = world.nodes
        for node in others:
            node.settings = replace(node.settings, members=node.settings.members[1:])
            await node.start()
        await new.start()
        await wait_until_complete(new)
        assert all(each.has_sent_ours for each in new.replicator.status().peers.values())

    simulate(0, history)


def merge_without_timestamps(offered, held, now, *, wants_copies, merge=entry_rules.merge):
    return merge(dict.fromkeys(offered, UNKNOWN), held, now, wants_copies=wants_copies)


MISTAKES = {
    "no member learns of an end": (Sender, "report", lambda *_: None),
    "an end concerns any use of its ports": (Journal, "select_reused", lambda *_: set()),
    "clocks are taken to agree": (Peer, "_correct_offset", lambda *_: None),
    "a leftover keeps its port": (entry_rules, "merge", merge_without_timestamps),
    "all members but the buddy get copies": (sender, "keeps_copies", lambda _, is_buddy: not is_buddy),
}


@pytest.mark.sampled
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_found(mistake):
    def simulate_some():
        for seed in range(10):
            simulate(seed)

    with mock.patch.object(*MISTAKES[mistake]), pytest.raises(Violation):
        simulate_some()


@pytest.mark.parametrize("has_local_addresses", [True, False])
@pytest.mark.parametrize("is_certain", [True, False])
@pytest.mark.parametrize("next_server", [11, 12])
@pytest.mark.parametrize("both_end", [True, False])
async def test_the_newer_use_of_a_port_wins_in_any_order(
    has_local_addresses, is_certain, next_server, both_end
):
    local = bytes((10, 200, 1, 1)) if has_local_addresses else CLIENT
    old, new = (
        RECORDS[4].pack(6, CLIENT, 2000, VIP, 80, local, 2000, bytes((10, 3, 0, server)), 80, ESTABLISHED)
        for server in (11, next_server)
    )
    messages = [
        (old, 1.0),
        (old, EndTime(2, 2)),
        (new, 3.0),
        (new, EndTime(4, 4)) if both_end else (old, 1.1),
    ]
    for order in itertools.permutations(messages):
        kernel, journal = Conntrack(), Journal()
        reconciler = Reconciler(kernel, journal, PendingChanges(0.25), Counter(), {local} - {CLIENT})
        for record, time in order:
            if isinstance(time, EndTime):
                journal.add(EndReport(extract_server_tuples([record]), time, is_certain))
                reconciler.delete_ended(*journal.take(math.inf))
            else:
                assert reconciler.add(4, {record: time})[1] == []
        assert [(each.record, each.timestamp) for each in kernel.all()] == (
            [] if both_end else [(new, 3.0)]
        ), order


def test_a_node_may_not_stop_while_its_routine_comparison_fails():
    async def history(world):
        owner, _, _ = await open_one_connection(world)
        assert owner.replicator.status().is_copied
        has_failed = asyncio.Event()

        async def fail(*_, **__):
            has_failed.set()
            raise OSError("cannot read the connections")

        with mock.patch.object(owner.replicator, "_send_table", fail):
            await has_failed.wait()
            assert not owner.replicator.status().is_copied
        await asyncio.sleep(SETTLE_TIME)
        assert owner.replicator.status().is_copied

    simulate(0, history)
