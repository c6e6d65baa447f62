"""`keepalived -P` and a plain keepalive-py on one file: keepalived has VRRP, and we have the services."""

import os
import shutil

import pytest
from lab.chain import POOLS, Chain, service
from lab.daemons import Keepalived

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.waiting import eventually

pytestmark = pytest.mark.skipif(
    shutil.which(Keepalived.program) is None or os.geteuid() != 0, reason="lacking: keepalived, root"
)

ADDRESS = "10.2.0.9"
VRRP = (
    "vrrp_instance a {\ninterface up\nvirtual_router_id 1\nadvert_int 0.2\nversion 3\n"
    f"virtual_ipaddress {{\n{ADDRESS}\n}}\n}}\n"
)
LEAVING = "runs VRRP of this file: continuing as with --check"


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "nftables")
    built.daemon.config.write_text(VRRP + POOLS + service(4, 80))
    yield built
    built.close()


@pytest.fixture
def keepalived(chain, tmp_path):
    (tmp_path / "other").mkdir()
    other = Keepalived(chain.node, tmp_path / "other", options=("-P", "-G"))
    other.config = chain.daemon.config
    yield other
    other.stop()


def wait_master(daemon):
    eventually(lambda: "(a) Entering MASTER STATE" in daemon.lines(), within=30, what=daemon.tail)


def test_keepalived_starts_first(chain, keepalived):
    keepalived.start()
    wait_master(keepalived)
    chain.daemon.start_and_wait()
    chain.daemon.reload_and_wait()

    assert len(chain.shares(3)) == 3
    assert children(chain.daemon.pid) == []
    assert sum(LEAVING in line for line in chain.daemon.lines()) == 1
    chain.daemon.stop()
    assert ADDRESS in chain.node.addresses("up")
    assert sum("Entering" in line for line in keepalived.lines()) == 2  # backup, master


def test_keepalived_starts_later(chain, keepalived):
    chain.daemon.start_and_wait()
    wait_master(chain.daemon)
    keepalived.start()
    eventually(lambda: not children(chain.daemon.pid), within=30, what=chain.daemon.tail)
    eventually(lambda: ADDRESS in chain.node.addresses("up"), within=30, what=keepalived.tail)
    chain.daemon.reload_and_wait()

    assert len(chain.shares(3)) == 3
    assert children(chain.daemon.pid) == []
    chain.daemon.stop()
    assert ADDRESS in chain.node.addresses("up")


def test_a_keepalived_with_another_file_changes_nothing(chain, keepalived):
    keepalived.config = keepalived.directory / "keepalived.conf"
    keepalived.config.write_text(VRRP.replace("_id 1", "_id 2").replace(ADDRESS, "10.2.0.8"))
    keepalived.start()
    wait_master(keepalived)
    chain.daemon.start_and_wait()
    wait_master(chain.daemon)
