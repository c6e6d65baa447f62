"""A request has its whole effect or none, wherever its caller hangs up."""

import asyncio
import dataclasses
import types

import pytest
from lab.writing_requests import REQUESTS, VIP, WITHOUT_STATE, A, B, effects, run, service, start_cluster

from keepalive_py.control.http import application
from keepalive_py.control.reloads import TrialResult
from keepalive_py.control.resources import RESOURCES
from keepalive_py.daemon.trial.trial import NodeTrial
from keepalive_py.system.accepted import AcceptedRequests, droppable, turn_at

SETTLE = 8  # s


def place_of(coroutine):
    """Return the lines at which a suspended coroutine and its callees wait."""
    lines = []
    while frame := getattr(coroutine, "cr_frame", None):
        if frame.f_code.co_qualname.startswith("EtcdClient."):  # one request to etcd is one place
            break
        lines.append((frame.f_code.co_qualname, frame.f_lineno))
        coroutine = coroutine.cr_await
    return tuple(lines)


class Cutter:
    """While it `is_armed`, it closes the connection when a change waits at a place that is new."""

    def __init__(self, monkeypatch):
        self.is_armed = False
        self.places = set()
        self.resources = set()
        handle = application.Api._handle

        async def handle_and_cut(api, resource, call):
            if resource.method == "GET" or not self.is_armed:
                return await handle(api, resource, call)
            self.resources.add(f"{resource.method} {resource.path}")

            async def handler(call):
                return await self._watch(resource.handler(call), call.transport)

            return await handle(api, dataclasses.replace(resource, handler=handler), call)

        monkeypatch.setattr(application.Api, "_handle", handle_and_cut)

    @types.coroutine
    def _watch(self, work, transport):
        resume, value = work.send, None
        while True:
            try:
                awaited = resume(value)
            except StopIteration as end:
                return end.value
            if self.is_armed and place_of(work) not in self.places:
                self.places.add(place_of(work))
                self.is_armed = False
                transport.abort()
            try:
                resume, value = work.send, (yield awaited)
            except asyncio.CancelledError as error:
                resume, value = work.throw, error


def test_each_writing_resource_is_tried():
    writing = {f"{each.method} {each.path}" for each in RESOURCES if each.method != "GET"}
    assert {request.resource for request in REQUESTS} == writing - WITHOUT_STATE


@pytest.mark.slow
@pytest.mark.parametrize("change", REQUESTS, ids=lambda each: each.command)
async def test_a_request_has_its_whole_effect_or_none(mock_cluster, tmp_path, monkeypatch, change):
    cluster = await start_cluster(mock_cluster, tmp_path)
    node = cluster["lb1"]
    cutter = Cutter(monkeypatch)
    node.slow_disk(0.2)
    outcomes = []
    while not cutter.is_armed:  # until a request has met no new place, and so had its answer
        await change.prepare(cluster)
        await cluster.advance(SETTLE)
        before = await effects(cluster)
        cutter.is_armed = True
        result = await node.ctl(*change.command.split())
        await cluster.advance(SETTLE)
        outcomes.append(await effects(cluster))
        if "/v1/overrides" in change.resource:
            await node.stop()
            await node.start()
            await cluster.advance(SETTLE)
            assert await effects(cluster) == outcomes[-1], "a restart changes it"

    *cut, whole = outcomes
    assert (result.status, cutter.resources) == (0, {change.resource}), result.stderr
    assert whole != before
    assert whole in cut
    assert [each for each in cut if each not in (before, whole)] == []


async def hang_up(node, *words):
    command = node.start_ctl(*words)
    await node.advance(1)
    assert not command.done(), command.result()
    command.cancel()
    await asyncio.wait([command])


@pytest.mark.slow
@pytest.mark.parametrize("has_company", [False, True])
async def test_a_reload_that_waits_for_its_turn_is_dropped(mock_daemon, monkeypatch, has_company):
    async def watch(*_):
        await asyncio.sleep(10)
        return TrialResult()

    monkeypatch.setattr(NodeTrial, "watch", watch)
    lb = await mock_daemon(service())
    lb.config_file.write_text(service(2))
    await hang_up(lb, "reload", "--trial", "10")
    lb.config_file.write_text(service(3))
    other = lb.start_ctl("reload") if has_company else None

    await hang_up(lb, "reload")
    await lb.advance(20)

    assert (await lb.table())[f"TCP {VIP}:80"][A] == (3 if other else 2)


@pytest.mark.slow
async def test_an_override_that_waits_for_first_checks_is_dropped(mock_daemon):
    lb = await mock_daemon(service().replace("retry 0", "retry 1\ndelay_before_retry 5"))
    await lb.advance(5)
    assert (await lb.ctl("disable", B)).status == 0
    lb.set_results(B, "timeout", "passed")
    assert (await lb.ctl("enable", B)).status == 0

    await hang_up(lb, "drain", A)
    await lb.advance(20)

    assert (await lb.table())[f"TCP {VIP}:80"] == {A: 1, B: 1}


@pytest.mark.slow
async def test_a_drain_that_waits_for_a_successor_is_dropped(mock_pair):
    instance = (
        f"vrrp_instance web {{\ninterface eth0\nvirtual_router_id 5\nvirtual_ipaddress {{\n{VIP}\n}}\n}}\n"
    )
    pair = await mock_pair(instance, "lb1", "lb2", start=False)
    await pair["lb1"].start()
    await pair.expect_holder(VIP, "lb1", within=10)

    await hang_up(pair["lb1"], "drain", "--node")
    await pair["lb2"].start()
    await pair.advance(15)

    assert "no overrides" in (await pair["lb1"].ctl("overrides")).stdout


@pytest.mark.slow
async def test_a_stop_waits_for_a_change(mock_cluster, tmp_path):
    cluster = await start_cluster(mock_cluster, tmp_path)
    node = cluster["lb1"]
    node.slow_disk(1.5)
    await hang_up(node, "disable", A)

    await node.stop()
    cluster["lb1"].fail_etcd()
    await node.start()
    await cluster.advance(SETTLE)

    assert (await node.table())[f"TCP {VIP}:80"] == {B: 1}


@pytest.mark.slow
async def test_the_abandoned_changes_of_a_caller_are_limited(mock_cluster, tmp_path, monkeypatch):
    cluster = await start_cluster(mock_cluster, tmp_path)
    monkeypatch.setattr(application, "MAX_ABANDONED", 1)
    cluster["lb1"].slow_disk(2)
    await hang_up(cluster["lb1"], "disable", A)

    assert "answers were not awaited" in (await cluster["lb1"].ctl("enable", A)).stderr
    await cluster.advance(20)
    await run(cluster, f"enable {A}")


async def test_only_a_request_that_waits_for_a_lock_ends_with_its_caller():
    requests, lock, release = AcceptedRequests(), asyncio.Lock(), asyncio.Event()
    steps, errors, has_begun = [], [], asyncio.Event()

    async def work(name):
        async with turn_at(lock):
            steps.append(name)
            has_begun.set()
            await release.wait()
            raise ValueError(name)

    callers = [asyncio.create_task(requests.run(lambda n=n: work(n), "ann", errors.append)) for n in "ab"]
    await has_begun.wait()
    for caller in callers:
        caller.cancel()
    await asyncio.wait(callers)
    release.set()
    await requests.wait(5)

    assert (steps, list(map(str, errors)), lock.locked()) == (["a"], ["a"], False)


async def test_a_task_that_a_request_has_started_is_not_dropped():
    requests, release = AcceptedRequests(), asyncio.Event()
    helpers, has_begun = [], asyncio.Event()

    async def help_later():
        await release.wait()
        with droppable():
            return "done"

    async def work():
        helpers.append(asyncio.create_task(help_later()))
        has_begun.set()
        await release.wait()

    caller = asyncio.create_task(requests.run(work, "ann", print))
    await has_begun.wait()
    caller.cancel()
    await asyncio.wait([caller])
    release.set()

    assert await helpers[0] == "done"
