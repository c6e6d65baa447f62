"""A node does not leave its clients to one that the switch has no route to."""

import json
import subprocess

import pytest
from lab.announcements.site import TIMEOUT, Setup, Site
from lab.etcd import FAST_ELECTION

from keepalive_py.lab.routing import PROCESSES
from keepalive_py.lab.waiting import eventually


@pytest.fixture(params=["bird-rendered", "frr-connected"])
def site(request):
    with Site(Setup(request.param)) as site:
        site.start()
        url = f"http://{site.address(100)}:2379"
        argv = ["etcd", "--data-dir", site.directory / "etcd", "--unsafe-no-fsync", *FAST_ELECTION]
        argv += ["--listen-client-urls", url, "--advertise-client-urls", url]
        etcd = site.enter_context(site.servers.call(subprocess.Popen, argv, stderr=subprocess.DEVNULL))
        site.callback(etcd.kill)
        for number, daemon in site.daemons.items():
            with daemon.config.with_name("keepalive_py.conf").open("a") as file:
                file.write(f"cluster {{\nnode node{number}\nendpoint {url}\n}}\n")
            daemon.reload_and_wait()
        yield site


def ctl(site, words):
    return site.ctl(1, f"{words} --control {site.daemons[1].control}")


def wait_may_stop(site, expected):
    eventually(
        lambda: (ctl(site, "cluster may-stop").returncode == 0) is expected,
        within=TIMEOUT,
        what=site.tails,
        every=1,
    )


def tell_switch(site, command):
    control = PROCESSES["bird"].location(site.directory / "switch-router")
    site.switch.output(["birdc", "-s", str(control), *command.split()])


def expect_to_stay(site):
    site.wait_next_hops(1)
    wait_may_stop(site, False)
    assert site.vip in json.loads(ctl(site, "cluster status --json").stdout)["nodes"]["node2"]["unconfirmed"]
    drain = ctl(site, "drain --node --lock-timeout 1s")
    assert drain.returncode == 1
    assert "is announced by no other node" in drain.stderr
    assert site.serves_all(80)


@pytest.mark.release(only=["bird-*"])  # CI has other cases
def test_a_node_stays_while_the_other_has_no_session_or_no_routing_daemon(site):
    wait_may_stop(site, True)
    tell_switch(site, "disable bgp2")
    expect_to_stay(site)

    tell_switch(site, "enable bgp2")
    wait_may_stop(site, True)
    site.routers[2].kill()
    expect_to_stay(site)
