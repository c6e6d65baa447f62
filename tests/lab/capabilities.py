"""Give a daemon that runs inside a test no more capabilities than its unit does."""

import contextlib
import ctypes
import re
import struct
import subprocess
from pathlib import Path

from isolation import CAPABILITY_VERSION

UNIT = Path(__file__).parents[2] / "examples/systemd/keepalive-py.service"


@contextlib.contextmanager
def those_of_the_unit():
    """Limit the effective capabilities of this thread, and of those that it starts meanwhile."""
    wanted = " ".join(re.findall("(?m)^CapabilityBoundingSet=(.*)", UNIT.read_text())).lower().split()
    numbered = subprocess.check_output(["setpriv", "--list-caps"], text=True).split()
    mask = sum(1 << numbered.index(name.removeprefix("cap_")) for name in wanted)
    libc, header, before = (
        ctypes.CDLL(None),
        struct.pack("Ii", CAPABILITY_VERSION, 0),
        (ctypes.c_uint32 * 6)(),
    )
    assert libc.capget(header, before) == 0
    limited = (ctypes.c_uint32 * 6)(*before)  # effective, permitted and inheritable, in two halves
    limited[0], limited[3] = before[0] & mask, before[3] & mask >> 32
    assert libc.capset(header, limited) == 0
    try:
        yield
    finally:
        libc.capset(header, before)
