"""A plugin for pytest that writes the events of all daemons on a virtual clock to the file $EVENTS."""

import os
import re

import pytest

FREE_PORT = re.compile(r"(127\.0\.0\.1\]?:(tcp:)?)\d+")


@pytest.fixture(autouse=True)
def write_events(monkeypatch, request):
    from keepalive_py.testing import Daemon  # after pytest has loaded the kit's own plugin

    close = Daemon.close

    async def close_and_write(daemon):
        await close(daemon)
        if not daemon.is_real_time:
            lines = (request.node.name, *map(repr, daemon.history), repr(daemon.fifo_lines), "")
            with open(os.environ["EVENTS"], "a") as file:  # noqa: ASYNC230
                file.write(FREE_PORT.sub(r"\1PORT", "\n".join(lines)))

    monkeypatch.setattr(Daemon, "close", close_and_write)
