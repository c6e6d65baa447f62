"""The socket for nf_tables: dumps, and transactions that the kernel applies completely or not at all.

The codecs are our own because the set elements of pyroute2 (`NFTSetElem`) have no data, which a map needs.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
from collections.abc import Callable, Iterator, Sequence

from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel.codecs import netlink
from keepalive_py.kernel.codecs import nftables as wire
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket, ReceiveOverflow
from keepalive_py.kernel.raw_tcp import attach

NEEDS = "a kernel with nf_tables (CONFIG_NF_TABLES)"
MAX_RESTARTS = 50  # of a transaction that others keep overtaking
MODULE = "/sys/module/nf_tables"


class _Kernel:
    """Each request for a missing nf_tables makes the kernel run modprobe, so the answer is kept."""

    has_nftables: bool | None = None


def forget_absence() -> None:
    """Ask the kernel again at the next use, in case the module was installed."""
    _Kernel.has_nftables = _Kernel.has_nftables or None


def _note_absence() -> FeatureMissing:
    _Kernel.has_nftables = False
    return FeatureMissing("nf_tables", NEEDS)


class NfTables:
    """A socket for nf_tables. `namespace` is as in `kernel.namespaces.run_in`."""

    needs = "a newer nf_tables, or more of its modules"
    name = ""  # of the table, if it serves one

    def __init__(self, namespace: str | None = None) -> None:
        """Open the socket. Raises FeatureMissing, KernelError."""
        self._socket = _open(namespace)
        self.transactions = 0  # that were applied
        # Called before each transaction. If it returns True, no other may come between the two.
        self.prepare: Callable[[], bool] | None = None

    def close(self) -> None:
        self._socket.close()

    @property
    def port(self) -> int:
        """The number that identifies our requests in notifications."""
        return self._socket.port

    def generation(self) -> int:
        """Return the number that the kernel raises with each transaction, on whichever table."""
        (body,) = self._dump(wire.message(wire.GET_GENERATION, netlink.NLM_F_ACK, b""))
        return int.from_bytes(dict(wire.attributes(body))[1])

    def table_flags(self, family: int = wire.NFPROTO_INET) -> dict[str, int]:
        """Return the flags of all tables of a family, by their names."""
        bodies = self._dump(wire.message(wire.GET_TABLE, netlink.NLM_F_DUMP, b"", family))
        tables = map(wire.TABLE_OF.read, bodies)
        return {wire.text_of(each["table"]): wire.number_in(each, "flags") for each in tables}

    def _dump(self, request: bytes) -> list[bytes]:
        """Return the answers to a dump, or [] if the table does not exist. Raises KeepaliveError."""
        sequence = self._socket.reserve(1)
        self._socket.send(wire.number_messages([request], sequence)[0])
        bodies: list[bytes] = []
        for message in self._answers(sequence, sequence):
            if message.type == netlink.NLMSG_DONE:
                break
            if message.type == netlink.NLMSG_ERROR:
                number = netlink.outcome(message).errno
                if number == errno.EINVAL and not _Kernel.has_nftables and not os.path.exists(MODULE):
                    raise _note_absence()  # nfnetlink has no such subsystem
                # Before Linux 4.16 each family has a module, and no tables until that is loaded.
                if number not in (0, errno.ENOENT, errno.EAFNOSUPPORT):
                    raise self._kernel_error("read the nf_tables table", number)
                break
            bodies.append(bytes(message.payload[netlink.NETFILTER.size :]))
        _Kernel.has_nftables = True
        return bodies

    def transact(self, messages: Sequence[bytes], *, commit: bool = True) -> None:
        """Apply all messages or none; without `commit` the kernel only checks them. Raises KernelError.

        The kernel reports errors in order, and acknowledges the last message.
        """
        if not messages:
            return
        for _ in range(MAX_RESTARTS):
            generation = self.generation() if self.prepare else 0
            is_exclusive = self.prepare is not None and self.prepare()
            if (
                failed := self._send(messages, generation if is_exclusive else 0, commit=commit)
            ) != errno.ERESTART:
                break
        if failed:
            raise self._kernel_error("change the nf_tables table", failed)
        self.transactions += commit

    def _send(self, messages: Sequence[bytes], generation: int, *, commit: bool) -> int:
        """Return the first errno."""
        first = self._socket.reserve(len(messages))
        messages = [*map(wire.without_acknowledgement, messages[:-1]), messages[-1]]
        self._socket.send(
            wire.batch(wire.number_messages(messages, first), first, commit=commit, generation=generation)
        )
        last = first + len(messages) - 1
        failed = 0
        for message in self._answers(first, last):
            failed = failed or netlink.outcome(message).errno
            if failed or message.sequence == last:
                break
        if failed:
            self._socket.drain()
        return failed

    def _answers(self, first: int, last: int) -> Iterator[netlink.Message]:
        try:
            yield from self._socket.answers(first, last)
        except ReceiveOverflow:
            raise KernelError("read the answers of nf_tables", errno.ENOBUFS, "retrying") from None

    def _kernel_error(self, what: str, number: int) -> KernelError:
        if number == errno.ENOENT:
            return KernelError(
                what, number, "the table or a part of it is gone, or the kernel lacks a module"
            )
        needs = f"needs {self.needs}"
        hints = {errno.EPERM: "needs CAP_NET_ADMIN", errno.EOPNOTSUPP: needs, errno.EAFNOSUPPORT: needs}
        return KernelError(what, number, hints.get(number, ""))


class RulesUnsupported(KernelError):
    """The kernel cannot have these rules, so another attempt is useless."""


class NftablesMonitor:
    """Notifies of changes that other programs make to our tables."""

    def __init__(self, namespace: str | None, *ours: NfTables) -> None:
        """Subscribe to the changes. `ours` send our own requests. Raises KeepaliveError, OSError."""
        self._ours = ours
        # A large set in another table has a notification for each element.
        self._names = re.compile(b"|".join(re.escape(table.name.encode() + b"\0") for table in ours))
        self._socket = _open(namespace, groups=1 << (wire.GROUP - 1))
        with socket.fromfd(self.fileno(), socket.AF_NETLINK, socket.SOCK_RAW) as duplicate:
            attach(duplicate, netlink.filter_out_ports([table.port for table in ours]))

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    @contextlib.contextmanager
    def paused(self, changed: Callable[[], None]) -> Iterator[None]:
        """Spare the kernel a notification for each element of a large change of ours. Call `changed`
        afterwards if another program has made any transaction meanwhile. Raises KernelError, OSError."""

        def foreign_transactions() -> int:
            return self._ours[0].generation() - sum(table.transactions for table in self._ours)

        before = foreign_transactions()
        self._socket.set_membership(wire.GROUP, False)
        try:
            yield
        finally:
            self._socket.set_membership(wire.GROUP, True)
        if foreign_transactions() != before:
            changed()

    def read_changes(self) -> bool:
        """Read all notifications, and return whether another process changed our table. Lost
        notifications count as a change."""
        foreign = False
        for message in self._socket.notifications(self._names):
            foreign = foreign or message is None or self._is_foreign(message)
        return foreign

    def _is_foreign(self, message: netlink.Message) -> bool:
        body = bytes(message.payload[netlink.NETFILTER.size :])
        return any(wire.is_ours(body, table.name) for table in self._ours)


def _open(namespace: str | None, groups: int = 0) -> NetlinkSocket:
    if _Kernel.has_nftables is False and not os.path.exists(MODULE):
        raise _note_absence()
    try:
        return NetlinkSocket(NETLINK_NETFILTER, namespace, groups=groups)
    except OSError as error:
        if error.errno in (errno.EPROTONOSUPPORT, errno.EAFNOSUPPORT):
            raise _note_absence() from error
        raise KernelError("open a socket for nf_tables", error.errno or errno.EIO) from error
