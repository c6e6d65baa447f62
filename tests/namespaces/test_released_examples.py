"""The examples of each release work unchanged with this checkout, and a release refuses a fatal upgrade."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys

import pytest
from releases import RELEASES
from releases.installation import Installation, source_of

from keepalive_py.cli import options
from keepalive_py.control.metrics import FAMILIES, Exposition
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from keepalive_py.sources.template import rendered
from keepalive_py.system import upgrade

pytestmark = pytest.mark.parametrize("release", RELEASES)


def run_python(*words, cwd, niceness=0):
    command = ["nice", f"--adjustment={niceness}", sys.executable, *words]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_test_suite(release):
    count = {"85abbdf": 16, "fefd33a": 16, "029a68a": 16, "401787d": 23}.get(release, 24)
    assert f"{count} passed" in run_python(
        "-m", "pytest", "-p", "no:cacheprovider", cwd=source_of(release) / "examples/testing"
    )


def test_the_demo(release):
    """A released demo gives each step 6 s, so it must not wait for a processor behind the other suites."""
    run_python("demo.py", cwd=source_of(release) / "examples/demo", niceness=-15)


def test_alert_rules_and_dashboard_find_their_metrics(release):
    out = Exposition()
    for family in FAMILIES:
        out.add(family, 1)
    exported = set(re.findall(r"# TYPE (\w+)", b"".join(out.chunks()).decode()))
    for file in ("alerts.yml", "grafana.json"):
        text = (source_of(release) / "examples/monitoring" / file).read_text()
        used = set(re.findall(r"\b(keepalive_(?!py)\w+?)(?:_bucket|_sum|_count)?\b", text))
        assert len(used) > 10
        assert used - exported == set()


def test_the_options_of_the_unit_template(release):
    templates = source_of(release) / "keepalive_py/sources/templates"
    unit = rendered(
        str(templates / "keepalive-py.service.j2"), str(templates / "service.values.yaml"), ""
    ).text
    assert options.parse(re.search("(?m)^ExecStart=.*", unit.replace("\\\n", ""))[0].split()).options.rollback


def test_the_release_stays_if_this_checkout_would_not_start(release, tmp_path):
    """`-t` does not look at the log file, and the release takes most of its statuses for success."""
    installation, logs = Installation(tmp_path / "venv", release), tmp_path / "logs"
    logs.mkdir()
    with contextlib.closing(Namespace("node")) as host:
        daemon = KeepalivePy(host, tmp_path, options=("-G", "--dataplane=memory", f"-g{logs}/log"))
        daemon.program = str(installation.bin / "keepalive-py")
        daemon.config.write_text("global_defs {\n}\n")
        try:
            daemon.start_and_wait()
            installation.upgrade()
            logs.rename(tmp_path / "moved")
            daemon.send(upgrade.SIGNAL)
            eventually(
                lambda: re.search("Upgrade refused.*cannot open the log file", daemon.tail()),
                within=120,
                what=daemon.tail,
            )
        finally:
            assert daemon.stop() == 0
