"""Ejections in the whole daemon, with the clients of the test kit."""

import json

import pytest

from keepalive_py.system.pacing import BusyPeriod

A, B, C, D = (f"10.0.0.{number}:80" for number in range(1, 5))
WEB = "TCP 192.0.2.1:80"


def pool(servers, *lines):
    blocks = [f"real_server {name.replace(':', ' ')} {{\nTCP_CHECK {{\nretry 2\n}}\n}}" for name in servers]
    head = ["virtual_server 192.0.2.1 80 {", "lvs_sched rr", "lvs_method NAT", "protocol TCP", "delay_loop 1"]
    return "\n".join(["global_defs {\nredispatch\n}", *head, *lines, *blocks, "}\n"])


async def serving(lb, after=1):
    await lb.advance(after)
    return {name for name, weight in (await lb.table())[WEB].items() if weight}


def problems(lb):
    return {each.kind for each in lb.runtime.components.problems()}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["NAT", "DR", "TUN"])
@pytest.mark.parametrize("reason", ["refused", "timeout", "unreachable"])
async def test_a_server_is_out_while_its_clients_fail(mock_daemon, method, reason):
    lb = await mock_daemon(pool([A, B], "quorum 2", f"lvs_method {method}"))
    lb.fail_clients(A, reason)
    assert await serving(lb) == await serving(lb, 10) == {B}
    row, _ = json.loads(b"".join(await lb.runtime.backend.listing("servers", {})))["servers"]
    assert (row["state"], row["effective_weight"], row["clients"]["ejection"]["reason"]) == (
        "ejected",
        0,
        reason,
    )
    assert row["clients"]["begun"] > row["clients"]["completed"]
    assert b'server="[10.0.0.1]:tcp:80"} 1\nkeepalive_server_ejected' in b"".join(
        await lb.runtime.backend.metrics()
    )
    assert problems(lb) == {"server_ejected"}
    lb.recover_clients(A)
    assert (await serving(lb, 3), problems(lb)) == ({A, B}, set())
    kinds = [event.kind for event in lb.events if not event.kind.startswith("check")]
    assert kinds == ["quorum_gained", "server_ejected", "server_readmitted"]


@pytest.mark.sampled
@pytest.mark.parametrize(("silent", "is_busy"), [(2, False), (14, True), (20, False)])
async def test_routine_work_yields_only_while_many_servers_are_ejected(
    mock_daemon, monkeypatch, silent, is_busy
):
    prolonged = []
    monkeypatch.setattr(BusyPeriod, "prolong", lambda busy_period: prolonged.append(busy_period))
    servers = [f"10.0.0.{number}:80" for number in range(1, 21)]
    lb = await mock_daemon(pool(servers))
    for server in servers[:silent]:
        lb.fail_clients(server, "timeout")
    await lb.advance(3)
    assert bool(prolonged) == is_busy
    prolonged.clear()
    await lb.advance(5)
    assert not prolonged


async def test_a_server_returns_at_once_however_often_it_has_failed(mock_daemon):
    lb = await mock_daemon(pool([A, B]))
    for reason in ("refused", "timeout", "refused", "timeout"):
        lb.fail_clients(A, reason)
        assert await serving(lb) == {B}
        lb.recover_clients(A)
        assert await serving(lb, 0.25) == {A, B}


@pytest.mark.parametrize(
    ("line", "left", "more"), [("", 1, set()), ("depool_threshold 75%", 3, {"clients_fail"})]
)
async def test_only_the_floor_of_a_pool_stays(mock_daemon, line, left, more):
    lb = await mock_daemon(pool([A, B, C, D], line))
    for server in (A, B, C):
        lb.fail_clients(server)
    assert len(await serving(lb)) == left
    assert problems(lb) == {"server_ejected", *more}


@pytest.mark.slow
@pytest.mark.parametrize("silent", [3, 100])
async def test_a_host_gets_one_verdict_only_if_all_its_ports_are_silent(mock_daemon, silent):
    ports = range(8000, 8100)
    lb = await mock_daemon("".join(pool([A, B]).replace(" 80 ", f" {port} ") for port in ports))
    for port in ports[:silent]:
        lb.fail_clients(f"10.0.0.1:{port}", "timeout")
    await lb.advance(0.7)
    assert sum(event.kind == "server_ejected" for event in lb.events) == silent
    for port in ports[:silent]:
        lb.recover_clients(f"10.0.0.1:{port}")
    await lb.advance(0.7)
    assert problems(lb) == set()


@pytest.mark.slow
async def test_an_ejection_ends_with_the_way_to_its_server(mock_daemon):
    lb = await mock_daemon(pool([A, B], "lvs_method DR"))
    lb.fail_clients(A)
    assert await serving(lb) == {B}
    assert await lb.reload(pool([A, B]))
    assert [event.reason for event in lb.events if event.kind == "server_readmitted"] == ["reload"]


@pytest.mark.slow
async def test_an_ejected_server_returns_when_it_is_the_last_or_observing_ends(mock_daemon):
    lb = await mock_daemon(pool([A, B]))
    lb.fail_clients(A)
    assert await serving(lb) == {B}
    lb.fail(B)
    assert await serving(lb, 5) == {A}
    lb.recover(B)
    assert await serving(lb, 5) == {B}
    assert await lb.reload(pool([A, B, C]))
    assert await serving(lb, 0) == {B, C}
    assert await lb.reload(pool([A, B], "observe_clients off"))
    assert (await serving(lb), problems(lb)) == ({A, B}, set())


async def take_out_by_both(mock_daemon):
    """Its check would run again only after minutes."""
    lb = await mock_daemon(pool([A, B], "delay_loop 300").replace("delay_loop 1\n", ""))
    lb.fail_clients(A)
    assert await serving(lb) == {B}
    lb.fail(A)
    await lb.check_now(A)
    assert (await serving(lb, 20), problems(lb) & {"server_ejected"}) == ({B}, set())
    return lb


@pytest.mark.slow
@pytest.mark.parametrize("passes", [True, False])
async def test_a_passed_probe_repeats_the_check_which_decides(mock_daemon, passes):
    lb = await take_out_by_both(mock_daemon)
    lb.recover_clients(A)
    if passes:
        lb.recover(A)
    assert await serving(lb, 2) == ({A, B} if passes else {B})


@pytest.mark.slow
async def test_a_server_that_its_check_brings_back_first_is_not_ejected_again(mock_daemon):
    lb = await take_out_by_both(mock_daemon)
    lb.recover_clients(A)
    lb.recover(A)
    await lb.check_now(A)
    assert await serving(lb, 5) == {A, B}
    assert sum(event.kind == "server_ejected" for event in lb.events) == 1


@pytest.mark.parametrize(("reason", "meanwhile"), [("refused", B), ("timeout", A)])
async def test_only_a_fault_that_lasts_is_a_failover(mock_daemon, reason, meanwhile):
    lb = await mock_daemon(pool([A], "backup_real_server 10.0.0.2 80 {\n}", "failover_up /bin/promote"))
    lb.fail_clients(A, reason)
    assert await serving(lb, 0.3) == await serving(lb, 1.7) == {meanwhile}
    lb.recover_clients(A)
    assert (await serving(lb), lb.scripts) == ({A}, [])
    lb.fail_clients(A, reason)
    assert (await serving(lb, 2.9), lb.scripts) == ({B}, ["/bin/promote"])


async def test_a_backup_does_not_wait_if_a_check_agrees(mock_daemon):
    lb = await mock_daemon(pool([A], "backup_real_server 10.0.0.2 80 {\n}"))
    await lb.advance(5)
    lb.fail_clients(A, "timeout")
    lb.fail(A)
    assert await serving(lb, 1.5) == {B}


async def test_the_kit_refuses_what_it_cannot_simulate(mock_daemon):
    lb = await mock_daemon(pool([A, B]))
    with pytest.raises(LookupError, match=B):
        lb.fail_clients(C)
    with pytest.raises(ValueError, match="digest; possible: refused"):
        lb.fail_clients(A, "digest")
