"""A command waits for a daemon whose backlog is full."""

import socket

import pytest

from keepalive_py.client.api import NotAnswered
from keepalive_py.client.blocking import Client


@pytest.mark.slow
def test_a_full_backlog_is_waited_for(tmp_path):
    path = str(tmp_path / "control")
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        listener.bind(path)
        listener.listen(0)
        first.connect(path)
        with pytest.raises(NotAnswered, match="no response within 1 s"):
            Client(path, timeout=1).get("/v1/live")
