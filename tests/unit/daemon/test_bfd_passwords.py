"""Passwords of BFD sessions: read from files, and not shown with old configurations."""

from __future__ import annotations

from argparse import ArgumentParser
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepalive_py.cli.commands.config import versions
from keepalive_py.client.blocking import Client
from keepalive_py.config.secret import Secret
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.config_requests import ConfigRequests
from keepalive_py.daemon.reload.history import ConfigHistory
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.system.state_directory import state_directory

TEXT = """
bfd_instance tor1 {{
    neighbor_ip 10.0.0.9
    authentication keyed sha1
    password 1 hunter2
    password 2 file {file}
}}
"""


class Node:
    def __init__(self, directory: Path) -> None:
        self.file, config = directory / "key", directory / "lb.conf"
        self.file.write_bytes(b"correct horse\n")
        self.file.chmod(0o600)
        config.write_text(TEXT.format(file=self.file))
        self.options = Options(config_file=str(config), state_directory=str(directory / "state"))

    def load(self) -> LoadedConfig:
        return load(self.options)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def test_a_password_is_read_from_its_file(node: Node) -> None:
    ready = node.load()
    assert ready.config is not None
    keys = ready.config.bfd_instances["tor1"].keys
    assert [(key.id, key.secret) for key in keys] == [(1, Secret("hunter2")), (2, Secret("correct horse"))]
    assert str(node.file) in ready.watched
    assert b"correct horse" not in b"".join(ready.capture.texts.values())


@pytest.mark.parametrize(
    ("content", "mode", "reason"),
    [
        (None, 0, "No such file or directory"),
        (b"correct horse", 0o644, "other users may access it"),
        (b"\n", 0o600, "the password is empty"),
        (b"x" * 21, 0o600, "the password has 21 bytes"),
    ],
)
def test_a_file_that_cannot_be_used_stops_a_reload(
    node: Node, content: bytes | None, mode: int, reason: str
) -> None:
    before = node.load()
    node.file.unlink()
    if content is not None:
        node.file.write_bytes(content)
        node.file.chmod(mode)
    ready = node.load()
    assert ready.config is not None
    assert ready.config.bfd_instances == {}
    why = validate_reload(node.options, before, ready).refusal
    assert reason in why
    assert "bfd_instance tor1" in why


async def test_old_configurations_are_shown_without_passwords(
    node: Node, capsys: pytest.CaptureFixture[str]
) -> None:
    ready = node.load()
    history = ConfigHistory(state_directory(node.options), 10)
    await history.save(ready, 0.0)
    found = await ConfigRequests(SimpleNamespace(history=history), None, None).texts(1)  # type: ignore[arg-type]
    assert found is not None
    (from_api,) = found["texts"].values()
    parser = ArgumentParser()
    versions.show_arguments(parser)
    given = parser.parse_args(["1", "--state-directory", str(node.options.state_directory)])
    assert versions.show(Client(""), given) == 0
    for text in (from_api, capsys.readouterr().out):
        assert "password ********" in text
        assert "hunter2" not in text
