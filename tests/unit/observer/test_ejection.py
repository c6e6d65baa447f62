"""Ejections in the whole daemon, with the clients of the test kit."""

import json

import pytest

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


async def test_the_pause_grows_unless_the_check_sees_a_restart(mock_daemon):
    lb = await mock_daemon(pool([A, B]))
    for pause in (5, 10, 20):
        lb.fail_clients(A)
        await lb.advance(1)
        lb.recover_clients(A)
        assert (await serving(lb, pause - 2), await serving(lb, 2)) == ({B}, {A, B})
    lb.fail_clients(A)
    lb.set_results(A, "passed", "refused", "passed")
    assert await serving(lb) == {B}
    lb.recover_clients(A)
    assert await serving(lb, 4) == {A, B}


@pytest.mark.parametrize(("line", "left"), [("", 2), ("depool_threshold 75%", 3)])
async def test_half_of_the_pool_and_its_floor_stay(mock_daemon, line, left):
    lb = await mock_daemon(pool([A, B, C, D], line))
    for server in (A, B, C):
        lb.fail_clients(server)
    assert len(await serving(lb)) == left
    assert problems(lb) == {"server_ejected", "clients_fail"}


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


async def test_a_backup_replaces_an_ejected_server(mock_daemon):
    lb = await mock_daemon(pool([A], "backup_real_server 10.0.0.2 80 {\n}"))
    lb.fail_clients(A)
    assert await serving(lb) == {B}


async def test_the_kit_refuses_what_it_cannot_simulate(mock_daemon):
    lb = await mock_daemon(pool([A, B]))
    with pytest.raises(LookupError, match=B):
        lb.fail_clients(C)
    with pytest.raises(ValueError, match="digest; possible: refused"):
        lb.fail_clients(A, "digest")
