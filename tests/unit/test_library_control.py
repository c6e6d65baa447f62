"""`Control` against a daemon of the test kit."""

import asyncio
import contextlib
import dataclasses
import gc
import json
import pickle
import socket
import subprocess
import sys
import warnings
from typing import get_args

import pytest
from lab.first_day import checks_only, service
from until import until

from keepalive_py.client.blocking import Client
from keepalive_py.health.decision import State
from keepalive_py.library import (
    Control,
    Editor,
    KeepaliveError,
    NotAnswered,
    OverrideWarning,
    Problem,
    ReloadRefused,
    RequestRejected,
    ServerState,
)
from keepalive_py.testing import Answer, Options, self_signed

A, B = "10.0.0.1", "10.0.0.2"
HTTP = "HTTP_GET {\nurl {\npath /\n}\nurl {\npath /second\n}\nretry 5\ndelay_before_retry 0.05\n}"
TEXT = service((f"{A} 80", HTTP), (f"{B} 80", ""), more="name shop\ndelay_loop 600\nwarmup 600")
TOKEN = "0123456789abcdef0123456789abcdef"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "keepalived.conf"


@pytest.fixture
def daemon(tmp_path):
    return Control(tmp_path / "control")


@pytest.fixture
def start(live_daemon, file, tmp_path):
    async def start(text=TEXT):
        file.write_text(text)
        options = Options(control=str(tmp_path / "control"), state_directory=str(tmp_path / "state"))
        return await live_daemon(file, options=options)

    return start


async def weights(daemon):
    return [each.effective_weight for each in await daemon.servers()]


async def succeed_in_block(daemon):
    async with daemon.drained(A, reason="deployment"):
        pass


async def fail_in_block(daemon, **more):
    with pytest.raises(ZeroDivisionError):
        async with daemon.drained(A, reason="deployment", **more):
            raise ZeroDivisionError


@pytest.mark.slow
async def test_a_name_that_selects_nothing_is_an_error(start, daemon):
    await start()
    with pytest.raises(RequestRejected, match="did you mean `shop`"):
        await daemon.servers(service="shpo")
    for call in (daemon.undrain, daemon.wait_healthy, lambda name: daemon.servers(server=name)):
        with pytest.raises(RequestRejected, match=r"10\.0\.0\.9"):
            await call("10.0.0.9")
    with pytest.raises(ValueError, match="server_down"):
        await anext(daemon.events(kind="server_donw"))


@pytest.mark.slow
async def test_overrides(start, daemon):
    await start()
    await daemon.weight(A, 7)
    await daemon.disable(B, reason="disk")
    assert await weights(daemon) == [7, None]
    for _ in range(2):
        await daemon.enable(A)
    assert await weights(daemon) == [1, None]
    with pytest.raises(RequestRejected, match=f"keepalive-ctl enable {B} --reason disk"):
        await daemon.weight([A, B], 3)
    await daemon.enable(B, reason="disk")
    assert await weights(daemon) == [3, 3]


@pytest.mark.slow
@pytest.mark.parametrize("reason", [None, "deployment"])
async def test_a_drain_ends_only_itself(start, daemon, reason):
    await start()
    await daemon.disable(A, reason=reason)
    await fail_in_block(daemon)
    with pytest.warns(OverrideWarning, match="still holds: .*disabled"):
        await succeed_in_block(daemon)
    assert await weights(daemon) == [None, 1]
    if reason:  # the failed drain could not take the reason of the disable
        _, failed = (await daemon.get("/v1/overrides"))["overrides"]
        with pytest.warns(OverrideWarning):
            await daemon.undrain(A, reason=failed["reason"])
    await daemon.enable(A, reason=reason)
    async with daemon.drained(A, reason="deployment"):
        with pytest.warns(OverrideWarning, match="still holds: .*drained"):
            await succeed_in_block(daemon)
        assert await weights(daemon) == [0, 1]
    assert await weights(daemon) == [1, 1]


@pytest.mark.slow
async def test_a_block_that_succeeds_ends_the_drains_of_failed_ones(start, daemon):
    await start()
    for _ in range(3):
        await fail_in_block(daemon, seconds=3600)
    (row,) = (await daemon.get("/v1/overrides"))["overrides"]
    assert (row["reason"], round(row["expires_at"] - row["created_at"], -2)) == ("deployment", 3600)
    with warnings.catch_warnings(action="error", category=OverrideWarning):
        await succeed_in_block(daemon)
    assert await weights(daemon) == [1, 1]


@pytest.mark.slow
async def test_a_block_leaves_the_drain_of_one_that_fails_meanwhile_and_of_an_operator(start, daemon):
    await start()
    with pytest.warns(OverrideWarning, match=f"keepalive-ctl undrain {A} --reason deployment"):
        async with daemon.drained(A, reason="deployment"):
            await fail_in_block(daemon)
    assert await weights(daemon) == [0, 1]
    await daemon.drain(A, reason="deployment")
    with pytest.warns(OverrideWarning):
        await succeed_in_block(daemon)
    assert await weights(daemon) == [0, 1]


@pytest.mark.slow
async def test_a_failed_block_does_not_renew_a_drain_that_an_operator_has_ended(start, daemon):
    await start()

    async def deploy():
        async with daemon.drained(A):
            (row,) = (await daemon.get("/v1/overrides"))["overrides"]
            await daemon.undrain(A, reason=row["reason"])
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await deploy()
    assert await weights(daemon) == [1, 1]


@pytest.mark.slow
async def test_undrain_warns_while_another_drain_stays(start, daemon):
    await start()
    await daemon.drain(A, service="shop", reason="job 101")
    await daemon.drain(A, reason="job 102")
    with pytest.warns(OverrideWarning, match="--reason 'job 101'"):
        await daemon.undrain(A, reason="job 102")


@pytest.mark.slow
async def test_a_reason_that_ends_none_of_the_overrides_is_an_error(start, daemon):
    await start()
    await daemon.drain(A, reason="disk")
    with pytest.raises(RequestRejected, match="--reason disk"):
        await daemon.undrain(A, reason="dsik")
    for _ in range(2):
        await daemon.undrain(A, reason="disk")
    assert await weights(daemon) == [1, 1]


@pytest.mark.slow
async def test_a_drain_outlasts_an_exception_and_a_cancellation(start, daemon):
    await start()
    with pytest.raises(ZeroDivisionError) as error:
        async with daemon.drained(A):
            raise ZeroDivisionError
    assert "stays" in error.value.__notes__[0]
    assert await weights(daemon) == [0, 1]
    await daemon.undrain(A, reason="drained by a program")
    entered = asyncio.Event()

    async def deploy():
        async with daemon.drained(A):
            entered.set()
            await asyncio.Future()

    task = asyncio.create_task(deploy())
    await entered.wait()
    task.cancel()
    await asyncio.wait([task])
    assert await weights(daemon) == [0, 1]
    await daemon.undrain(A, reason="drained by a program")


@pytest.mark.slow
async def test_only_checks_that_began_after_the_call_make_a_server_healthy(start, daemon):
    lb = await start()
    backend = lb.backend(f"{A}:80")
    await daemon.wait_healthy(A)
    assert len(backend.requests) >= 2
    backend.answers["/second"] = Answer(503)
    assert (await daemon.servers(server=A))[0].alive
    with pytest.raises(TimeoutError, match="HTTP_GET"):
        await daemon.wait_healthy(A, timeout=1)
    with pytest.raises(KeepaliveError, match="no check"):
        await daemon.wait_healthy(B)


@pytest.mark.slow
def test_a_server_is_not_healthy_while_one_of_its_checks_is_left_out(daemon, file, tmp_path):
    """The kit keeps such a check, so this needs the real daemon."""
    checks = [f"MISC_CHECK {{\nmisc_path {path}\n}}" for path in ("/bin/true", tmp_path / "absent")]
    file.write_text(service((f"{A} 80", "\n".join(checks))))
    with checks_only(tmp_path, "--control=control"), pytest.raises(KeepaliveError, match="left out"):
        asyncio.run(daemon.wait_healthy(A))


@pytest.mark.slow
async def test_a_run_that_began_before_the_call_does_not_count(start, daemon):
    lb = await start(
        service((f"{A} 80", "HTTP_GET {\nurl {\npath /\n}\n}"), more="delay_loop 600\nwarmup 600")
    )
    backend = lb.backend(f"{A}:80")
    await backend.slow(0.5)
    await lb.check_now(f"{A}:80")
    await until(lambda: backend.hits)
    await daemon.wait_healthy(A)
    assert backend.hits >= 2


@pytest.mark.slow
async def test_a_reload_reports_its_changes_or_its_refusal(start, daemon, file):
    await start()
    file.write_text(TEXT.replace("wrr", "rr"))
    assert await daemon.reload() == ["~ virtual_server 192.0.2.10 80 TCP: lb_algo wrr -> rr"]
    file.write_text(TEXT.replace("warmup", "wramup"))
    with pytest.raises(ReloadRefused, match="wramup"):
        await daemon.reload()
    assert await daemon.reload(confirm=True)


@pytest.mark.slow
async def test_a_reload_does_not_end_a_rollback_unless_confirmed(start, daemon, file, tmp_path):
    await start()
    file.write_text(TEXT.replace("wrr", "rr"))
    await daemon.reload()
    await asyncio.to_thread(Client(str(tmp_path / "control")).post, "/v1/config/rollback", generation=1)
    assert [hold.cause for hold in await daemon.holds()] == ["rolled_back"]
    for weight in (None, 3):
        if weight:
            editor = Editor(file)
            editor.set("weight", weight, server=B)
            editor.save()
        with pytest.raises(ReloadRefused, match="confirm=True"):
            await daemon.reload()
    with pytest.raises(ReloadRefused, match="only a hold that it names"):
        await daemon.reload(confirm=True)
    assert await weights(daemon) == [1, 1]
    await daemon.reload(confirm=(await daemon.holds())[0].word)
    assert (await weights(daemon), await daemon.holds()) == ([1, 3], [])


@pytest.mark.slow
async def test_events_continue_after_a_restart(start, daemon):
    lb = await start()
    async with contextlib.aclosing(daemon.events(kind="override_set")) as events, asyncio.timeout(60):
        first = asyncio.create_task(anext(events))
        await until(lambda: lb.balancer.event_log.readers)
        await daemon.weight(A, 5)
        assert (await first).kind == "override_set"
        await lb.stop()
        await lb.start()
        await daemon.weight(B, 6)
        assert B in (await anext(events)).server


@pytest.mark.slow
async def test_a_program_gets_the_event_of_its_own_action(start, daemon):
    await start()
    await daemon.weight(B, 6)
    async with daemon.events(kind="override_set") as events, asyncio.timeout(60):
        await daemon.drain(A)
        assert (await anext(events)).server == A
    assert [event async for event in events] == []


@pytest.mark.slow
async def test_results_convert_to_json(start, daemon):
    await start()
    async with daemon.events() as events:
        await daemon.drain(A)
        results = [await anext(events), (await daemon.servers())[0], Problem.from_json({"kind": "drift"})]
    event, server, problem = json.loads(json.dumps([dataclasses.asdict(result) for result in results]))
    assert (event["fields"]["server"], server["state"], problem["severity"]) == (A, "drained", "warning")
    assert pickle.loads(pickle.dumps(results)) == results
    assert set(get_args(ServerState)) == {state.value for state in State}


async def test_mistakes_in_an_address_are_explained_without_its_password(tmp_path, unused_tcp_port):
    with pytest.raises(NotAnswered, match="no daemon answers") as error:
        await Control(f"http://anna:hunter2@127.0.0.1:{unused_tcp_port}").status()
    assert "hunter2" not in str(error.value)
    with pytest.raises(NotAnswered, match="checks_only=True"):
        await Control(tmp_path / "absent").status()
    with pytest.raises(ValueError, match="slash"):
        await Control(tmp_path / "absent").get("vrrp")


@pytest.mark.release  # too long for CI
@pytest.mark.slow
@pytest.mark.needs("openssl")
@pytest.mark.parametrize("by_https", [False, True])
async def test_a_whole_pool_is_deployed_at_once(start, tmp_path, unused_tcp_port, by_https):
    servers = [f"10.0.0.{number}" for number in range(1, 152)]
    pool = service(*((f"{server} 80", "TCP_CHECK {\n}") for server in servers), more="delay_loop 600")
    await start(https_block(tmp_path, unused_tcp_port) + pool)
    address = f"https://127.0.0.1:{unused_tcp_port}" if by_https else tmp_path / "control"
    daemon = Control(address, token=TOKEN, ca_file=next(tmp_path.glob("c*.pem")))

    async def deploy(server):
        async with daemon.drained(server, wait=300 if server.endswith("0") else 0):
            await daemon.wait_healthy(server, timeout=300)

    with warnings.catch_warnings(action="error", category=OverrideWarning):
        await asyncio.gather(*map(deploy, servers[1:]))
    assert set(await weights(daemon)) == {1}


def https_block(directory, port):
    self_signed(directory, "127.0.0.1")
    tokens, certificate = directory / "tokens", next(directory.glob("c*.pem"))
    tokens.write_text(f"ci operator {TOKEN}\n")
    tokens.chmod(0o600)
    lines = f"listen 127.0.0.1:{port}\ncertificate {certificate}\nkey {directory}/key.pem\ntokens {tokens}"
    return f"control {{\n{lines}\n}}\n"


@pytest.mark.slow
@pytest.mark.needs("openssl")
async def test_https_with_a_token(start, tmp_path, unused_tcp_port):
    await start(https_block(tmp_path, unused_tcp_port) + TEXT)
    certificate = next(tmp_path.glob("c*.pem"))
    url = f"https://127.0.0.1:{unused_tcp_port}"
    remote = Control(url, token=TOKEN, ca_file=certificate)
    async with remote.drained(A):
        assert await weights(remote) == [0, 1]
    for weight in (0, 5):  # only a token replaces its weight 0
        await remote.weight(A, weight, reason=f"load {weight}")
    assert await weights(remote) == [5, 1]
    with pytest.raises(RequestRejected) as error:
        await Control(url, token="wrong", ca_file=certificate).status()
    assert error.value.status == 401
    with pytest.raises(NotAnswered, match="certificate"):
        await Control(url, token=TOKEN).status()
    with pytest.raises(KeepaliveError, match="absent"):
        Control(url, ca_file=tmp_path / "absent")
    with pytest.raises(ValueError, match="clear text"):
        Control("http://lb1.test:9443", token=TOKEN)


@pytest.mark.slow
async def test_a_full_backlog_is_waited_for(tmp_path):
    path = str(tmp_path / "control")
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        listener.bind(path)
        listener.listen(0)
        first.connect(path)
        with pytest.raises(NotAnswered, match="no response within"):
            await Control(path, timeout=0.5).status()


@pytest.mark.slow
def test_no_client_leaves_a_socket_open_or_is_bound_to_a_loop(file, daemon, tmp_path):
    file.write_text(service((f"{B} 80", "")))
    with checks_only(tmp_path, "--control=control"), warnings.catch_warnings(record=True) as seen:
        gc.collect()
        seen.clear()
        warnings.simplefilter("always", ResourceWarning)
        for _ in range(2):
            assert (
                asyncio.run(daemon.status())["problems"]
                == Client(str(tmp_path / "control")).get("/v1/status")["problems"]
            )
        gc.collect()
    assert seen == []


@pytest.mark.slow
def test_a_daemon_with_checks_only_is_found(file, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    file.write_text(service((f"{B} 80", "")))
    with checks_only(tmp_path):
        assert asyncio.run(weights(Control(checks_only=True))) == [1]


@pytest.mark.slow
def test_the_commands_do_not_import_aiohttp():
    program = "import sys; from keepalive_py.cli import ctl; ctl.argument_parser('config')\n"
    program += "print('aiohttp' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "False\n"
