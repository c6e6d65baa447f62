"""`keepalive-ctl` asking a running daemon."""

from __future__ import annotations

import argparse
import asyncio
import errno
import json
import shlex
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import AsyncMock, Mock
from urllib.parse import parse_qs

import pytest
from daemon_rig import Announced, Rig, Start, virtual_server
from lab.needs import ISOLATION

from keepalive_py import __version__
from keepalive_py.cli.commands.daemon.events import follow
from keepalive_py.cli.ctl import main
from keepalive_py.client.api import NotAnswered
from keepalive_py.client.blocking import Client
from keepalive_py.client_address.component import ModuleManager
from keepalive_py.client_address.flavours import wanted
from keepalive_py.client_address.kernel import LoadedModule
from keepalive_py.client_address.state import ModuleState
from keepalive_py.client_address.verdict import Listener, ModuleOutcome, Result
from keepalive_py.config.blocks.toa import ToaModule
from keepalive_py.control.http.unix_socket import ControlSocket
from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.dataplane.interface import Counters
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.system import log

A, B = "10.1.0.1", "10.1.0.2"
Ask = Callable[..., Awaitable[tuple[int, str]]]


@pytest.fixture
async def rig(start: Start) -> Rig:
    return await start(virtual_server(A, B))


@pytest.fixture
async def ask(rig: Rig, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Ask]:
    """Runs a command; its exit status, and all that it says."""
    control = ControlSocket(AsyncMock(return_value=rig.runtime.backend), log.internal_error)
    path = str(tmp_path / "control.sock")
    control.open(path)
    # Commands that wait for the daemon must leave it threads.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))

    async def run(*words: str) -> tuple[int, str]:
        capsys.readouterr()
        status = await asyncio.to_thread(main, [*words, "--control", path])
        said = capsys.readouterr()
        return status, said.out + said.err

    yield run
    await control.close()


@pytest.mark.slow
async def test_an_override_says_that_it_does_not_reach_the_peers(rig, ask):
    assert "node" not in (await ask("drain", A))[1]
    await ask("undrain", A)
    rig.runtime.set_config(Path(rig.runtime.options.config_file), virtual_server(A, B, more="ha_suspend"))
    await rig.runtime.life_cycle.submit(ReloadRequest()).result()
    for words in (
        ("drain", A, "--for", "60s", "--reason", "new kernel; now"),
        ("undrain", A, "--reason", "new kernel; now"),
        ("weight", A, "5", "--service", "10.0.0.1:80"), ("disable", B, "--force"), ("enable", B),
    ):  # fmt: skip
        *_, reach, command = (await ask(*words))[1].splitlines()
        assert "on this node alone" in reach
        assert shlex.split(command.partition(": ")[2]) == ["keepalive-ctl", *words]
    assert "node" not in (await ask("drain", A, "--local"))[1]


SERVER_A, THE_NODE, THE_VIP = (A,), ("--node",), ("--vip", "192.0.2.1")
IN_SERVICE = (A, "--service", "10.0.0.1:80")


async def run_printed_commands(ask, text):
    commands = [shlex.split(line) for line in text.splitlines() if line.startswith("  keepalive-ctl ")]
    assert commands
    return [(await ask(*words[1:]))[0] for words in commands]


@pytest.mark.slow
@pytest.mark.parametrize("other_reason", ["job 101", "-it's $(odd)"])
@pytest.mark.parametrize(
    ("other", "own"),
    [
        (SERVER_A, SERVER_A), (SERVER_A, IN_SERVICE), (IN_SERVICE, SERVER_A), (SERVER_A, (f"{A}:80",)),
        (THE_NODE, THE_NODE), (THE_VIP, THE_VIP), (THE_NODE, THE_VIP), (THE_VIP, THE_NODE),
    ],
)  # fmt: skip
async def test_undrain_fails_while_another_drain_keeps_its_target_out(rig, ask, other, own, other_reason):
    Announced(rig, "192.0.2.1")
    await ask("drain", *other, f"--reason={other_reason}")
    await ask("drain", *own)
    status, text = await ask("undrain", *own)
    assert (status, "no longer drained" in text) == (5, False)
    assert await run_printed_commands(ask, text) == [0]
    assert await ask("overrides") == (0, "no overrides\n")


@pytest.mark.slow
@pytest.mark.parametrize(("target", "expected"), [(SERVER_A, 0), (THE_NODE, 5), (THE_VIP, 5)])
@pytest.mark.parametrize("form", [(), ("--json",)])
async def test_undrain_with_a_reason_fails_only_for_addresses(rig, ask, target, expected, form):
    Announced(rig, "192.0.2.1")
    await ask("drain", *target)
    await ask("drain", *target, "--reason", "job")
    status, text = await ask("undrain", *target, "--reason", "job", *form)
    assert status == expected
    assert form or "but this still holds" in text
    assert (await ask("undrain", *target, "--reason", "job", *form))[0] == 5
    assert (await ask("undrain", *target, *form))[0] == 0


@pytest.mark.parametrize(("other", "own"), [(SERVER_A, IN_SERVICE), (THE_NODE, THE_VIP), (THE_VIP, THE_NODE)])
async def test_undrain_names_the_drain_of_another_target(rig, ask, other, own):
    Announced(rig, "192.0.2.1")
    await ask("drain", *other)
    status, text = await ask("undrain", *own)
    assert status == 5
    assert await run_printed_commands(ask, text) == [0]


async def test_a_drain_of_one_address_among_several_is_named_and_no_failure(rig, ask):
    Announced(rig, "192.0.2.1", "192.0.2.2")
    await ask("drain", *THE_VIP, "--reason", "retired")
    assert "not verified" in (await ask("drain", "--node"))[1]
    status, text = await ask("undrain", "--node")
    assert (status, "but this still holds: 192.0.2.1: drained" in text) == (0, True)


@pytest.mark.slow
async def test_a_remaining_disable_is_named_and_no_failure(ask):
    await ask("disable", A, "--reason", "disk")
    await ask("drain", A)
    status, text = await ask("undrain", A)
    assert (status, f"but this still holds: {A}: disabled" in text) == (0, True)
    status, text = await ask("weight", *IN_SERVICE, "5")
    assert (status, await run_printed_commands(ask, text)) == (5, [0])
    assert "weight 5" in (await ask("overrides"))[1]


async def test_a_server_that_is_down_is_said_to_get_no_clients(rig, ask):
    await ask("drain", A)
    await rig.fails(A)
    for words in (("undrain", A), ("weight", A, "5"), ("enable", A)):
        status, text = await ask(*words)
        assert (status, "gets no clients yet: it is down" in text) == (0, True)


async def test_a_drain_that_the_kernel_refuses_is_said_not_to_be_applied(rig, ask):
    rig.dataplane.refuse_next(errno.EPERM, A, times=1000)
    assert "not applied to IPVS yet" in (await ask("drain", A))[1]
    assert "not applied" not in (await ask("weight", B, "5"))[1]


async def test_all_is_well(ask: Ask) -> None:
    status, text = await ask("status")
    assert status == 0, text
    assert "servers    2 of 2 alive" in text
    assert "table      memory, in sync" in text


async def test_versions(ask: Ask, monkeypatch: pytest.MonkeyPatch) -> None:
    status, text = await ask("version")
    assert (status, text) == (0, f"installed  {__version__}\nrunning    {__version__}\n")
    monkeypatch.setattr("keepalive_py.cli.commands.daemon.version.__version__", "9.9")
    _, text = await ask("version")
    assert text.startswith(f"installed  9.9\nrunning    {__version__}\nThe daemon runs another version.")
    assert (await ask("version", "--wait", "0s"))[0] == 1


async def test_the_end_of_an_upgrade(ask: Ask, monkeypatch: pytest.MonkeyPatch) -> None:
    module = "keepalive_py.cli.commands.daemon.version"
    monkeypatch.setattr(f"{module}.__version__", "9.9")
    monkeypatch.setattr("time.sleep", lambda _: monkeypatch.setattr(f"{module}.__version__", __version__))
    status, text = await ask("version", "--wait", "1m")
    assert (status, text) == (0, f"installed  {__version__}\nrunning    {__version__}\n")


async def test_a_step_that_the_kernel_refuses(rig: Rig, ask: Ask) -> None:
    rig.dataplane.refuse_next(errno.EPERM, f"delete {A}")
    await rig.fails(A)
    _, text = await ask("status")
    assert "table      memory, 1 change refused by the kernel" in text
    assert "critical   TCP 10.0.0.1:80: the dataplane refuses a change of the table" in text
    assert f"(delete {A}:80 from TCP 10.0.0.1:80: Operation not permitted)" in text
    assert "remedy: run as root" in text


async def test_a_module_that_does_not_work(rig: Rig, ask: Ask) -> None:
    module = wanted(ToaModule(name="toa"))
    broken = Result("toa4", Listener.V4, ModuleOutcome.BROKEN, "why")
    rig.components.get(ModuleManager).states = {
        "toa": ModuleState(module, LoadedModule("toa"), results=(broken,))
    }
    _, text = await ask("status")
    assert "module     toa: loaded but does not work" in text
    assert "warning    kernel module toa: loaded but does not work" in text
    _, text = await ask("status", "--json")
    assert json.loads(text)["modules"] == {"toa": "loaded but does not work"}


async def test_why_a_server_is_down(rig: Rig, ask: Ask) -> None:
    await rig.fails(A)
    _, text = await ask("status")
    assert f"down       [{A}]:tcp:80 of [10.0.0.1]:tcp:80: TCP_CHECK refused" in text
    status, text = await ask("why", A)
    assert status == 0, text
    assert f"[{A}]:tcp:80 of [10.0.0.1]:tcp:80: down" in text
    assert "down TCP_CHECK: failed, refused" in text
    assert f"Removing service [{A}]:tcp:80 from VS [10.0.0.1]:tcp:80 (refused)" in text
    assert (await ask("why", "10.9.9.9"))[0] == 1


@pytest.mark.slow
async def test_a_service_that_nobody_serves_is_named(ask: Ask) -> None:
    _, text = await ask("drain", A, "--reason", "disk")
    await ask("drain", B, "--force")
    _, text = await ask("status")
    assert f"override   {A}: drained by " in text
    assert ": disk\n" in text
    assert "empty      TCP 10.0.0.1:80: no server gets connections" in text
    assert "no server gets connections, 2 of 2 servers up, 2 drained" in (await ask("services"))[1]


async def test_a_service_without_quorum_is_named(rig: Rig, ask: Ask) -> None:
    await rig.fails(A, B)
    assert "no quorum  TCP 10.0.0.1:80: connections are refused" in (await ask("status"))[1]


async def test_tables(rig: Rig, ask: Ask) -> None:
    await rig.fails(A)
    for command in ("services", "servers", "checks"):
        status, text = await ask(command)
        assert status == 0
        assert text.splitlines()[0].split()[0] in ("Service", "Server")
    _, text = await ask("servers", "--state", "down")
    assert A in text
    assert B not in text


@pytest.mark.slow
async def test_json_everywhere(ask: Ask) -> None:
    for words in (
        ("status",),
        ("services",),
        ("servers",),
        ("checks",),
        ("why", A),
        ("overrides",),
        ("drain", A),
        ("undrain", A),
    ):
        status, text = await ask(*words, "--json")
        assert status == 0, words
        json.loads(text)


@pytest.mark.needs(ISOLATION)
async def test_checks_now(rig: Rig, ask: Ask) -> None:
    assert (await ask("checks", "run", A))[0] == 0
    for _ in range(1000):
        if rig.balancer.engine.statistics.started:
            break
        await asyncio.sleep(0.01)
    assert rig.balancer.engine.statistics.started == 1  # and not the other server's
    status, text = await ask("checks", "run", "10.9.9.9")
    assert (status, "there is no running check of `10.9.9.9`" in text) == (1, True)


@pytest.mark.slow
async def test_a_drain_that_waits(rig: Rig, ask: Ask) -> None:
    ((key, _),) = (await rig.dataplane.read()).items()
    endpoint = Endpoint(parse_address(A), 80)
    rig.dataplane.set_counters(key, Counters(active_connections=2), endpoint)
    status, text = await ask("drain", A, "--reason", "disk", "--for", "1h", "--wait", "1s")
    assert status == 1
    assert "2 connections left" in text
    assert "not saved, it ends with a restart" in text
    waiting = asyncio.create_task(ask("drain", A, "--reason", "disk", "--wait", "60s"))
    await asyncio.sleep(0)
    rig.dataplane.set_counters(key, Counters(), endpoint)
    status, text = await waiting
    assert status == 0, text
    assert "no connections left" in text
    _, text = await ask("overrides")
    assert text.split("\n")[1].split()[:2] == [A, "drained"]
    assert (await ask("enable", A, "--reason", "disk"))[0] == 0
    assert "no overrides" in (await ask("overrides"))[1]


@pytest.mark.slow
async def test_concurrent_drains_of_addresses_lose_nothing(rig: Rig, ask: Ask, tmp_path: Path) -> None:
    vips = [f"192.0.2.{number}" for number in range(1, 9)]
    await Announced(rig, *vips).drains.load(str(tmp_path))

    def persisted() -> set[str]:
        saved = json.loads((tmp_path / "drains.json").read_text())
        return {name for name, drain in saved.items() if isinstance(drain, dict)}

    await asyncio.gather(*(ask("drain", "--vip", vip) for vip in vips))
    assert persisted() == set(vips)
    deleted = (ask("undrain", "--vip", vip) for vip in vips[::2])
    await asyncio.gather(*deleted, ask("drain", "--node"))
    assert persisted() == {*vips[1::2], "all"}


@pytest.mark.slow
async def test_the_daemons_refusal_is_shown(ask: Ask) -> None:
    await ask("disable", A)
    status, text = await ask("disable", B)
    assert status == 1
    assert "keepalive-ctl: no server would be left" in text
    assert "hint: bring another server up first" in text
    assert (await ask("weight", A, "3"))[0] == 5
    for words in (("drain",), ("drain", A, "--node"), ("undrain", "--vip", "10.0.0.1", "--node")):
        assert (await ask(*words)) == (
            1,
            "keepalive-ctl: give exactly one of SERVER, --vip ADDRESS and --node\n",
        )
    assert (await ask("drain", "--node"))[0] == 1


async def test_what_happened(rig: Rig, ask: Ask) -> None:
    await rig.fails(A)
    status, text = await ask("events", "-n", "2")
    assert status == 0, text
    assert [line.split("  ", 1)[1] for line in text.splitlines()] == [
        f"TCP_CHECK on service [{A}]:tcp:80 failed. (refused)",
        f"Removing service [{A}]:tcp:80 from VS [10.0.0.1]:tcp:80 (refused)",
    ]
    _, text = await ask("events", "--json", "--kind", "server_down")
    assert [json.loads(line)["kind"] for line in text.splitlines()] == ["server_down"]


async def test_commands_name_the_overrides_that_they_leave_or_replace(ask: Ask, monkeypatch) -> None:
    await ask("disable", A, "--reason", "corrupt disk")
    status, said = await ask("drain", A, "--reason", "deployment", "--wait", "10")
    assert status == 0
    assert f"but this still holds: {A}: disabled, by " in said
    assert "drained (covered)" in (await ask("overrides"))[1]
    assert (await ask("undrain", A, "--reason", "other"))[0] == 5
    ended, kept = (await ask("enable", A, "--reason", "corrupt disk"))[1].splitlines()
    assert ended == f"{A}: no longer disabled"
    assert kept.startswith(f"but this still holds: {A}: drained, by ")
    assert kept.endswith(": deployment")
    monkeypatch.setenv("SUDO_USER", "anna")
    assert f"this replaces: {A}: drained, by " in (await ask("weight", A, "3", "--reason", "deployment"))[1]


@pytest.mark.parametrize(
    ("script", "status"),
    [
        ("disable S --reason disk; disable S; enable S", 5),
        ("disable S --reason disk; disable S --reason fan; disable S; enable S", 5),
        ("disable S --reason disk; disable S --service 10.0.0.1:80; enable S --service 10.0.0.1:80", 5),
        ("disable S --reason disk; enable S --service 10.0.0.1:80", 5),
        ("disable S:80 --reason disk; disable S; enable S", 5),
        ("drain S; disable S --reason cut; enable S", 5),
        ("drain S; disable S --reason cut; enable S --reason cut", 0),
        ("drain S; disable S; enable S", 0),
        ("disable S --reason disk; disable S --reason job; enable S --reason job", 0),
        ("disable S --reason disk; enable S", 5),
        ("drain S --reason job; disable S; enable S", 0),
        ("disable S; drain S; undrain S", 5),
        ("weight S 0; drain S; disable S:80; undrain S", 5),
        ("weight S 5; undrain S", 5),
        ("undrain S", 0),
        ("enable S --reason over", 0),
    ],
)
async def test_the_status_tells_whether_the_server_is_back_and_the_printed_commands_end_the_rest(
    script, status, rig, ask
):
    *before, last = (line.replace("S", A).split() for line in script.split(";"))
    for words in before:
        assert (await ask(*words))[0] == 0
    result, said = await ask(*last)
    commands = [line.split()[1:-2] for line in said.splitlines() if line.startswith("  keepalive-ctl ")]
    assert (result, bool(commands)) == (status, bool(status)), said
    if status:
        assert [(await ask(*words))[0] for words in commands][-1] == 0
        assert (await ask("overrides"))[1] == "no overrides\n"


async def test_the_log_names_the_person_behind_sudo(rig, ask, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "deploy")
    await ask("drain", A)
    monkeypatch.setenv("SUDO_USER", "anna")
    await ask("undrain", A)
    assert " for deploy" in rig.lines[-2]
    assert f" for anna: {A} was drained" in rig.lines[-1]


async def test_a_command_takes_several_servers(rig, ask):
    assert (await ask("weight", A, B, "5"))[0] == 0
    assert (await ask("drain", A, B))[0] == 1
    assert (await ask("drain", A, B, "--force", "--wait", "60s"))[0] == 0
    assert (await ask("undrain", A, B))[0] == 0
    assert await rig.table() == {"TCP 10.0.0.1:80": {f"{A}:80": 5, f"{B}:80": 5}}


@pytest.mark.parametrize("kind", ["größe", "a b&c", "\udcff"])
async def test_any_kind_of_event_can_be_followed(kind, monkeypatch):
    client = Client("absent")
    monkeypatch.setattr(client, "open", Mock(side_effect=NotAnswered))
    follow(client, argparse.Namespace(kind=kind), "", None)
    _, resource = client.open.call_args.args
    assert parse_qs(resource.encode("ascii").partition(b"?")[2].decode(), errors="surrogateescape") == {
        "kind": [kind]
    }


async def test_a_teams_uptime_ignores_steps_of_the_clock(rig, monkeypatch):
    later = time.time() + 10**6
    monkeypatch.setattr(time, "time", lambda: later)
    status = rig.runtime.backend.create_team_backend(frozenset({"shop"})).status()
    assert status["uptime_seconds"] < 10**5


async def test_without_descriptors_a_reload_is_refused_and_the_status_answers(rig, ask, monkeypatch):
    no_descriptor = Mock(side_effect=OSError(errno.EMFILE, "Too many open files"))
    monkeypatch.setattr(rig.runtime.reloader, "_load_texts", no_descriptor)
    monkeypatch.setattr("keepalive_py.daemon.status.dump.open", no_descriptor, raising=False)
    status, text = await ask("reload")
    assert (status, "Too many open files" in text, "internal" in text) == (1, True, False)
    assert json.loads((await ask("status", "--json"))[1])["resident_kilobytes"] > 0
