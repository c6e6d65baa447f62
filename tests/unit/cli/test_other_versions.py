"""keepalive-ctl with a daemon of another version, whose replies were recorded."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import UnixStreamServer

import pytest
from keepalive_py.cli.reply import MISSING, decode_reply

from keepalive_py.cli import ctl

# Of commit 85abbdf, before many fields got other names: `held` is `kept_despite_failure` now.
REPLIES = json.loads(Path(__file__).with_name("replies_of_another_version.json").read_text())


class Daemon(BaseHTTPRequestHandler):
    def do_GET(self) -> None:  # noqa: N802  # the name is http.server's
        name = self.path.removeprefix("/v1/").partition("?")[0]
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(REPLIES[name]).encode())

    def address_string(self) -> str:
        return "client"

    def log_message(self, *_: object) -> None:
        """Print nothing."""


@pytest.fixture
def control(tmp_path: Path) -> Iterator[str]:
    path = str(tmp_path / "control.sock")
    with UnixStreamServer(path, Daemon) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield path
        server.shutdown()


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("status", ["keepalive-py 0.1.0 on vm, pid 23101, up ", "1 of 2 alive", "refused"]),
        ("services", ["TCP 192.0.2.1:80", "1 of 2 servers"]),
        ("servers", ["[192.0.2.1]:tcp:80", "refused"]),
        ("checks", ["TCP_CHECK", "refused"]),
        ("version", ["running    0.1.0"]),
    ],
)
def test_unknown_fields_are_ignored_and_former_names_understood(
    command: str, expected: list[str], control: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert ctl.main(["--control", control, command]) == 0
    printed = capsys.readouterr()
    assert printed.err == ""
    assert "?" not in printed.out
    for text in expected:
        assert text in printed.out


def test_a_missing_field_is_not_a_number() -> None:
    reply = decode_reply(b'{"table": {}}')
    assert f"{reply['table']['steps'] + 0}, {reply['age'] - 1:.1f}, {reply['rows'][0]['name']}" == "0, ?, ?"
    assert list(reply["rows"]) == []
    assert reply["x"] is MISSING
