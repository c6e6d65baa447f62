"""When a server that a reload has added, or that returns from an override, gets clients."""

import pytest

from keepalive_py.health.decision import tier_of
from keepalive_py.health.verdict import Failed, Passed, Reason
from keepalive_py.probing.subscriptions import Probes
from keepalive_py.system.options import Options

A, B, C = (f"10.0.0.{number}:80" for number in (1, 2, 3))
TCP = "TCP_CHECK {;retry 0;}"
PAGES = "HTTP_GET {;retry 0;url {;path /a;};url {;path /b;};}"


def config(*numbers, check=TCP):
    servers = "".join(f"real_server 10.0.0.{number} 80 {{;{check};}};" for number in numbers)
    settings = "protocol TCP;lb_kind NAT;lb_algo wrr;delay_loop 600"
    return f"virtual_server 192.0.2.1 80 {{;{settings};{servers}}};".replace(";", "\n")


async def start(mock_daemon, monkeypatch, text, **arguments):
    """Start a daemon whose checks of new servers end only by `answer`."""
    lb = await mock_daemon(text, **arguments)
    await lb.advance(601)
    monkeypatch.setattr(lb.balancer.probes, "check_now", lambda server: None)
    return lb


async def answer(lb, server, verdict):
    for checker in lb.checks(server):
        lb.balancer.on_check_result(checker, verdict, 0.0, 0.0)
    await lb.wait_synced()


async def serving(lb):
    (servers,) = (await lb.table()).values()
    return set(servers)


async def test_it_waits_for_all_pages_of_its_check(mock_daemon, monkeypatch):
    lb = await start(mock_daemon, monkeypatch, config(1, check=PAGES))
    assert await lb.reload(config(1, 2, check=PAGES))
    await answer(lb, B, Passed(partial=True))
    assert await serving(lb) == {A}
    await answer(lb, B, Passed())
    assert await serving(lb) == {A, B}


async def test_the_pages_of_its_check_follow_each_other_at_once(live_daemon, virtual_clock):
    lb = await live_daemon(config(1, check=PAGES))
    assert await lb.reload(config(1, 2, check=PAGES))
    await lb.advance(1)
    assert await serving(lb) == {A, B}


async def test_servers_that_replace_all_others_keep_their_clients(mock_daemon, monkeypatch):
    lb = await start(mock_daemon, monkeypatch, config(1))
    assert await lb.reload(config(2, 3), confirm=True)
    assert await serving(lb) == {B, C}
    await answer(lb, B, Passed())
    assert await serving(lb) == {B, C}


async def test_servers_that_have_stood_in_for_a_failed_one_keep_their_clients(mock_daemon, monkeypatch):
    lb = await start(mock_daemon, monkeypatch, config(1))
    assert await lb.reload(config(1, 2, 3))
    assert await serving(lb) == {A}
    lb.fail(A)
    await lb.check_now(A)
    assert await serving(lb) == {B, C}
    await answer(lb, B, Passed())
    assert await serving(lb) == {B, C}


async def test_a_server_that_moves_to_another_definition_of_its_service_stays(mock_daemon, monkeypatch):
    lb = await start(mock_daemon, monkeypatch, config(1, 2) + config(3))
    assert await lb.reload(config(1) + config(2, 3))
    assert await serving(lb) == {A, B, C}


@pytest.mark.parametrize(("action", "waiting"), [("drain", {B: 0}), ("disable", {})])
async def test_a_server_that_returns_stays_as_it_was_until_its_check(
    mock_daemon, monkeypatch, action, waiting
):
    lb = await start(mock_daemon, monkeypatch, config(1, 2))
    await getattr(lb, action)(B)
    await lb.enable(B)
    assert list((await lb.table()).values()) == [{A: 1, **waiting}]
    await answer(lb, B, Passed())
    assert list((await lb.table()).values()) == [{A: 1, B: 1}]


EDITED = "TCP_CHECK {;retry 0;connect_timeout 4;}"


@pytest.mark.parametrize("check", [EDITED, PAGES, f"{TCP};{PAGES}"])
@pytest.mark.parametrize(("verdict", "then"), [(Passed(), {A, B}), (Failed(Reason.TIMEOUT, ""), {A})])
async def test_it_goes_on_waiting_when_a_reload_edits_its_checks(
    mock_daemon, monkeypatch, check, verdict, then
):
    lb = await start(mock_daemon, monkeypatch, config(1))
    assert await lb.reload(config(1, 2))
    monkeypatch.setattr(lb.balancer.probes, "_first_delay", lambda *_: 600)
    assert await lb.reload(config(1, 2, check=check))
    assert await serving(lb) == {A}
    await answer(lb, B, verdict)
    assert await serving(lb) == then


async def test_the_edited_check_of_a_waiting_server_runs_at_once(mock_daemon, monkeypatch):
    lb = await start(mock_daemon, monkeypatch, config(1))
    assert await lb.reload(config(1, 2))
    assert await lb.reload(config(1, 2, check=EDITED))
    await lb.advance(0.5)
    assert await serving(lb) == {A, B}


async def test_the_wait_ends_with_the_last_check(mock_daemon, monkeypatch):
    lb = await start(mock_daemon, monkeypatch, config(1))
    assert await lb.reload(config(1, 2))
    assert await lb.reload(config(1, 2, check=""))
    assert await serving(lb) == {A, B}


@pytest.mark.parametrize(("is_drained", "waiting"), [(False, {}), (True, {B: 0})])
async def test_the_next_process_goes_on_waiting(mock_daemon, monkeypatch, tmp_path, is_drained, waiting):
    options = Options(state_directory=str(tmp_path / "state"))
    lb = await start(mock_daemon, monkeypatch, config(1, 2) if is_drained else config(1), options=options)
    if is_drained:
        await lb.drain(B)
        await lb.undrain(B)
    else:
        assert await lb.reload(config(1, 2))
    await lb.stop()
    monkeypatch.setattr(Probes, "_first_delay", lambda *_: 600)
    await lb.start()
    assert list((await lb.table()).values()) == [{A: 1, **waiting}]
    await answer(lb, B, Passed())
    assert list((await lb.table()).values()) == [{A: 1, B: 1}]


async def test_the_only_server_returns_at_once(mock_daemon, monkeypatch):
    lb = await start(mock_daemon, monkeypatch, config(1))
    await lb.drain(A)
    await lb.undrain(A)
    assert list((await lb.table()).values()) == [{A: 1}]


@pytest.mark.parametrize("action", ["drain", "disable"])
@pytest.mark.parametrize("stand_in", ["backup_real_server 10.0.0.2 80 {\n}", "sorry_server 10.0.0.2 80"])
@pytest.mark.parametrize(("verdict", "then"), [(Passed(), A), (Failed(Reason.REFUSED, ""), B)])
async def test_a_server_that_stands_in_serves_until_the_check_of_a_returning_one(
    mock_daemon, monkeypatch, action, stand_in, verdict, then
):
    async def with_clients():
        (servers,) = (await lb.table()).values()
        return [server for server, weight in servers.items() if weight]

    lb = await start(mock_daemon, monkeypatch, config(1).replace("real_server", f"{stand_in}\nreal_server"))
    await getattr(lb, action)(A)
    await lb.enable(A)
    assert await with_clients() == [B]
    await answer(lb, A, verdict)
    assert await with_clients() == [then]
    (service,) = lb.balancer.services
    assert service.reported_tier is tier_of(service)


async def test_a_returning_server_serves_at_once_when_the_backup_fails(mock_daemon, monkeypatch):
    lb = await start(mock_daemon, monkeypatch, config(2, 1).replace("real_server", "backup_real_server", 1))
    await lb.drain(A)
    await lb.undrain(A)
    await answer(lb, B, Failed(Reason.REFUSED, ""))
    assert list((await lb.table()).values()) == [{A: 1}]
