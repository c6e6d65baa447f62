"""Access lists with the nftables dataplane."""

from types import SimpleNamespace

from lab.access_cases import *  # noqa: F403
from lab.access_cases import ALLOW, NUMBERS, expect, group
from lab.chain import VIP, service

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.dataplane.access.component import AccessLists
from keepalive_py.dataplane.capabilities import Capabilities
from keepalive_py.dataplane.table_reconciler import TableReconciler
from keepalive_py.plan.fwmarks import FwmarkAllocation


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
