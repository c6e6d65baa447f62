"""Run the daemon with the answers of another kernel. The packets are those of the real one.

    python -m lab.imitated_kernel KIND ARGUMENT...

The answers are those of Linux 3.10.0-514.el7: it has no eBPF, and its nf_tables, if installed, refuses our
rules in three ways. With the FULLNAT patches it also lacks IPv6 and `mh`; its messages for local addresses
are in tests/unit/dataplane/test_fullnat_kernel.py. Each refused request prints REFUSED.
"""

import errno
import os
import runpy
import socket
import sys

from keepalive_py.dataplane.fullnat import patched_kernel
from keepalive_py.kernel import modules, nft_socket
from keepalive_py.kernel.codecs.ipvs import Command, decode_key
from keepalive_py.kernel.codecs.netlink import Outcome
from keepalive_py.kernel.generic_netlink import GenericNetlink
from keepalive_py.kernel.netlink import NETLINK_NETFILTER
from keepalive_py.kernel.nft_socket import NfTables
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.sessions import kernel as sessions
from lab import old_kernel

REFUSED = "The imitated kernel refuses a request"


def on_kernel(kind):
    class Imitating(KeepalivePy):
        def command(self):
            path = f"PYTHONPATH={os.path.dirname(os.path.dirname(__file__))}"
            return ["env", path, sys.executable, "-m", __name__, kind, *super().command()[1:]]

    return Imitating


def refuse(number):
    os.write(2, f"{REFUSED}\n".encode())
    return number


def without_nftables():
    def audit(event, arguments):
        if event == "socket.__new__" and arguments[1::2] == (socket.AF_NETLINK, NETLINK_NETFILTER):
            raise OSError(refuse(errno.EPROTONOSUPPORT), os.strerror(errno.EPROTONOSUPPORT))

    sys.addaudithook(audit)
    nft_socket.MODULE = "/nonexistent"


def old_nftables():
    def send(_, messages, *__, **___):
        answers = {b"dynset": errno.EOPNOTSUPP, b"numgen": errno.ENOENT, b"queue": errno.ENOENT}
        return refuse(next((n for name, n in answers.items() if name in b"".join(messages)), errno.ERANGE))

    NfTables._send = send


def patched():
    async def exists(module):
        return module not in ("ip_vs_mh", "ip_vs_pe_sip")

    def run_without_ipv6(kernel, command, payload=b""):
        if (
            command == Command.GET_SERVICE
            and decode_key(memoryview(bytes(4) + payload)).family == socket.AF_INET6
        ):
            return Outcome(errno.EAFNOSUPPORT, "")
        return run(kernel, command, payload)

    run, GenericNetlink.run = GenericNetlink.run, run_without_ipv6
    modules.exists, modules.may_need_loading = exists, lambda _: True
    patched_kernel.forwarder_of = lambda _: patched_kernel.NAME
    sessions.has_kernel_fullnat = lambda: True


if __name__ == "__main__":
    {each.__name__: each for each in (without_nftables, old_nftables, patched)}[sys.argv.pop(1)]()
    old_kernel.restrict((3, 17))  # before eBPF; with getrandom(2), which OpenSSL expects of this uname
    runpy.run_module("keepalive_py", run_name="__main__")
