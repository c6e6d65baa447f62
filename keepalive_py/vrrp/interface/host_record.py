"""Sysctls that we have changed and what we may have added, so that both can be undone after a crash."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.address_ownership import Ownership, boot_id
from keepalive_py.kernel.codecs.rtnetlink import encode_link_setting
from keepalive_py.kernel.interface_table import InterfaceTable, Place
from keepalive_py.kernel.links import execute_messages
from keepalive_py.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from keepalive_py.system import log, stored_files
from keepalive_py.system.atomic_write import read_setting, write_setting
from keepalive_py.system.stored import Format, Json, typed
from keepalive_py.vrrp.interface.wanted import Claims, parse_claims

FILE: Final = Format("vrrp-host.json", 2)
ADDRESS_FILE: Final = "vrrp.json"  # earlier versions have their addresses there, with links by name
INHERITED_FILE: Final = "vrrp-inherited.json"  # and there those from keepalived, which have no mark
MAX_DISK_WAIT: Final = 0.5  # s
SYSCTLS: Final = "/proc/sys/net"


class HostRecord:
    """`originals` has the values before our change by path below /proc/sys/net. All methods block."""

    def __init__(self, directory: str) -> None:
        self.originals: dict[str, str] = {}
        self.claims = Claims()
        self._directory = directory
        self._disk = ThreadPoolExecutor(1, "record")
        self._earlier = Ownership(directory, ADDRESS_FILE)
        self._inherited = Ownership(directory, INHERITED_FILE)

    def load(self, table: InterfaceTable) -> Claims:
        """Read the record of this boot."""
        try:
            self.originals, self.claims = stored_files.load(self._directory, FILE, _parse) or ({}, Claims())
            self._earlier.load()
            self._inherited.load()
        except OSError as error:
            log.warning(f"Cannot read what VRRP has changed before: {error}; some of it may stay")
        self.claims = self.claims.join(Claims(addresses=_present(self._earlier, table)))
        return self.claims

    def inherited(self, table: InterfaceTable) -> frozenset[Place]:
        return _present(self._inherited, table)

    def save(self) -> None:
        """Write the record before the host is changed. A disk that hangs does not hold the change back."""
        if self._directory:
            record = {"boot_id": boot_id(), "sysctls": dict(self.originals), **self.claims.export()}
            with contextlib.suppress(TimeoutError):
                self._disk.submit(self._write, record).result(MAX_DISK_WAIT)

    def _write(self, record: Json) -> None:
        try:
            stored_files.save(self._directory, FILE, record)
            self._earlier.replace_all({})
            self._inherited.replace_all({})
        except OSError as error:
            log.warn_ratelimited(f"Cannot save the list of settings that VRRP changed: {error}")

    def apply_sysctls(self, wanted: Mapping[str, int]) -> None:
        """Set these values, and restore all others that we have changed."""
        if unfiltered := {name.split("/")[2] for name in wanted if name.endswith("/rp_filter")}:
            wanted = {**wanted, **dict(_reverse_path_filters(unfiltered, self.originals))}
        changed = {
            name: text for name in wanted if (text := read_sysctl(name)) not in ("", str(wanted[name]))
        }
        if changed:
            self.originals = {**changed, **self.originals}
            self.save()
        for _ in range(2):  # a new value of `default` changes interfaces that were never set
            for name, value in wanted.items():
                if read_sysctl(name) not in ("", str(value)):
                    _write_sysctl(name, str(value))
        restored = [name for name in self.originals if name not in wanted]
        for name in restored:
            _write_sysctl(name, self.originals.pop(name))
        if restored:
            self.save()


def _present(record: Ownership, table: InterfaceTable) -> frozenset[Place]:
    return frozenset(
        place
        for place, entry in table.places.items()
        if record.owns(entry.address, table.names.get(entry.ifindex, ""))
    )


def _parse(record: Json) -> tuple[dict[str, str], Claims]:
    if typed(record["boot_id"], str) != boot_id():
        return {}, Claims()
    return {name: str(int(value)) for name, value in record["sysctls"].items()}, parse_claims(record)


def _reverse_path_filters(
    excepted: Collection[str], originals: Mapping[str, str]
) -> Iterator[tuple[str, int]]:
    """Move the value of `all` to each interface: the kernel uses the maximum of both, so `all` would apply to
    the macvlans, too."""

    def original(interface: str) -> int:
        path = f"ipv4/conf/{interface}/rp_filter"
        return int(originals.get(path) or read_sysctl(path) or 0)

    if original("all"):
        yield "ipv4/conf/all/rp_filter", 0
        for name in os.listdir(f"{SYSCTLS}/ipv4/conf"):
            if name not in {"all", *excepted}:
                yield f"ipv4/conf/{name}/rp_filter", max(original("all"), original(name))


@contextlib.contextmanager
def promoting_secondaries(interfaces: Collection[str]) -> Iterator[None]:
    """Keep the kernel from deleting all IPv4 addresses of a subnet with its first one."""
    names = (f"ipv4/conf/{interface}/promote_secondaries" for interface in interfaces)
    changed = [name for name in names if read_sysctl(name) == "0"]
    for name in changed:
        _write_sysctl(name, "1")
    try:
        yield
    finally:
        for name in changed:
            _write_sysctl(name, "0")


def read_sysctl(name: str) -> str:
    """Return the value, or "" if this kernel or the interface does not have it."""
    try:
        return read_setting(f"{SYSCTLS}/{name}")
    except OSError:
        return ""


def _write_sysctl(name: str, value: str) -> None:
    try:
        write_setting(f"{SYSCTLS}/{name}", value)
    except FileNotFoundError:
        return  # the interface does not exist any more
    except OSError as error:
        if not _write_by_netlink(name, value):
            log.warn_ratelimited(f"Cannot set {name} to {value}: {error.strerror}")


def _write_by_netlink(name: str, value: str) -> bool:
    """Change a setting of an interface without /proc/sys, which is read-only in a container."""
    *_, interface, setting = name.split("/")
    try:
        message = encode_link_setting(socket.if_nametoindex(interface), setting, int(value))
        with NetlinkSocket(NETLINK_ROUTE) as channel:
            return not execute_messages(channel, [message])
    except (KeyError, KeepaliveError, OSError):
        return False
