"""The README's configuration, and the first example of the kit's guide."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


async def test_its_configuration_runs(mock_daemon):
    lb = await mock_daemon(
        dict(re.findall(r"(?ms)^```(\w*)\n(.*?)^```", (ROOT / "README.md").read_text()))[""]
    )
    await lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.11:80": 1})
    lb.fail("10.0.0.11:80", "timeout")
    await lb.advance(60)
    await lb.expect_service("TCP 192.0.2.10:80", {})


@pytest.mark.slow
async def test_the_first_example_of_the_guide_passes(live_daemon, virtual_clock, monkeypatch):
    monkeypatch.chdir(ROOT / "examples/testing/production")
    exec(re.search(r"(?s)```python\n(.*?)```", (ROOT / "docs/testing.md").read_text())[1], names := {})  # noqa: S102
    await names["test_the_file_fits_the_servers"](live_daemon, virtual_clock)
