"""ctnetlink: the start time of an entry, and two times that we store in its labels. Pure.

Standard: linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from keepalive_py.errors import WireError
from keepalive_py.kernel.codecs.netlink import ATTRIBUTE, ATTRIBUTE_TYPE, aligned, attributes

TIMESTAMP, LABELS, LABELS_MASK = 20, 22, 23  # ctattr_type
START: Final = 1  # CTA_TIMESTAMP_START
LABEL: Final = struct.Struct("=4xId")  # expiry and stamp. The labels 0 to 31 are left to other programs
STAMP_MASK, LABEL_MASK = bytes(8) + b"\xff" * 8, bytes(4) + b"\xff" * 12


class _Layout(NamedTuple):
    headers: struct.Struct
    expected: tuple[bytes, ...]
    values: dict[int, slice]


_layouts: dict[int, _Layout] = {}  # by the length of an entry: the kernel writes those of one kind alike


def decode(entry: memoryview) -> tuple[float, int, float]:
    """Return the start in seconds since 1970, and the values of LABEL; 0 for each that the entry lacks.
    The start is read only if there is no stamp. Raises WireError."""
    layout = _layouts.get(len(entry))
    if layout is None or layout.headers.unpack_from(entry) != layout.expected:
        layout = _layouts[len(entry)] = _find_layout(entry)
    times, labels = layout.values.get(TIMESTAMP), layout.values.get(LABELS)
    expiry, stamp = LABEL.unpack_from(entry, labels.start) if labels else (0, 0.0)
    start = int.from_bytes(attributes(entry[times])[START]) / 1e9 if times and not stamp else 0.0
    return start, expiry, stamp


def _find_layout(entry: memoryview) -> _Layout:
    form, values, offset = "", {}, 0
    while offset + ATTRIBUTE.size <= len(entry):
        length, kind = ATTRIBUTE.unpack_from(entry, offset)
        if length < ATTRIBUTE.size or offset + aligned(length) > len(entry):
            raise WireError("a conntrack attribute is cut short")
        values[kind & ATTRIBUTE_TYPE] = slice(offset + ATTRIBUTE.size, offset + length)
        form += f"{ATTRIBUTE.size}s{aligned(length) - ATTRIBUTE.size}x"
        offset += aligned(length)
    headers = struct.Struct(form)
    return _Layout(headers, headers.unpack_from(entry), values)
