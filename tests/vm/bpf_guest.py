"""The first process of a virtual machine that loads the eBPF programs, and connects to itself through them.

It writes one line to the console, `@@ {JSON}`: what the application saw of its client, and the counters.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import socket
import struct
import subprocess
import sys
import time
import traceback
from ipaddress import ip_address
from typing import Any

from pyroute2 import IPRoute

from keepalive_py.client_address.verify import loopback_up
from keepalive_py.kernel.bpf import filters, programs

OFF = 0x4321FEDC  # LINUX_REBOOT_CMD_POWER_OFF of linux/reboot.h
IFA_F_NODAD = 2  # linux/if_addr.h
MODULES = ("sch_ingress", "cls_bpf")
ADDRESSES = ("192.0.2.1", "2001:db8::1")  # the reader believes no client on a loopback address
libc = ctypes.CDLL(None, use_errno=True)


def mount() -> None:
    for kind, place in (
        ("proc", "/proc"),
        ("sysfs", "/sys"),
        ("devtmpfs", "/dev"),
        ("cgroup2", "/sys/fs/cgroup"),
    ):
        if libc.mount(kind.encode(), place.encode(), kind.encode(), 0, None):
            raise OSError(ctypes.get_errno(), place)


def packed(address: str) -> bytes:
    one = ip_address(address)
    return one.packed if one.version == 6 else bytes(10) + b"\xff\xff" + one.packed


def connect(address: str) -> bool:
    """Return whether the listener saw the client that it has."""
    with (
        socket.create_server(
            (address, 80), family=socket.AF_INET6 if ":" in address else socket.AF_INET
        ) as server,
        socket.create_connection((address, 80), 20) as client,
    ):
        connection, accepted = server.accept()
        with connection:
            return accepted[:2] == connection.getpeername()[:2] == client.getsockname()[:2]


def run() -> dict[str, Any]:
    mount()
    for module in MODULES:
        subprocess.run(["insmod", f"/modules/{module}.ko"], check=True)
    loopback_up()
    with IPRoute() as kernel:
        for address in ADDRESSES:
            prefix = ip_address(address).max_prefixlen
            kernel.addr("add", index=1, address=address, prefixlen=prefix, flags=IFA_F_NODAD)
    start = time.monotonic()
    inserting, reading = programs.load("toa_insert"), programs.load("toa_read")
    took = time.monotonic() - start
    inserting.maps["settings"][bytes(4)] = struct.pack("BBxxI", 254, 254, 65535)
    reading.maps["settings"][bytes(4)] = bytes((254, 253, 200, 0))
    for address in ADDRESSES:
        inserting.maps["services"][packed(address) + struct.pack("!HH", 80, 0)] = bytes(4)
        reading.maps["trusted"][struct.pack("I", 128) + packed(address)] = bytes(4)
    programs.attach_all(reading, "/sys/fs/cgroup")
    loopback = filters.Interface(1, "lo", is_tunnel=False)
    filters.attach(loopback, inserting.programs["toa_ethernet"], "toa")
    right = {address: connect(address) for address in ADDRESSES}
    counters = {
        name: [sum(loaded.maps["counters"].per_cpu(index)) for index in range(5)]
        for name, loaded in (("insert", inserting), ("read", reading))
    }
    return {"release": os.uname().release, "seconds": round(took, 1), "right": right, **counters}


def main() -> None:
    os.environ["PATH"] = "/usr/bin:/bin:/usr/sbin:/sbin"
    result: dict[str, Any] = {}
    with contextlib.suppress(Exception):
        try:
            result = run()
        except Exception as error:
            result = {"error": traceback.format_exc(), "notes": getattr(error.__cause__, "__notes__", [])}
    print("@@ " + json.dumps(result), flush=True)


if __name__ == "__main__":
    try:
        main()
    finally:
        sys.stdout.flush()
        time.sleep(0.2)
        libc.reboot(OFF)
