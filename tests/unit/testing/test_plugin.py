"""The plugin as others meet it: in a run of pytest of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


def run(directory: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "-p", "keepalive_py.pytest_plugin", "-p", "no:cacheprovider"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1", **variables}
    return subprocess.run(
        [*command, "-q", *arguments],
        cwd=directory, env=environment, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip


@pytest.mark.release  # too long for CI
@pytest.mark.slow
def test_the_example_suite_passes_with_equal_events_each_time(tmp_path: Path) -> None:
    """KEEPALIVE_REPEATS=100 runs it so often, four at a time."""

    def events_of_run(number: int) -> str:
        events = tmp_path / str(number)
        path = f"{ROOT}:{ROOT / 'tests'}"
        variables = {"PYTHONPATH": path, "PYTHONHASHSEED": str(number), "EVENTS": str(events)}
        options = ("-p", "lab.kit_events", f"--basetemp={events}.tmp")
        done = run(ROOT / "examples" / "testing", *options, **variables)
        assert done.returncode == 0, done.stdout
        return events.read_text()

    with ThreadPoolExecutor(4) as pool:
        first, *others = pool.map(events_of_run, range(int(os.environ.get("KEEPALIVE_REPEATS", "2"))))
    assert "address_added" in first
    for events in others:
        assert events == first


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["auto", "strict"])
def test_it_works_in_both_modes_of_pytest_asyncio(mode: str, tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import pytest\n"
        "@pytest.mark.asyncio\n"
        "async def test_it(mock_daemon):\n"
        "    lb = await mock_daemon('virtual_server 192.0.2.10 80 {\\n real_server 10.0.0.1 80 {\\n }\\n}',"
        " strict=False)\n"
        "    await lb.expect_table({'UDP 192.0.2.10:80': {'10.0.0.1:80': 1}})\n"
    )
    done = run(tmp_path, "-o", f"asyncio_mode={mode}")
    assert done.returncode == 0, done.stdout


@pytest.mark.slow
def test_it_costs_nothing_where_it_is_not_used(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import sys\ndef test_it():\n    assert 'keepalive_py.daemon' not in sys.modules\n"
    )
    done = run(tmp_path)
    assert done.returncode == 0, done.stdout


@pytest.mark.slow
def test_pytest_does_not_compile_the_package_again(tmp_path):
    (tmp_path / "conftest.py").write_text(
        "import pytest\npytest.register_assert_rewrite('keepalive_py.net')\n"
    )
    (tmp_path / "test_it.py").write_text(
        "from keepalive_py import net\n"
        "def test_it():\n    assert type(net.__loader__).__name__ == 'SourceFileLoader'\n"
    )
    done = run(tmp_path)
    assert done.returncode == 0, done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("fixture_scope", ["function", "session"])
def test_each_loop_scope_works_or_names_the_remedy(tmp_path, fixture_scope):
    bodies = {
        "mock_daemon": "await (await mock_daemon('#')).advance(60)",
        "live_daemon": "await live_daemon('#')",
        "mock_pair": "await mock_pair('#', 'a', 'b')",
        "virtual_clock": "await virtual_clock.advance(60)",
    }
    tests = (
        f"@pytest.mark.asyncio(loop_scope='{scope}')\nasync def test_{scope}_{name}({name}):\n    {body}\n"
        for scope in ("function", "module", "session")
        for name, body in bodies.items()
    )
    (tmp_path / "test_it.py").write_text("import pytest\n" + "".join(tests))
    output = run(
        tmp_path, "-rp", "--tb=short", "-o", f"asyncio_default_fixture_loop_scope={fixture_scope}"
    ).stdout
    assert "8 failed, 4 passed in" in output, output
    assert output.count(f"PASSED test_it.py::test_{fixture_scope}_") == 4
    assert output.count("RuntimeError: the test runs on another event loop") == 8
