"""The files, commands, outputs and test of docs/reliable-pool.md."""

import re
from pathlib import Path

import pytest
from lab.guides import follow

PAGE = "docs/reliable-pool.md"


def test_each_step_has_its_output(tmp_path):
    assert "redispatch" in follow(PAGE, tmp_path, "node1", "server1", "server2", "server3")


@pytest.mark.filterwarnings("error::keepalive_py.testing.KitWarning")
async def test_its_test_passes_with_its_file(live_daemon, virtual_clock, tmp_path, monkeypatch):
    blocks = dict(re.findall(r"(?ms)^```(\w*)\n(.*?)^```", (Path(__file__).parents[2] / PAGE).read_text()))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "keepalived.conf").write_text(blocks[""])
    exec(blocks["python"], names := {})  # noqa: S102
    await names["test_the_backup_replaces_dead_servers"](live_daemon, virtual_clock)
