"""The README's test passes with the README's configuration."""

import re
from pathlib import Path

README = (Path(__file__).parents[3] / "README.md").read_text()


async def test_its_example_passes(mock_daemon, tmp_path, monkeypatch):
    blocks = dict(re.findall(r"(?ms)^```(\w*)\n(.*?)^```", README))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "keepalived.conf").write_text(blocks[""])
    names = {"Path": Path}
    exec(blocks["python"], names)  # noqa: S102
    await names["test_a_dead_server_leaves"](mock_daemon)
