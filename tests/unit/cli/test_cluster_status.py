"""`cluster status` fits a terminal."""

import sys
from types import SimpleNamespace

import pytest

from keepalive_py.cli.commands.daemon.cluster import run
from keepalive_py.cli.terminal import MESSAGE_WIDTH


@pytest.mark.parametrize("is_terminal", [False, True])
def test_long_notes_are_wrapped_and_lose_no_word(capsys, monkeypatch, is_terminal):
    failure = "lvs1: " + "a service has lost its quorum, " * 12 + "so see `keepalive-ctl why shop`"
    reply = {
        "node": "lvs1",
        "nodes": {"lvs1": {"addresses": [f"192.0.2.{last}" for last in range(1, 41)]}},
        "newest_version": {"number": 2, "is_complete": False, "failure": failure},
        "error": "",
        "maintenance": None,
        "disagreements": {},
    }
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)

    replies = {"/v1/cluster": reply, "/v1/cluster/versions": []}
    run(SimpleNamespace(get=replies.get), SimpleNamespace(json=False, watch=None, check=False))

    _, row, *remarks = capsys.readouterr().out.splitlines()
    assert row.endswith("192.0.2.1 and 39 more" if is_terminal else "192.0.2.40")
    assert max(map(len, remarks)) <= MESSAGE_WIDTH
    assert " ".join(map(str.strip, remarks)) == f"version 2 of the shared file failed on {failure}"
