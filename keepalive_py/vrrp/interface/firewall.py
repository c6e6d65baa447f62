"""Packet filters of VRRP: `no_accept`, and what the kernel would send by itself from a VMAC."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from ipaddress import ip_address

from keepalive_py.errors import FeatureMissing, KeepaliveError
from keepalive_py.kernel.codecs.nft_virtual_addresses import Table
from keepalive_py.kernel.nft_socket import NfTables
from keepalive_py.net import Family, family_of
from keepalive_py.system import log
from keepalive_py.system.log import LogOnce
from keepalive_py.vrrp.interface.wanted import Filters

NO_NF_TABLES = (errno.EPROTONOSUPPORT, errno.EOPNOTSUPP, errno.EAFNOSUPPORT)


class Firewall:
    """The tables exist while there is something to filter, and each change replaces a table as a whole. All
    methods block."""

    def __init__(self) -> None:
        self._socket: NfTables | None = None
        self._logged = LogOnce()

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def write(self, name: str, filters: Filters) -> None:
        """Make the tables of this name have exactly these filters, whatever they had."""
        everything = [(ip_address(packed), index) for index, packed, _ in filters.dropped]
        for family in Family:
            table = Table(name, family)
            dropped = sorted({entry for entry in everything if family_of(entry[0]) is family})
            vmacs = dict(filters.vmacs if family is Family.INET else filters.vmacs6)
            messages = table.create(dropped)
            if not dropped and not vmacs:  # only a table that exists can be deleted
                self._transact([messages[0], table.delete()], "a table may stay", is_cleanup=True)
            elif not vmacs or not self._transact(
                [*messages, *table.silence(vmacs, [place[:2] for place in filters.copies])],
                "switches may learn a VMAC",
            ):
                effect = "no_accept has no effect" if dropped else "old filters may stay"
                self._transact(messages, effect, is_cleanup=not dropped)

    def _transact(self, messages: Sequence[bytes], effect: str, *, is_cleanup: bool = False) -> bool:
        """Execute the messages. Log an error with its effect, and return False. A kernel without nf_tables
        has nothing to clean up."""
        try:
            if self._socket is None:
                self._socket = NfTables()
            self._socket.transact(messages)
        except (KeepaliveError, OSError) as error:
            is_absent = isinstance(error, FeatureMissing) or getattr(error, "errno", 0) in NO_NF_TABLES
            if not (is_cleanup and is_absent) and self._logged.is_new(effect):
                log.warning(f"VRRP: {error}: {effect}")
            return False
        return True
