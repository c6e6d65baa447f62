"""A drop in one network namespace costs another its half-closed connections, as `lab.shared_node` assumes."""

import contextlib
import socket
import tempfile

import pytest
from lab.shared_node.history import TABLE_SIZE
from lab.shared_node.properties import small_table

from keepalive_py.kernel.conntrack import read_failures, read_number
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually

pytestmark = [
    pytest.mark.release,  # takes minutes, and CI has nothing like it
    pytest.mark.real_clock,  # floods
]

TRACK = "table ip own { chain out { type filter hook output priority 0; ct state new; }; }"
NEARLY_FULL = TABLE_SIZE - 10
COLLECTION_TIME = 150  # s; the kernel's garbage collector runs at least once a minute


def insert(host, ports, state, seconds):
    line = (
        "-I -p tcp -s 192.0.2.1 -d 192.0.2.2 --sport {} --dport 80 --state {} -u SEEN_REPLY,ASSURED -t {}\n"
    )
    commands = "".join(line.format(port, state, seconds) for port in ports)
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(commands)
        file.flush()
        host.output(["conntrack", "--load-file", file.name])


def count(host):
    return host.call(read_number, "count")


def send_a_datagram():
    with socket.socket(type=socket.SOCK_DGRAM) as sender, contextlib.suppress(PermissionError):
        sender.sendto(b"?", ("127.0.0.1", 9))


def test_half_closed_connections_stay_until_another_namespace_drops_a_packet():
    with (
        small_table(),
        contextlib.closing(Namespace("quiet")) as quiet,
        contextlib.closing(Namespace("full")) as full,
    ):
        for host in (quiet, full):
            host.output(["nft", TRACK])
        insert(full, range(1, TABLE_SIZE + 1), "ESTABLISHED", 900)
        insert(quiet, range(1, NEARLY_FULL + 1), "CLOSE_WAIT", 900)

        insert(quiet, [60_000], "CLOSE_WAIT", 1)
        eventually(lambda: count(quiet) <= NEARLY_FULL, within=COLLECTION_TIME, what="a garbage collection")
        assert count(quiet) == NEARLY_FULL

        def has_lost_entries():
            full.call(send_a_datagram)
            return count(quiet) < NEARLY_FULL

        eventually(has_lost_entries, within=COLLECTION_TIME, what="the loss of entries", every=0.5)
        assert full.call(read_failures)["drop"] > 0
        assert quiet.call(read_failures)["drop"] == 0
