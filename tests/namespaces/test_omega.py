"""A stop of a daemon that keeps its table, when scripts move the address."""

import contextlib

import pytest
from lab.chain import VIP, Chain, ask, service
from lab.daemons import KeepalivePy

DEFAULT = "--dont-release-ipvs"


@pytest.mark.parametrize(("more", "runs"), [((), True), (("-I",), False), ((DEFAULT,), False)])
def test_the_default_of_the_packages_runs_omega_and_keeps_the_table(tmp_path, monkeypatch, more, runs):
    monkeypatch.setenv("DAEMON_ARGS", " ".join((DEFAULT, *more)))
    with contextlib.closing(Chain(tmp_path, "nftables", make=KeepalivePy)) as chain:
        chain.use("nftables", DEFAULT, *more)
        chain.run(service(4, 80, "omega", f'quorum_down "/bin/touch {tmp_path}/down"', method="NAT"))
        assert ("omega_ignored" in chain.problems()) is not runs
        assert chain.daemon.stop() == 0
        assert (tmp_path / "down").exists() is runs
        assert ask(chain.connect(VIP[4]))
