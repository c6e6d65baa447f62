"""Only a change by another program has a table read again, and only that table."""

import contextlib
import socket
from ipaddress import ip_address

import pytest
from lab.chain import Chain as Network

from keepalive_py.dataplane.fullnat.snat_table import SnatTable
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Chain, Objects, Set
from keepalive_py.kernel.nft_socket import NftablesMonitor
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.net import Family
from keepalive_py.plan.table import ServiceKey


class CountingTable(NamedTable):
    readings = 0

    def listing(self, *arguments):
        self.readings += 1
        return super().listing(*arguments)


def with_members(*numbers):
    return Objects(
        {"unused": Chain((rule.ACCEPT,))},
        {"members": Set((rule.SOURCE[Family.INET],))},
        {"members": {number.to_bytes(4): MEMBER for number in numbers}},
    )


def members(table):
    return sorted(map(int.from_bytes, table.elements("members")))


@pytest.fixture(scope="module")
def namespace(tmp_path_factory):
    with contextlib.closing(Network(tmp_path_factory.mktemp("node"), "nftables")) as network:
        yield str(network.node.path)


@pytest.fixture
def tables(namespace):
    """Two watched tables, and another program's socket for the first."""
    with contextlib.ExitStack() as stack:
        monitor = stack.enter_context(contextlib.closing(NftablesMonitor(namespace, lambda names: None)))
        first, second, stranger = (
            stack.enter_context(contextlib.closing(CountingTable(name, namespace)))
            for name in ("first", "second", "first")
        )
        for table in (first, second):
            monitor.watch(table)
            table.keep(with_members(1))
            table.readings = 0
        yield first, second, stranger


def test_our_own_changes_have_no_table_read(tables):
    first, second, _ = tables
    first.keep(with_members(2, 3))
    assert members(first) == [2, 3]
    assert (first.repair(), second.repair()) == (False, False)
    assert (first.readings, second.readings) == (0, 0)


def test_a_foreign_change_has_only_its_table_read(tables):
    first, second, stranger = tables
    stranger.keep(with_members(9))
    assert (second.repair(), first.repair()) == (False, True)
    assert members(first) == [1]
    assert second.readings == 0


def test_our_next_change_also_undoes_a_foreign_one(tables):
    first, _, stranger = tables
    stranger.keep(with_members(1, 9))
    first.keep(with_members(1, 2))
    assert members(first) == [1, 2]


def test_changes_without_notifications_are_found_during_a_pause_and_after_it(tables):
    first, second, stranger = tables
    with first.monitor.paused([second]):
        second.keep(with_members(2))
        assert first.is_intact()
        stranger.remove()
        assert first.repair()
        stranger.remove()
    assert first.repair()
    assert members(first) == [1]


def test_lost_notifications_count_for_all_tables(tables):
    first, second, stranger = tables
    with socket.fromfd(first.monitor.fileno(), socket.AF_NETLINK, socket.SOCK_RAW) as duplicate:
        duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    stranger.keep(with_members(*range(1000)))
    assert not second.is_intact()


async def test_the_local_addresses_are_read_again_only_after_a_change(tables, namespace):
    key = ServiceKey(Family.INET, fwmark=1)
    with (
        contextlib.closing(SnatTable(namespace)) as table,
        contextlib.closing(SnatTable(namespace)) as stranger,
    ):
        tables[0].monitor.watch(table)
        for writer, last in ((table, 1), (table, 2), (stranger, 3)):
            pool = (ip_address(f"10.200.0.{last}"),)
            await writer.change(await writer.read(), {key: pool})
            reading = await table.read()
            assert reading.addresses(key) == pool
            assert await table.read() is reading
        stranger.remove()
        assert not (await table.read()).services
