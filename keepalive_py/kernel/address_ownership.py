"""A record of the addresses that the daemon has added, so that it can remove them even after a crash.

Each address is written to a file in the state directory before it is added. An address is ours if that file
lists it for its interface, or if it is on one of our interfaces and has our tag in the kernel (IFA_PROTO,
since Linux 5.18). The file is valid for one boot only: addresses do not survive a reboot, and another program
may add the same address afterwards.

The file also lists the *adopted* addresses: addresses that the host already had, and that the daemon now
manages as its own. Each is listed with its original interface. So they can be withdrawn after a crash, and
given back.

A disk that stalls or fails keeps no address from moving: the record in memory is used, and the file is
written later.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final

from keepalive_py.net import Address, parse_address
from keepalive_py.system import disk, stored_files
from keepalive_py.system.atomic_write import read_setting
from keepalive_py.system.stored import Format, Json, parse_each, typed

FILE: Final = Format("announcer.json", version=2)
BOOT_ID: Final = "/proc/sys/kernel/random/boot_id"

InterfacesByAddress = Mapping[Address, frozenset[str]]
NamedPlace = tuple[Address, str]  # an address on the interface of that name


class Ownership:
    """The record of our addresses and the interfaces that they may be on.

    `directory` is the state directory. If it is "", no file is written, and the record ends with the process.
    """

    def __init__(self, directory: str, file: str = FILE.name) -> None:
        self.path = f"{directory}/{file}" if directory else None
        self._directory = directory
        self._file = FILE.named(file)
        self.places: dict[Address, frozenset[str]] = {}
        self.adopted: frozenset[NamedPlace] = frozenset()
        self._last_write: disk.Job[None] | None = None

    def load(self) -> None:
        """Read the record of this boot. Raises OSError."""
        self.places = {}
        self.adopted = frozenset()
        if self.path is not None:
            load = partial(stored_files.load, self._directory, self._file, _parse)
            if record := disk.call(self.path, load, wait=disk.STALL_TIME):
                self.places, self.adopted = record

    @property
    def is_saved(self) -> bool:
        write = self._last_write
        return write is None or (write.is_done and write.error is None)

    def interfaces(self) -> frozenset[str]:
        return frozenset(name for names in self.places.values() for name in names)

    def owns(self, address: Address, interface: str) -> bool:
        return interface in self.places.get(address, ())

    def claim(self, added: Iterable[tuple[Address, str]]) -> None:
        """Record addresses before they are added. Raises OSError."""
        after = dict(self.places)
        for address, name in added:
            after[address] = after.get(address, frozenset()) | {name}
        self._write(after, self.adopted)

    def replace_all(self, present: InterfacesByAddress, adopted: Iterable[NamedPlace] = ()) -> None:
        """Record that exactly these addresses are present. Raises OSError."""
        self._write(dict(present), frozenset(adopted))

    def _write(self, after: dict[Address, frozenset[str]], adopted: frozenset[NamedPlace]) -> None:
        """The record in memory changes even if this raises OSError. The next call then writes again."""
        has_failed = self._last_write is not None and self._last_write.error is not None
        write = None
        if self.path is not None and (after != self.places or adopted != self.adopted or has_failed):
            addresses = {str(address): sorted(names) for address, names in after.items() if names}
            record: Json = {"boot_id": boot_id(), "addresses": addresses}
            if adopted:
                record["adopted"] = sorted([str(address), name] for address, name in adopted)
            write = self._last_write = stored_files.start_save(self._directory, self._file, record)
        self.places = after
        self.adopted = adopted
        if write is not None and write.wait(disk.BRIEF_WAIT):
            write.result()  # raises the error of the write, if any


def _parse(record: Json) -> tuple[dict[Address, frozenset[str]], frozenset[NamedPlace]]:
    if typed(record["boot_id"], str) != boot_id():
        return {}, frozenset()
    places = parse_each(record["addresses"].items(), _parse_interfaces)
    adopted = parse_each(record.get("adopted", ()), _parse_place)
    return dict(places), frozenset(adopted)


def _parse_interfaces(entry: tuple[str, object]) -> tuple[Address, frozenset[str]]:
    address, names = entry
    return parse_address(address), frozenset(map(str, typed(names, list)))


def _parse_place(entry: list[str]) -> NamedPlace:
    address, name = entry
    return parse_address(typed(address, str)), typed(name, str)


def boot_id() -> str:
    try:
        return read_setting(BOOT_ID)
    except OSError:
        return ""
