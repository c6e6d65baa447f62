"""Access lists with the nftables dataplane."""

import contextlib
import errno
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from lab.access_cases import *  # noqa: F403
from lab.access_cases import ALLOW, DENY, NUMBERS, expect, group
from lab.chain import VIP, service

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.dataplane.access.component import AccessLists
from keepalive_py.dataplane.capabilities import Capabilities
from keepalive_py.dataplane.nftables.table import ServiceTable
from keepalive_py.dataplane.table_reconciler import TableReconciler
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import ACCESS_COPY, ACCESS_TABLE
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.plan.table import Service, ServiceEntry, ServiceKey


def test_a_service_that_leaves_is_closed_until_the_table_has_followed(chain):
    """A reload prepares the lists, and then writes the table. This one stops in between."""
    chain.add_clients(4, NUMBERS)
    chain.run(group("allow", "10.1.0.16"), service(4, 80, ALLOW, method="NAT"))
    chain.daemon.kill()
    expect(chain, [16], VIP[4])
    writer = SimpleNamespace(dataplane=SimpleNamespace(name="nftables"), mirror=SimpleNamespace(present={}))
    lists = AccessLists(writer, FwmarkAllocation, Capabilities("nftables"), TableReconciler(writer.dataplane))
    files = Documents({"/lb.conf": service(4, 81, method="NAT")})
    chain.node.run(lists.prepare(load("/lb.conf", files, ReadOptions(), REGISTRY).config))
    try:
        expect(chain, [], VIP[4])
    finally:
        chain.node.run(lists.close(keep_table=True))


@pytest.mark.parametrize("failing", [ACCESS_COPY, ACCESS_TABLE], ids=["copy", "main"])
def test_the_former_list_holds_if_the_next_is_filled_only_in_part(chain, monkeypatch, failing):
    chain.add_clients(4, NUMBERS)
    chain.run(group("deny", "10.1.0.16-19"), service(4, 80, DENY, method="NAT"))
    chain.daemon.kill()
    writer = SimpleNamespace(
        dataplane=SimpleNamespace(name="nftables"),
        mirror=SimpleNamespace(present={}),
        mark_all_dirty=lambda: None,
    )
    lists = AccessLists(writer, FwmarkAllocation, Capabilities("nftables"), TableReconciler(writer.dataplane))
    many = (f"10.50.{n // 100}.{n % 100 * 2}" for n in range(20_000))
    text = group("deny", "10.1.0.16-17", *many) + service(4, 80, DENY, method="NAT")
    config = load("/lb.conf", Documents({"/lb.conf": text}), ReadOptions(), REGISTRY).config
    fill = NamedTable.transact_in_parts

    def fill_half(table, steps):
        steps = list(steps)
        if table.name != failing:
            return fill(table, steps)
        fill(table, steps[: len(steps) // 2])
        raise OSError(errno.ENOMEM, "no memory")

    try:
        with monkeypatch.context() as patch:
            patch.setattr(NamedTable, "transact_in_parts", fill_half)
            chain.node.run(lists.prepare(config))
        assert lists.withheld()
        expect(chain, range(20, 32), VIP[4])
        chain.node.run(lists.configure(config))
        assert not lists.withheld()
        expect(chain, range(18, 32), VIP[4])
    finally:
        chain.node.run(lists.close(keep_table=True))


def test_services_without_a_list_are_written_before_the_lists_are_restored(chain):
    guarded, free = (ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address(VIP[4]), n)) for n in (80, 81))

    def write():
        present_at_restore = []
        with contextlib.closing(ServiceTable()) as table:
            table.has_list = lambda key: key == guarded
            table.restore_lists = lambda: present_at_restore.append(set(table.contents.services))
            assert table.change({key: ServiceEntry(Service(key)) for key in (guarded, free)}) == {}
            return present_at_restore, set(table.contents.services)

    assert chain.node.call(write) == ([{free}], {guarded, free})
