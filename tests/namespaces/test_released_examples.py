"""The examples of the last release work unchanged, and a daemon stays if it cannot upgrade in place."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys

import pytest
from releases import BEFORE_UPGRADES_IN_PLACE, LAST_RELEASE, RELEASES
from releases.installation import Installation, source_of

from keepalive_py.cli import options
from keepalive_py.client.blocking import Client
from keepalive_py.control.metrics import FAMILIES, Exposition
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from keepalive_py.sources.template import rendered
from keepalive_py.system import upgrade

SERVICE = "virtual_server 192.0.2.10 80 {\nprotocol TCP\nlb_kind NAT\nreal_server 10.0.0.1 80 {\n}\n}\n"


def run_python(*words, cwd, niceness=0):
    command = ["nice", f"--adjustment={niceness}", sys.executable, *words]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.release  # too long for CI
def test_the_test_suite():
    assert "24 passed" in run_python(
        "-m", "pytest", "-p", "no:cacheprovider", cwd=source_of(LAST_RELEASE) / "examples/testing"
    )


def test_the_demo():
    """A released demo gives each step 6 s, so it must not wait for a processor behind the other suites."""
    run_python("demo.py", cwd=source_of(LAST_RELEASE) / "examples/demo", niceness=-15)


def test_alert_rules_and_dashboard_find_their_metrics():
    out = Exposition()
    for family in FAMILIES:
        out.add(family, 1)
    exported = set(re.findall(r"# TYPE (\w+)", b"".join(out.chunks()).decode()))
    for file in ("alerts.yml", "grafana.json"):
        text = (source_of(LAST_RELEASE) / "examples/monitoring" / file).read_text()
        used = set(re.findall(r"\b(keepalive_(?!py)\w+?)(?:_bucket|_sum|_count)?\b", text))
        assert len(used) > 10
        assert used - exported == set()


@pytest.mark.parametrize("release", RELEASES)
def test_the_options_of_the_unit_template(release):
    templates = source_of(release) / "keepalive_py/sources/templates"
    unit = rendered(
        str(templates / "keepalive-py.service.j2"), str(templates / "service.values.yaml"), ""
    ).text
    assert options.parse(re.search("(?m)^ExecStart=.*", unit.replace("\\\n", ""))[0].split()).options.rollback


@contextlib.contextmanager
def released_daemon(release, directory, *options):
    """Run a release, and install this checkout in its place."""
    installation = Installation(directory / "venv", release)
    with contextlib.closing(Namespace("node")) as host:
        daemon = KeepalivePy(host, directory, options=("-G", "--dataplane=memory", *options))
        daemon.program = str(installation.bin / "keepalive-py")
        if not daemon.config.exists():
            daemon.config.write_text(SERVICE)
        try:
            daemon.start_and_wait()
            eventually(daemon.control.exists, within=120, what=daemon.tail)
            Client(str(daemon.control), 120).get("/v1/status")  # it has imported all that it needs
            installation.upgrade()
            yield daemon
        finally:
            assert daemon.stop() == 0


def require_refusal(daemon, reason):
    daemon.send(upgrade.SIGNAL)
    eventually(lambda: re.search(f"Upgrade refused.*{reason}", daemon.tail()), within=120, what=daemon.tail)


def test_the_release_stays_if_this_checkout_would_not_start(tmp_path):
    """`-t` does not look at the log file, and the release takes most of its statuses for success."""
    (logs := tmp_path / "logs").mkdir()
    with released_daemon(LAST_RELEASE, tmp_path, f"-g{logs}/log") as daemon:
        logs.rename(tmp_path / "moved")
        require_refusal(daemon, "cannot open the log file")


@pytest.mark.release(but=[BEFORE_UPGRADES_IN_PLACE])  # CI has other cases
@pytest.mark.parametrize("release", [release for release in RELEASES if release != LAST_RELEASE])
def test_an_older_daemon_is_told_to_restart(release, tmp_path):
    with released_daemon(release, tmp_path) as daemon:
        require_refusal(daemon, "begins at 0.12.0.*systemctl restart keepalive-py")
