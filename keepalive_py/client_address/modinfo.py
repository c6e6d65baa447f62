"""Reads the metadata of a kernel module file. No I/O.

A .ko file is an ELF object. Its section `.modinfo` has `name=value` strings, as modinfo(8) shows them. A
signature follows the ELF object and ends with a fixed line (module-signing in the kernel's documentation).

Before Linux 4.13, `.modinfo` has no `name`. The name is then only in the module's `struct module`.
"""

from __future__ import annotations

import contextlib
import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from keepalive_py.errors import WireError

__all__ = ["ModInfo", "parse"]

ELF: Final = b"\x7fELF"
SIGNED: Final = b"~Module signature appended~\n"
# Offsets in the ELF header, and the values there.
EI_CLASS: Final = 4
EI_DATA: Final = 5
BYTE_ORDERS: Final = {1: "<", 2: ">"}


class _ElfLayout(NamedTuple):
    """What differs between ELF files with 32 and 64 bits."""

    offset_format: str  # of e_shoff, the offset of the section headers
    e_shoff_at: int
    e_shentsize_at: int  # e_shnum and e_shstrndx follow it
    section_format: str  # of sh_name, sh_offset and sh_size in a section header


LAYOUTS: Final = {1: _ElfLayout("I", 32, 46, "I12xII"), 2: _ElfLayout("Q", 40, 58, "I20xQQ")}  # by EI_CLASS


@dataclass(frozen=True, slots=True)
class ModInfo:
    """The metadata of a module. `parameters` are the names of its parameters."""

    name: str
    vermagic: str
    version: str
    srcversion: str
    license: str
    depends: tuple[str, ...]
    parameters: tuple[str, ...]
    signed: bool

    @property
    def release(self) -> str:
        """The kernel for which the module was built."""
        return self.vermagic.partition(" ")[0]


def parse(content: bytes) -> ModInfo:
    """Raises WireError if `content` is not a kernel module."""
    fields: dict[str, list[str]] = {}
    for entry in _section(content, b".modinfo").split(b"\0"):
        name, equals, value = entry.decode("utf-8", "replace").partition("=")
        if equals:
            fields.setdefault(name, []).append(value)
    if "vermagic" not in fields:
        raise WireError("no kernel module: it names no kernel (vermagic)")

    def first(name: str) -> str:
        return fields.get(name, [""])[0].strip()

    parameters = {value.partition(":")[0] for value in fields.get("parmtype", [])}
    return ModInfo(
        first("name") or _name_in_struct(content),
        first("vermagic"),
        first("version"),
        first("srcversion"),
        first("license"),
        tuple(word for word in first("depends").split(",") if word),
        tuple(sorted(parameters)),
        content.endswith(SIGNED),
    )


def _name_in_struct(content: bytes) -> str:
    """Return the name in `struct module`, or "". It follows the state and two pointers, and ends at a NUL."""
    with contextlib.suppress(WireError):
        this_module = _section(content, b".gnu.linkonce.this_module")
        pointer_size = struct.calcsize("<" + LAYOUTS[content[EI_CLASS]].offset_format)
        name = this_module[3 * pointer_size :].partition(b"\0")[0].decode("ascii", "replace")
        if re.fullmatch(r"[\w-]{1,60}", name):
            return name
    return ""


def _section(content: bytes, section: bytes) -> bytes:
    try:
        for name, offset, size in _sections(content):
            if name == section:
                return content[offset : offset + size]
    except (struct.error, KeyError, IndexError, ValueError, OverflowError):
        raise WireError("no kernel module: its ELF headers are damaged") from None
    raise WireError(f"no kernel module: no section {section.decode()}")


def _sections(content: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Yield name, offset and size of each section. See elf(5)."""
    if content[:4] != ELF:
        raise WireError("no kernel module: not an ELF file")
    order = BYTE_ORDERS[content[EI_DATA]]
    layout = LAYOUTS[content[EI_CLASS]]
    (table_at,) = struct.unpack_from(order + layout.offset_format, content, layout.e_shoff_at)
    header_size, count, names_index = struct.unpack_from(order + "HHH", content, layout.e_shentsize_at)
    headers = [
        struct.unpack_from(order + layout.section_format, content, table_at + index * header_size)
        for index in range(count)
    ]
    _, names_at, _ = headers[names_index]  # the section with the names of the sections
    for name_offset, offset, length in headers:
        start = names_at + name_offset
        yield content[start : content.index(b"\0", start)], offset, length
