"""A replicator of the last release and one of this checkout exchange connections and their ends."""

from __future__ import annotations

import subprocess
import time

from releases import LAST_RELEASE
from releases.installation import Installation
from test_replicators import TIMEOUT, pair, records  # noqa: F401

from keepalive_py.kernel.codecs.conntrack_changes import extract_server_tuples
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.sessions.replication.entry_rules import EndTime
from keepalive_py.sessions.replication.messages import decode_records
from keepalive_py.sessions.replication.pending import Events

# It answers each line with the number of connections that it has received.
REPLICATOR = """
import asyncio, sys
sys.stdout = sys.stderr  # for the log
from keepalive_py.config.blocks.session_replication import PORT
from keepalive_py.sessions.replication.messages import Settings
from keepalive_py.sessions.replication.replicator import Replicator
from keepalive_py.sessions.replication.table import ConnectionTable

async def main():
    settings = Settings(
        {0.own!r}, {0.members!r}, PORT, {0.certificate!r}, {0.key!r}, "", {0.services!r}, (), (), 0.0, b""
    )
    replicator = Replicator(settings, ConnectionTable())
    await replicator.start()
    while await asyncio.to_thread(input):
        print(replicator.status().counters.get("received", 0), file=sys.__stdout__, flush=True)

asyncio.run(main())
"""


def open_ones(node):
    return node.namespace.output(["conntrack", "-L", "--dst-nat"]).count("ESTABLISHED")


def test_both_get_copies(pair, tmp_path):  # noqa: F811
    old, new = pair
    entries = records(30)
    old.add(entries[: len(entries) // 3])
    new.add(entries[len(entries) // 3 :])
    old.table.close()  # only one socket can have its group of nflog
    command = [
        Installation(tmp_path / "venv", LAST_RELEASE).bin / "python",
        "-Ic",
        REPLICATOR.format(old.settings),
    ]
    with old.namespace.call(
        subprocess.Popen, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as process:

        def received():
            process.stdin.write(b"?\n")
            return int(process.stdout.readline())

        try:
            new.start()
            eventually(
                lambda: received() >= 20 and new.count("received") >= 10, within=TIMEOUT, what="copies"
            )
            eventually(lambda: new.status().is_copied, within=TIMEOUT, what="the confirmation")
            ours = decode_records(4, entries)[10:]
            new.namespace.call(new.table.delete, 4, b"".join(extract_server_tuples(ours)))
            end = EndTime(time.monotonic(), time.monotonic())
            new.namespace.call(
                new.replicator._report_ends, Events(closed=extract_server_tuples(ours)), end, set(), []
            )
            equal(lambda: open_ones(old), 10, within=TIMEOUT, what="the ends")
        finally:
            process.kill()
