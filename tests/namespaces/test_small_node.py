"""A node that starts with VRRP alone: what it loads, how it grows, and its two processes."""

import os
import resource
import signal
import subprocess
from pathlib import Path

import pytest
from lab.chain import POOLS, Chain, service

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.waiting import eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

VRRP = (
    "vrrp_instance a {\ninterface up\nvirtual_router_id 1\npriority 255\n"
    "virtual_ipaddress {\n10.2.0.9\n}\n}\n"
)


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "auto")
    built.daemon.config.write_text(VRRP)
    yield built
    built.close()


def wait_master(chain):
    eventually(lambda: "10.2.0.9" in chain.node.addresses("up"), within=30, what="the virtual address")


def is_small(pid):
    return "aiohttp" not in Path(f"/proc/{pid}/maps").read_text()


def processes_with(path):
    return subprocess.run(["pgrep", "-f", path], capture_output=True, check=False).stdout.split()


def run_in_background(chain, *more, space=None):
    words = [word for word in chain.daemon.command() if word not in ("-n", "--dont-fork")]
    return (space or chain.node).call(subprocess.run, [*words, *more], capture_output=True, timeout=60)


def test_a_master_becomes_a_load_balancer_and_stays_master(chain):
    daemon = chain.daemon
    daemon.start_and_wait()
    wait_master(chain)
    daemon.reload_and_wait()
    workers = children(daemon.child.pid)
    assert is_small(daemon.child.pid)

    chain.run(VRRP, service(4, 80))
    assert chain.shares(3) == {"a": 1, "b": 1, "c": 1}
    assert daemon.status()["reloads"] == 2
    assert children(daemon.child.pid) == workers
    assert [line for line in daemon.lines() if "Entering" in line] == ["(a) Entering MASTER STATE"]


def test_a_small_node_removes_the_services_of_a_killed_one_and_is_small_after_that(chain):
    daemon = chain.daemon
    daemon.config.write_text(POOLS + service(4, 80, method="NAT"))
    daemon.start_and_wait()
    assert len(chain.shares(1)) == 1
    daemon.kill()
    daemon.config.write_text(VRRP)
    daemon.start_and_wait()
    with pytest.raises(ConnectionRefusedError):
        chain.connect()
    daemon.status()
    daemon.stop()

    daemon.start_and_wait()
    assert is_small(daemon.child.pid)


@pytest.mark.parametrize("spare", [1, 3, 4])
def test_a_balancer_that_lacked_descriptors_starts_at_the_next_reload(chain, spare):
    daemon = chain.daemon
    chain.use("auto", "--dump-dir", str(daemon.directory))
    daemon.start_and_wait()
    wait_master(chain)
    limits = resource.prlimit(daemon.pid, resource.RLIMIT_NOFILE)
    free = sorted(set(range(200)) - set(map(int, os.listdir(f"/proc/{daemon.pid}/fd"))))
    resource.prlimit(daemon.pid, resource.RLIMIT_NOFILE, (free[spare], limits[1]))
    daemon.send(signal.SIGUSR2)
    ends = "dump of the virtual servers", "keepalived_check.stats"
    eventually(lambda: any(end in daemon.log.read_text() for end in ends), within=30, what=daemon.tail)
    resource.prlimit(daemon.pid, resource.RLIMIT_NOFILE, limits)

    chain.run(VRRP, service(4, 80))

    assert chain.shares(3) == {"a": 1, "b": 1, "c": 1}
    assert [line for line in daemon.lines() if "Entering" in line] == ["(a) Entering MASTER STATE"]


def test_without_instances_no_second_process_stays(chain):
    chain.run(service(4, 80))
    assert not children(chain.daemon.child.pid)


def test_in_the_background_vrrp_has_the_namespace_umask_and_limits_of_the_daemon(chain, tmp_path):
    name, pid_file = f"small{os.getpid()}", tmp_path / "daemon.pid"
    chain.node.publish(name)
    try:
        words = "-s", name, "-p", str(pid_file), "--umask=027", "--core-dump"
        assert (
            run_in_background(chain, *words, space=chain.client).returncode == 0
        )  # and its pipes are closed
        main = int(pid_file.read_text())
        try:
            wait_master(chain)
            (worker,) = children(main)
            assert "Umask:\t0027" in Path(f"/proc/{worker}/status").read_text()
            assert Path(f"/proc/{worker}/limits").read_text() == Path(f"/proc/{main}/limits").read_text()
            assert os.getsid(worker) == os.getsid(main) == main
        finally:
            os.kill(main, signal.SIGTERM)
            eventually(lambda: not pid_file.exists(), within=60, what="the stop")
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=False)


def test_a_start_in_the_background_that_fails_says_why_and_leaves_no_process(chain):
    chain.daemon.config.unlink()

    done = run_in_background(chain)

    assert done.returncode == 6
    assert str(chain.daemon.config).encode() in done.stderr
    assert processes_with(chain.daemon.config) == []
