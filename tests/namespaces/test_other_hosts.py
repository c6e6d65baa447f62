"""A node with another C library, or with a Python that lacks optional parts."""

import contextlib
import os
import signal
from pathlib import Path

import pytest
from lab import other_hosts
from lab.chain import Chain

from keepalive_py.cli.takeover.programs import children
from keepalive_py.client_address.verdict import Listener, ModuleOutcome, overall_status
from keepalive_py.client_address.verify import verify
from keepalive_py.kernel import namespaces
from keepalive_py.lab.waiting import eventually
from keepalive_py.system.process import scheduler, set_scheduler
from keepalive_py.wire.toa import Layouts

CONFIG = """
global_defs {\n script_user root\n }
vrrp_script works {\n script /bin/true\n init_fail\n }
vrrp_instance a {
    interface up\n virtual_router_id 1\n advert_int 0.2\n version 3
    track_script {\n works\n }
    virtual_ipaddress {\n 10.2.0.9\n }
}
"""


def allowed_policy():
    """Many containers refuse the real-time class."""
    before = scheduler()
    try:
        set_scheduler(os.SCHED_RR, 1)
    except PermissionError:
        return before[0]
    set_scheduler(*before)
    return os.SCHED_RR | os.SCHED_RESET_ON_FORK


@pytest.mark.release(only=["MUSL-*"])  # CI has other cases
@pytest.mark.parametrize(("host", "numbers"), [("MUSL", (44, 45)), ("OLD_BUILD", (44,))])
def test_it_becomes_master_and_upgrades_by_the_signal_of_any_sender(host, numbers, tmp_path, monkeypatch):
    environment = other_hosts.environment(tmp_path, getattr(other_hosts, host))
    monkeypatch.setenv("PYTHONPATH", environment["PYTHONPATH"])
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:
        daemon = chain.daemon
        daemon.config.write_text(CONFIG)
        daemon.start_and_wait()
        eventually(lambda: "10.2.0.9" in chain.node.addresses("up"), within=60, what=daemon.tail)
        assert allowed_policy() in map(os.sched_getscheduler, children(daemon.pid))
        assert daemon.status()["problems"] == []
        for number in numbers:
            daemon._call_and_wait(lambda number=number: daemon.send(number), "Startup complete")
        assert "10.2.0.9" in chain.node.addresses("up")
        assert daemon.end(signal.SIGTERM) == 0


def test_a_real_server_without_ipv6_is_evaluated_by_ipv4():
    def without_ipv6(function):
        def run():
            Path("/proc/sys/net/ipv6/conf/lo/disable_ipv6").write_text("1")
            return function()

        return namespaces.run_in_new(run)

    layouts = {each.value.version: each.value for each in Layouts}
    results = verify(layouts.values(), without_ipv6, loaded=False)
    assert [each.listener for each in results] == [Listener.V4]
    assert results[0].verdict is not ModuleOutcome.UNTRIED
    assert overall_status(verify([layouts[6]], without_ipv6, loaded=True), loaded=True).name == "UNKNOWN"
