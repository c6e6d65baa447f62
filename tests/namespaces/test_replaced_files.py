"""The real program, whose files are replaced or deleted while it runs. It must not mix two versions."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from lab.chain import CHECK, POOLS, Chain, service
from releases import LAST_RELEASE
from releases.installation import ROOT, Installation

from keepalive_py.control.resources import RESOURCES
from keepalive_py.lab.waiting import LabError, eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

VRRP = (
    "vrrp_instance a {\ninterface up\nvirtual_router_id 1\npriority 255\n"
    "virtual_ipaddress {\n10.2.0.9\n}\n}\n"
)
REMEDY = "kill -s RTMIN+10"
UNUSED_CHECKS = (
    "HTTP_GET {\nurl {\npath /\nregex x\n}\n}\n" "DNS_CHECK {\n}\n" "PING_CHECK {\n}\n"
    "TCP_CHECK {\nhalf_open\n}\n"
)  # fmt: skip
UNUSED_BLOCKS = (
    "reconcile {\n}\nwebhook a {\nurl http://127.0.0.1:9/\n}\nglobal_defs {\nenable_snmp_checker\n"
    "snmp_socket tcp:127.0.0.1:9\n}\nbfd_instance b {\nneighbor_ip 10.2.0.1\n}\n"
)


def delete(package):
    shutil.rmtree(package)


def another_version(package):
    (package / "_version.py").write_text('__version__ = "99"\n')
    break_modules(package)


def break_modules(package):
    """As a patched build, which has the same version."""
    for path in package.rglob("*.py"):
        if path.name != "_version.py":
            path.write_text("raise SystemExit('two versions are mixed')\n")


def install(package):
    shutil.rmtree(package, ignore_errors=True)
    shutil.copytree(ROOT / "keepalive_py", package)


@pytest.fixture
def package(tmp_path):
    install(tmp_path / "source/keepalive_py")
    return tmp_path / "source/keepalive_py"


@pytest.fixture
def chain(tmp_path, package):
    installation = Installation(tmp_path / "venv", LAST_RELEASE)
    shutil.copy(ROOT / "setup.cfg", package.parent)
    installation.upgrade(package.parent)
    built = Chain(tmp_path, "auto")
    built.use("auto", "--dump-dir", str(tmp_path))
    built.daemon.program = str(installation.bin / "keepalive-py")
    yield built
    built.close()
    assert not [line for line in built.daemon.lines() if "internal error" in line or "are mixed" in line]


def ctl(daemon, *words):
    program = Path(sys.executable).with_name("keepalive-ctl")
    command = [program, "--control", daemon.control, *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def checks(daemon):
    return json.loads(daemon._request("GET", "/v1/checks"))["checks"]


def dump(daemon, number, name):
    daemon.send(number)
    eventually((daemon.directory / name).exists, within=30, what=daemon.tail)


@pytest.mark.parametrize("change", [delete, another_version])
def test_a_balancer_answers_dumps_and_reloads(chain, package, change):
    daemon = chain.daemon
    chain.run(service(4, 80, each=CHECK))
    change(package)

    paths = [each.path for each in RESOURCES if each.method == "GET" and "{" not in each.path]
    assert len(paths) > 15
    for path in paths:
        try:
            daemon._request("GET", path + "?follow=false" * path.endswith("events"))
        except LabError as error:
            if "belongs to no cluster" not in str(error):
                raise
    dump(daemon, signal.SIGUSR1, "keepalived_check.data")
    dump(daemon, signal.SIGUSR2, "keepalived_check.stats")
    dump(daemon, signal.SIGRTMIN + 2, "keepalived_check.json")
    checked = service(4, 82, "warmup 0", "connect_timeout 1", each=UNUSED_CHECKS)
    chain.run(UNUSED_BLOCKS, service(4, 81, weights={"b": 1}), checked)
    assert chain.shares(2, port=81) == {"b": 2}
    eventually(lambda: all(each["last"] for each in checks(daemon)), within=60, what=daemon.tail)
    assert ctl(daemon, "disable", "10.4.0.12", "--force").returncode == 0

    with_bfd = UNUSED_BLOCKS + service(4, 81, each="BFD_CHECK {\nname b\n}\n")
    for text in (VRRP + service(4, 81), with_bfd):  # their processes would have the other version
        daemon.config.write_text(POOLS + text)
        refused = ctl(daemon, "reload")
        assert (refused.returncode, REMEDY in refused.stdout + refused.stderr) == (1, True)
    assert daemon.stop() == 0


@pytest.mark.release(but=["another_version"])  # CI has other cases
@pytest.mark.parametrize("change", [delete, another_version, break_modules])
def test_a_node_with_only_vrrp_keeps_its_address_and_refuses_clearly(chain, package, change):
    daemon = chain.daemon
    daemon.config.write_text(VRRP)
    daemon.start_and_wait()
    eventually(lambda: "10.2.0.9" in chain.node.addresses("up"), within=30, what=daemon.tail)
    change(package)

    for command in ("status", "reload", "services"):
        refused = ctl(daemon, command)
        assert (refused.returncode != 0, f"{REMEDY} {daemon.pid}" in refused.stderr) == (True, True)
    dump(daemon, signal.SIGUSR1, "keepalived.data")
    dump(daemon, signal.SIGUSR2, "keepalived.stats")
    dump(daemon, signal.SIGRTMIN + 2, "keepalived.json")
    daemon.config.write_text(VRRP.replace("10.2.0.9", "10.2.0.9\n10.2.0.8"))
    daemon.reload_and_wait()
    for number, more in enumerate((service(4, 80, method="NAT"), "reconcile {\n}\n"), 1):
        daemon.config.write_text(VRRP + more)
        daemon.reload()
        eventually(lambda n=number: len(refusals(daemon)) == n, within=30, what=daemon.tail)
    assert all(REMEDY in line for line in refusals(daemon))
    assert {"10.2.0.9", "10.2.0.8"} <= set(chain.node.addresses("up"))

    install(package)
    (package / "_version.py").write_text('__version__ = "100"\n')
    daemon._call_and_wait(lambda: daemon.send(signal.SIGRTMIN + 10), "Startup complete")
    assert daemon.status()["version"] == "100"
    assert [line for line in daemon.lines() if "Entering" in line] == ["(a) Entering MASTER STATE"]


def refusals(daemon):
    return [line for line in daemon.lines() if line.startswith("Reload refused")]


def test_the_same_version_installed_again_blocks_no_reload(chain, package):
    chain.daemon.config.write_text(VRRP)
    chain.daemon.start_and_wait()
    install(package)
    chain.run(VRRP, service(4, 80))
    assert chain.daemon.status()["reloads"] == 1
