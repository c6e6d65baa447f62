"""Answers of the nf_tables of Linux 3.10.0-514.el7."""

import errno
from types import SimpleNamespace

import pytest

from keepalive_py.errors import KernelError
from keepalive_py.kernel import nft_socket
from keepalive_py.kernel.codecs import netlink


def answering(number, monkeypatch):
    answer = SimpleNamespace(type=netlink.NLMSG_ERROR)
    channel = SimpleNamespace(reserve=lambda _: 1, send=len, answers=lambda *_: [answer])
    monkeypatch.setattr(nft_socket, "_open", lambda *_: channel)
    monkeypatch.setattr(nft_socket._Kernel, "has_nftables", True)
    monkeypatch.setattr(netlink, "outcome", lambda _: netlink.Outcome(number, ""))
    return nft_socket.NfTables(None)


def test_a_family_whose_module_is_not_loaded_has_no_tables(monkeypatch):
    assert answering(errno.EAFNOSUPPORT, monkeypatch).table_flags() == {}


def test_another_error_is_not_taken_for_that(monkeypatch):
    with pytest.raises(KernelError, match="CAP_NET_ADMIN"):
        answering(errno.EPERM, monkeypatch).table_flags()
