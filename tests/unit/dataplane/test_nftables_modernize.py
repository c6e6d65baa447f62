"""Updating the nftables table of an earlier release."""

import errno
from ipaddress import IPv4Address
from unittest import mock

from structlog.testing import capture_logs

from keepalive_py.dataplane.nftables import services
from keepalive_py.dataplane.nftables.table import ServiceTable
from keepalive_py.kernel import nft_socket
from keepalive_py.kernel.codecs.nft_frame import kind_of
from keepalive_py.kernel.nft_table import Listing
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import Service, ServiceEntry, ServiceKey


def test_a_refused_frame_is_tried_once_and_updated_by_the_next_change(monkeypatch):
    monkeypatch.setattr(nft_socket, "_open", lambda *_: mock.Mock(send_buffer=1 << 20))
    table = ServiceTable()
    send = mock.Mock(return_value=errno.ENOMEM)
    monkeypatch.setattr(table, "_send", send)
    monkeypatch.setattr(table, "listing", Listing)
    monkeypatch.setattr(table, "foreign_changes", nft_socket.ChangeCount)
    key = ServiceKey(Family.INET, Protocol.TCP, Endpoint(IPv4Address("192.0.2.1"), 80))
    entry = ServiceEntry(Service(key))
    table.contents.kinds = frozenset({kind_of(key)})
    table.contents.services[key] = services.place(entry, number=0)
    table.contents.has_shortcuts = False

    with capture_logs() as lines:
        table.modernize()
    assert "shared rules" in lines[0]["event"]
    assert (send.call_count, table.contents.has_shortcuts) == (1, False)

    send.return_value = 0
    assert table.change({key: entry}) == {}
    assert (send.call_count, table.contents.has_shortcuts) == (2, True)
