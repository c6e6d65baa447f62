"""The BFD process as the main process sees it. Two real ones talk on loopback."""

import asyncio
import os
import resource
import signal
import socket
from ipaddress import ip_address
from pathlib import Path

import pytest

from keepalive_py.bfd import supervisor
from keepalive_py.bfd.supervisor import INTERRUPTED, Supervisor
from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.health.verdict import Failed, Passed, Reason
from keepalive_py.lab.waiting import eventually
from keepalive_py.system import registry, worker
from keepalive_py.vrrp.scheduling import DEFAULT_PRIORITY as VRRP_PRIORITY

HERE = ip_address("127.0.7.5")
THERE = ip_address("127.0.7.6")
UP = Passed("")
TOLD = Failed(Reason.PEER_DOWN, "neighbor signaled session down")


async def until(holds):
    await asyncio.to_thread(eventually, holds, within=60, what="the condition")


def is_gone(pid):
    return not Path(f"/proc/{pid}").exists()


class End:
    def __init__(self, source, neighbor):
        self.addresses = {"source": source, "neighbor": neighbor}
        self.verdicts = []
        self.supervisor = Supervisor(lambda name, verdict: self.verdicts.append(verdict))

    async def run(self, name="peer", **changes):
        settings = {**self.addresses, "min_tx": 0.5, "min_rx": 0.5, "idle_tx": 20, **changes}
        await self.supervisor.apply({name: BfdInstance(name=name, **settings)})


@pytest.fixture
async def ends():
    both = End(HERE, THERE), End(THERE, HERE)
    for end in both:
        await end.run(idle_tx=5)
    await until(lambda: all(end.verdicts[-1:] == [UP] for end in both))
    for end in both:
        end.verdicts.clear()
    yield both
    for end in both:
        await end.supervisor.stop()


async def test_without_instances_there_is_no_process():
    idle = Supervisor(print)
    await idle.apply({})
    assert (idle.process, idle.verdict("any")) == (None, None)
    await idle.leave_running()
    await idle.stop()


@pytest.mark.slow
async def test_the_process_ends_with_the_last_instance_and_tells_the_neighbor(ends):
    ours, theirs = ends
    pid = ours.supervisor.process.pid
    await ours.supervisor.apply({})
    assert is_gone(pid)
    await until(lambda: theirs.verdicts == [TOLD])


@pytest.mark.slow
async def test_a_verdict_belongs_to_the_session_and_not_to_its_name(ends):
    ours, _ = ends
    await ours.run("renamed")
    assert (ours.supervisor.verdict("peer"), ours.supervisor.verdict("renamed")) == (None, UP)
    await ours.run("renamed", neighbor=ip_address("127.0.7.7"))
    assert ours.supervisor.verdict("renamed") is None


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "hung"])
async def test_a_failed_process_is_a_problem_and_is_replaced(ends, number, monkeypatch):
    ours, _ = ends
    monkeypatch.setattr(worker, "HUNG_TIME", 2.0)
    ours.supervisor.process.note_started()
    os.kill(ours.supervisor.process.pid, number)
    await until(lambda: UP in ours.verdicts)
    assert ours.verdicts == [INTERRUPTED, UP]
    assert [problem.kind for problem in registry.current().problems()] == ["process_failing"]


@pytest.mark.slow
async def test_the_next_program_knows_the_states_at_once_and_continues(ends):
    ours, theirs = ends
    for _ in range(2):  # the second upgrade begins before the process of the first has started
        old = ours.supervisor.process
        await ours.supervisor.leave_running()
        ours.supervisor = End(HERE, THERE).supervisor
        await ours.run()
        assert ours.supervisor.verdict("peer") == UP
    await until(lambda: is_gone(old.pid))
    await ours.supervisor.stop()
    await until(lambda: theirs.verdicts)
    assert theirs.verdicts == [TOLD]


@pytest.mark.slow
async def test_dropped_packets_are_counted_in_the_main_process(ends):
    ours, _ = ends
    await ours.run(neighbor=ip_address("127.0.7.7"), max_hops=-1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
        stranger.bind(("127.0.7.7", 0))
        await until(lambda: stranger.sendto(bytes(24), (str(HERE), 3784)) and ours.supervisor.dropped_packets)


@pytest.mark.slow
async def test_the_sessions_outlast_a_program_whose_process_cannot_start(ends, monkeypatch):
    ours, theirs = ends
    old = ours.supervisor.process
    await ours.supervisor.leave_running()
    with monkeypatch.context() as broken:
        broken.setattr(supervisor, "MODULE", "keepalive_py.bfd.missing")
        ours.supervisor = End(HERE, THERE).supervisor
        await ours.run()
        await until(lambda: ours.supervisor.verdict("peer") == INTERRUPTED)
        await ours.supervisor.leave_running()
    ours.supervisor = End(HERE, THERE).supervisor
    await ours.run()
    assert ours.supervisor.verdict("peer") == UP
    await until(lambda: is_gone(old.pid))
    await ours.supervisor.stop()
    await until(lambda: theirs.verdicts)
    assert theirs.verdicts == [TOLD]


@pytest.mark.slow
async def test_a_process_that_never_rests_goes_below_vrrp(ends):
    ours, theirs = ends
    pid = ours.supervisor.process.pid
    if os.sched_getparam(pid).sched_priority:  # the host allows real-time priority
        assert os.sched_getparam(pid).sched_priority > VRRP_PRIORITY
    limit, _ = resource.prlimit(pid, resource.RLIMIT_RTTIME)
    assert 0 < limit < 1_000_000  # µs; VRRP's default interval
    os.kill(pid, signal.SIGXCPU)  # as the kernel does at that limit
    await until(lambda: resource.prlimit(pid, resource.RLIMIT_RTTIME)[0] != limit)
    assert os.sched_getparam(pid).sched_priority < VRRP_PRIORITY
    await ours.supervisor.stop()
    await until(lambda: theirs.verdicts)
    assert (ours.verdicts, theirs.verdicts) == ([], [TOLD])


@pytest.mark.slow
async def test_a_replacement_waits_until_the_neighbor_has_ended_the_old_session(ends):
    """The neighbor ignores the new process for its detection time, which is longer than three idle_tx."""
    ours, _ = ends
    for end in ends:
        await end.run(idle_tx=0.5, multiplier=10)
    await asyncio.sleep(1.5)  # the neighbor learns the multiplier from the next packet
    os.kill(ours.supervisor.process.pid, signal.SIGKILL)
    await until(lambda: UP in ours.verdicts)
    assert ours.verdicts == [INTERRUPTED, UP]
