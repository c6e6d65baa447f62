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


async def test_the_first_example_of_the_guide_passes(live_daemon, virtual_clock, monkeypatch):
    root = Path(__file__).parents[3]
    monkeypatch.chdir(root / "examples/testing/production")
    exec(re.search(r"(?s)```python\n(.*?)```", (root / "docs/testing.md").read_text())[1], names := {})  # noqa: S102
    await names["test_the_file_fits_the_servers"](live_daemon, virtual_clock)
