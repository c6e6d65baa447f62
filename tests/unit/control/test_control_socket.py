"""The control socket: who may have it, and what becomes of it."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import grp
import os
import resource
import socket
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from control_rig import FakeHost, Rig
from lab.needs import OTHER_USERS

from keepalive_py.client.api import NotAnswered, RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.control.http.unix_socket import ControlSocket


async def test_it_is_its_owners_alone(rig: Rig) -> None:
    assert mode(rig.path) == 0o600
    assert mode(os.path.dirname(rig.path)) == 0o700


async def test_it_serves(rig: Rig) -> None:
    assert await asyncio.to_thread(Client(rig.path).get, "/v1/status") == {"version": "1"}
    assert rig.warnings == []


async def test_it_goes_with_the_daemon(rig: Rig) -> None:
    await rig.control.close()
    assert not await asyncio.to_thread(os.path.lexists, rig.path)


async def test_what_a_dead_daemon_left_is_replaced(tmp_path: Path, said) -> None:
    path = tmp_path / "control.sock"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    control = ControlSocket(AsyncMock(return_value=FakeHost()), lambda *_: None)
    control.open(str(path))
    try:
        assert await asyncio.to_thread(Client(str(path)).get, "/v1/status") == {"version": "1"}
        assert said == []
    finally:
        await control.close()


async def test_a_start_that_failed_is_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said, short_back_off
) -> None:
    """Without descriptors nothing can be imported; who waits is served when there are some again."""
    attempts = 0

    async def import_server() -> None:
        nonlocal attempts
        attempts += 1
        if attempts < 3:
            raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("keepalive_py.control.http.unix_socket.load_server", import_server)
    path = str(tmp_path / "control.sock")
    control = ControlSocket(AsyncMock(return_value=FakeHost()), lambda *_: None)
    control.open(path)
    try:
        assert await asyncio.to_thread(Client(path).get, "/v1/status") == {"version": "1"}
        assert said == ["Cannot serve the control socket: Too many open files; retrying"]
    finally:
        await control.close()


async def test_one_that_somebody_took_away_is_made_anew(rig: Rig) -> None:
    client = Client(rig.path)
    assert await asyncio.to_thread(client.get, "/v1/status") == {"version": "1"}
    await rig.control.recreate_if_missing()
    assert rig.warnings == []
    os.unlink(rig.path)
    os.rmdir(os.path.dirname(rig.path))
    for _ in range(2):
        await rig.control.recreate_if_missing()
    assert rig.warnings == [f"Control socket {rig.path} was removed, creating it again"]
    assert await asyncio.to_thread(client.get, "/v1/status") == {"version": "1"}


async def test_a_living_daemons_stays(rig: Rig, said) -> None:
    """The second one goes on without, and does not take it away when it ends."""
    second = ControlSocket(AsyncMock(return_value=FakeHost()), lambda *_: None)
    second.open(rig.path)
    await second.close()
    assert said == [f"Cannot create control socket {rig.path}: another daemon uses it"]
    assert await asyncio.to_thread(Client(rig.path).get, "/v1/status") == {"version": "1"}


async def test_a_file_in_its_place_stays(tmp_path: Path, said) -> None:
    path = tmp_path / "control.sock"
    path.write_text("precious")
    control = ControlSocket(AsyncMock(return_value=FakeHost()), lambda *_: None)
    control.open(str(path))
    await control.close()
    assert len(said) == 1
    assert path.read_text() == "precious"


async def test_a_path_that_is_too_long_is_a_warning(tmp_path: Path, said) -> None:
    control = ControlSocket(AsyncMock(return_value=FakeHost()), lambda *_: None)
    control.open(str(tmp_path / ("x" * 200)))
    await control.close()
    assert len(said) == 1
    assert "Cannot create" in said[0]


def test_nobody_there(tmp_path: Path) -> None:
    with pytest.raises(NotAnswered, match=r"is keepalive-py running\?"):
        Client(str(tmp_path / "none")).get("/v1/status")


@pytest.mark.slow
def test_a_daemon_that_nobody_asks_does_not_import_aiohttp() -> None:
    program = "import sys, keepalive_py.cli.daemon; sys.exit('aiohttp' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def mode(path: str) -> int:
    return stat.S_IMODE(os.stat(path).st_mode)


@pytest.mark.slow
async def test_without_descriptors_clients_wait_and_little_is_said(rig: Rig) -> None:
    """Each failure of accept() is told to the loop, which once led to thousands a second."""
    assert (await rig.ask("GET", "/v1/status")).status == 200
    told: list[object] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: told.append(context["message"]))
    clients = [socket.socket(socket.AF_UNIX) for _ in range(20)]
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    next_one = os.dup(0)
    os.close(next_one)
    resource.setrlimit(resource.RLIMIT_NOFILE, (next_one, hard))
    try:
        for client in clients:
            client.setblocking(False)
            client.connect(rig.path)
        await asyncio.sleep(2.5)
        calls = 2 if sys.version_info >= (3, 13) else 1  # of accept() each second: asyncio makes backlog + 1
        assert 1 <= len(told) <= 4 * calls, len(told)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        loop.set_exception_handler(None)
    for client in clients:
        await loop.sock_sendall(client, b"GET /v1/live HTTP/1.0\r\n\r\n")
        assert (await asyncio.wait_for(loop.sock_recv(client, 4096), 10)).startswith(b"HTTP/1.0 200")
        client.close()


def as_nobody(action: Callable[[], object]) -> object:
    """Call in a thread that is the user nobody: the system calls, unlike the C library, change one thread."""
    number = {"x86_64": (119, 117), "aarch64": (149, 147)}[os.uname().machine]  # setresgid, setresuid
    nobody = 65534
    group = grp.getgrnam("nogroup").gr_gid

    def run() -> object:
        libc = ctypes.CDLL(None)
        for call, value in zip(number, (group, nobody), strict=True):
            assert libc.syscall(call, value, value, value) == 0
        return action()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run).result()


@pytest.mark.needs(*OTHER_USERS)
async def test_members_of_the_group_can_only_read(said) -> None:
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        path = f"{directory}/run/control.sock"
        control = ControlSocket(AsyncMock(return_value=FakeHost()), lambda *_: None, "nogroup")
        control.open(path)
        client = Client(path)
        try:
            status = await asyncio.to_thread(as_nobody, lambda: client.get("/v1/status"))
            assert status == {"version": "1"}
            with pytest.raises(RequestRejected) as refusal:
                await asyncio.to_thread(as_nobody, lambda: client.post("/v1/config/apply", confirm=False))
            assert refusal.value.status == 403
        finally:
            await control.close()
    assert said == []


@pytest.mark.slow
def test_a_refusal_may_come_before_the_body_was_sent(tmp_path: Path) -> None:
    path = str(tmp_path / "control.sock")

    def refuse() -> None:
        connection, _ = listener.accept()
        with connection:
            connection.recv(100)
            connection.sendall(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")

    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor(1) as pool:
        listener.bind(path)
        listener.listen()
        server = pool.submit(refuse)
        with pytest.raises(RequestRejected, match="403"):
            Client(path).post("/v1/config/apply", text="x" * 10_000_000)
        server.result()


async def test_an_unknown_group_is_a_warning(tmp_path: Path, said) -> None:
    control = ControlSocket(AsyncMock(return_value=FakeHost()), lambda *_: None, "no-such-group")
    control.open(str(tmp_path / "control.sock"))
    await control.close()
    assert [line.rpartition(": ")[2] for line in said] == ["there is no such group"]
