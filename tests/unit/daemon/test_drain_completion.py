"""When a drain is complete, and what it does to the table. `--wait` never takes unknown for zero."""

import argparse
import errno
import time

import pytest
from daemon_rig import REFUSED, virtual_server
from until import until

from keepalive_py.cli.commands.daemon.drain_wait import wait_drained
from keepalive_py.config.model import SchedulerFlag
from keepalive_py.daemon.balancer import flow_expiry
from keepalive_py.daemon.overrides import udp_flows
from keepalive_py.dataplane import switches
from keepalive_py.dataplane.interface import Counters, ServiceCounters
from keepalive_py.errors import KeepaliveError, KernelError
from keepalive_py.health import override
from keepalive_py.kernel import sysctls

A, B = "10.1.0.1", "10.1.0.2"
TWO = virtual_server(A, B)
UDP = TWO.replace("TCP\n", "UDP\n")
MARK = TWO.replace("10.0.0.1 80", "fwmark 1").replace("protocol TCP", "")
REQUEST = {
    "service": "",
    "vip": "",
    "node": False,
    "weight": None,
    "seconds": 0,
    "reason": "",
    "force": False,
}


async def give(rig, action, server, **more):
    await rig.runtime.backend.create_override({**REQUEST, "action": action, "server": server, **more}, "a")


async def remaining(rig):
    rows = (await rig.runtime.backend.list_overrides({"service": "", "server": ""}))["overrides"]
    return rows[0]["remaining"], rows[0]["obstacle"]


def count(rig, active, inactive):
    async def counters():
        each = Counters(active_connections=active, inactive_connections=inactive)
        table = await rig.dataplane.read()
        return {key: ServiceCounters(each, dict.fromkeys(table[key].destinations, each)) for key in table}

    rig.dataplane.counters = counters


@pytest.mark.parametrize(("text", "expected"), [(TWO, 1), (UDP, 3), (MARK, 3)], ids=["TCP", "UDP", "fwmark"])
async def test_flows_without_a_state_count(start, monkeypatch, text, expected):
    monkeypatch.setattr(override, "UDP_GRACE", 1000.0)
    rig = await start(text)
    count(rig, 1, 2)
    await give(rig, "drain", A)
    assert await remaining(rig) == (expected, "")


async def test_counters_from_before_the_drain_do_not_end_it(start):
    rig = await start(TWO)
    await rig.runtime.backend.list_overrides({"service": "", "server": ""})
    count(rig, 1, 0)
    await give(rig, "drain", A)
    assert await remaining(rig) == (1, "")


async def test_counters_that_cannot_be_read_are_unknown(start):
    async def refuse():
        raise KernelError("read", errno.EIO, "")

    rig = await start(TWO)
    rig.dataplane.counters = refuse
    await give(rig, "drain", A)
    assert (await remaining(rig))[0] is None


async def test_an_earlier_weight_does_not_keep_a_drained_server_in_use(start):
    rig = await start(TWO)
    await give(rig, "weight", f"{A}:80", weight=5)
    await give(rig, "drain", A)
    assert await remaining(rig) == (0, "")


async def test_a_server_of_udp_leaves_after_its_grace_unless_it_is_the_last(start, monkeypatch):
    monkeypatch.setattr(override, "UDP_GRACE", 0.05)
    rig = await start(UDP)
    await give(rig, "drain", A)
    (entry,) = rig.balancer.writer.mirror.present
    await until(lambda: len(rig.balancer.writer.mirror.present[entry].destinations) == 1)
    (checker,) = rig.checkers(f"[{B}]:udp:80")
    rig.balancer.on_check_result(checker, REFUSED, 0.0, 0.0)
    await rig.balancer.writer.wait_synced()
    assert await rig.table() == {"UDP 10.0.0.1:80": {f"{A}:80": 0}}


def send_packets(rig):
    """Let each server have ten flows that go on sending."""
    polls = []

    async def counters():
        polls.append(None)
        each = Counters(packets_in=len(polls), inactive_connections=10)
        table = await rig.dataplane.read()
        return {key: ServiceCounters(each, dict.fromkeys(table[key].destinations, each)) for key in table}

    rig.dataplane.counters = counters
    return polls


def has_left(rig):
    (entry,) = rig.balancer.writer.mirror.present.values()
    return len(entry.destinations) == 1


async def cut_flows(rig):
    await until(lambda: has_left(rig))
    return (await rig.runtime.backend.list_overrides({"service": "", "server": ""}))["overrides"][0][
        "flows_cut"
    ]


@pytest.mark.parametrize(("line", "wait"), [("drain_timeout 300", 0), ("drain_timeout 300", 1), ("", 300)])
async def test_flows_that_are_sending_go_on_until_the_deadline(start, monkeypatch, tmp_path, line, wait):
    monkeypatch.setattr(udp_flows, "POLL_INTERVAL", 0.001)
    text = UDP.replace("lb_algo", f"{line}\nlb_algo")
    rig = await start(text, state=str(tmp_path))
    await give(rig, "drain", A, wait_seconds=wait)
    await give(rig, "drain", f"{A}:80", reason="without a wait")
    await rig.stop(keep_table=True)
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now + 200)
    rig = await start(text, state=str(tmp_path))
    polls = send_packets(rig)
    await until(lambda: len(polls) > 5)
    assert not has_left(rig)
    monkeypatch.setattr(time, "time", lambda: now + 301)
    assert await cut_flows(rig) == 10


async def test_silent_flows_delay_nothing(start, monkeypatch):
    monkeypatch.setattr(udp_flows, "POLL_INTERVAL", 0.001)
    monkeypatch.setattr(udp_flows, "SILENCE", 0.01)
    rig = await start(UDP)
    count(rig, 0, 10)
    await give(rig, "drain", A, wait_seconds=3600)
    assert await cut_flows(rig) == 0
    assert await remaining(rig) == (0, "")


async def test_a_failed_check_ends_the_grace_time(start):
    rig = await start(UDP.replace("lb_algo", "drain_timeout 3600\ninhibit_on_failure\nlb_algo"))
    send_packets(rig)
    await give(rig, "drain", A)
    (checker,) = rig.checkers(f"[{A}]:udp:80")
    rig.balancer.on_check_result(checker, REFUSED, 0.0, 0.0)
    assert await cut_flows(rig) == 10


@pytest.mark.parametrize(
    ("scheduler", "during"),
    [("sh", ("sh", SchedulerFlag.SCHED1)), ("mh", ("mh", SchedulerFlag.SCHED1)), ("dh", ("lblc", 0))],
)
async def test_a_hash_changes_only_during_the_override(start, scheduler, during):
    async def settings():
        (entry,) = (await rig.dataplane.read()).values()
        return entry.service.scheduler, entry.service.flags

    rig = await start(TWO.replace("lb_algo rr", f"lb_algo {scheduler}\ninhibit_on_failure"))
    await give(rig, "weight", A, weight=0)
    assert await settings() == during
    await rig.runtime.backend.delete_override({**REQUEST, "server": A}, "a")
    await rig.balancer.writer.wait_synced()
    assert await settings() == (scheduler, 0)
    await rig.fails(A)
    assert await settings() == ((scheduler, 0) if scheduler == "dh" else during)


async def test_a_switch_that_cannot_be_set_is_a_problem_and_no_complete_drain(start, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(sysctls, "write", refuse)
    rig = await start(virtual_server(A, B, more="persistence_timeout 60"))
    rig.balancer.flow_expiry._uses_ipvs = True
    await give(rig, "drain", A)
    text = "cannot set net.ipv4.vs.expire_quiescent_template: Read-only file system"
    assert await remaining(rig) == (None, text)
    assert [each.evidence for each in rig.components.problems() if each.kind == "flows_not_moved"] == [text]


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
async def test_an_old_kernel_keeps_the_switch_while_a_server_is_disabled(start, monkeypatch, is_new):
    calls = []
    monkeypatch.setattr(switches.IpvsSwitches, "require", lambda _, wanted: calls.append(set(wanted)))
    monkeypatch.setattr(flow_expiry, "expires_at_removal", lambda: is_new)
    rig = await start(TWO)
    rig.balancer.flow_expiry._uses_ipvs = True
    await give(rig, "disable", A)
    await until(lambda: len(calls) == 2)
    assert calls == [{"expire_nodest_conn"}, set() if is_new else {"expire_nodest_conn"}]
    await rig.runtime.backend.delete_override({**REQUEST, "server": A}, "a")
    assert calls[-1] == set()


class Replies:
    def __init__(self, *rows):
        self.rows = rows

    def get(self, path):
        return {"overrides": self.rows}


def test_the_command_waits_for_what_is_unknown_and_notices_the_end_of_its_drain(capsys):
    drain = {"service": "", "server": A, "action": "drain", "active_connections": 0}
    args = argparse.Namespace(server=A, json=False)
    assert wait_drained(Replies({**drain, "remaining": None, "obstacle": "why"}), args, 0.0, [drain]) == 1
    assert "unknown (why)" in capsys.readouterr().err
    assert wait_drained(Replies({**drain, "remaining": 0}), args, 0.0, [drain]) == 0
    with pytest.raises(KeepaliveError, match="no longer drained"):
        wait_drained(Replies(), args, 0.0, [drain])
