"""The end of the process does not wait for a thread that reads all connections."""

import asyncio
import errno
import itertools
import threading
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from keepalive_py.errors import KernelError
from keepalive_py.sessions import kernel
from keepalive_py.system.interruption import PROCESS_END
from keepalive_py.system.tasks import LookupLoop

ENTRIES = 10_000_000  # which take seconds


@pytest.mark.parametrize("table", ["IPVS", "conntrack"])
def test_a_reading_fails_when_the_loop_is_closed(monkeypatch, table):
    files, netlink = MagicMock(), MagicMock()
    (files / "name").open().__enter__.return_value = itertools.repeat("a line", ENTRIES)
    netlink().__enter__().reserve.return_value = 1
    answers = itertools.repeat(SimpleNamespace(type=256, payload=bytes(8)), ENTRIES)
    netlink().__enter__().answers.return_value = answers
    monkeypatch.setattr(kernel.namespaces, "thread_net", lambda: files)
    monkeypatch.setattr(kernel, "NetlinkSocket", netlink)
    has_begun, errors = threading.Event(), []

    def read():
        has_begun.set()
        try:
            for _ in kernel.synced() if table == "IPVS" else kernel.entries():
                pass
        except KernelError as error:
            errors.append(error.errno)

    async def begin():
        reading = asyncio.ensure_future(asyncio.to_thread(read))
        await asyncio.to_thread(has_begun.wait)
        reading.cancel()

    with asyncio.Runner(loop_factory=LookupLoop) as runner:
        runner.run(begin())
    assert errors == [errno.ECANCELED]
    PROCESS_END.check()
