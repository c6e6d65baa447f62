"""The control socket. It exists from the start of the daemon and is served from the first connection on.

Until the daemon and aiohttp are ready for that, clients wait in the backlog of the socket. `host` is a
callback that returns the daemon's side of the API (`Backend`).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import socket
import stat
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.control.http.errors import ApiError, ErrorFunction, unavailable
from keepalive_py.errors import KeepaliveError
from keepalive_py.problem import Problem
from keepalive_py.sources.paths import absolute_path
from keepalive_py.system import disk, late_imports, log
from keepalive_py.system.accounts import group_id
from keepalive_py.system.conditions import Condition

if TYPE_CHECKING:
    from keepalive_py.control.backend import Backend
    from keepalive_py.control.http.server import Server

BACKLOG: Final = 128  # clients that wait until the socket is served
SERVER_MODULE: Final = "keepalive_py.control.http.server"
PRIVATE_DIRECTORY: Final = 0o700  # mode
REFUSAL_TIMEOUT: Final = 1.0  # seconds for a client to take a refusal

FindHost = Callable[[], Awaitable["Backend"]]  # raises KeepaliveError if the daemon cannot answer now


class ControlSocketService(Component):
    """The daemon's component for the control socket. If `path` is None, there is no socket."""

    name = "control socket"

    def __init__(self, host: FindHost, path: str | None, group: str | None) -> None:
        self.path = path
        self.socket = ControlSocket(host, log.internal_error, group)

    async def configure(self, config: Config) -> None:
        was_opened = bool(self.socket.path)
        if self.path is not None and not was_opened:
            self.socket.open(self.path)
        await self.socket.recreate_if_missing()

    async def reread_files(self) -> None:
        await self.socket.recreate_if_missing()

    async def release(self, *, keep_table: bool) -> None:
        await self.socket.close()


class ControlSocket:
    """The listening unix socket, and the HTTP server that starts with its first client.

    ```
    open -> wait for a client -> `_start` -+-> serving
                   ^                       |
                   +------- failed --------+
    ```

    If a step fails, its `Condition` reports a problem and retries, and the daemon keeps running.
    """

    def __init__(
        self,
        host: FindHost,
        internal_error: ErrorFunction,
        group: str | None = None,
    ) -> None:
        """Members of `group` may connect too, with read-only access to the API."""
        self.host = host
        self.group = group
        self.internal_error = internal_error
        self.path: str | None = None
        self.channel: socket.socket | None = None
        self.server: Server | None = None
        self._inode: tuple[int, int] | None = None  # device and number of the file
        self._starting: asyncio.Task[None] | None = None
        self._reading = False  # whether the event loop watches the socket for the first client
        self._opening = Condition()  # creating the socket
        self._admitting = Condition()  # giving the group access
        self._serving = Condition()  # starting the HTTP server

    def open(self, path: str) -> None:
        what = "cannot create the control socket"
        remedy = "correct the directory, or --control"
        failure = Problem("control_not_served", what, path, remedy=remedy)
        self._opening.do(lambda: self._open(path), failure, f"Cannot create control socket {path}")

    def _open(self, path: str) -> None:
        # First test in a thread that the disk answers: `touch` only reads, and `call` raises if that stalls.
        # `listen` itself must run on the event loop: it changes the umask of the whole process, which a
        # stalled thread could do at any later time.
        disk.call(path, lambda: disk.touch(path))
        self.channel = listen(path)
        status = os.stat(path)
        self.path = path
        self._inode = (status.st_dev, status.st_ino)
        group = self.group
        if group is not None:
            what = f"Cannot open control socket {path} to group {group}"
            failure = Problem("control_not_served", what, remedy="create the group, or name another")
            self._admitting.do(lambda: admit_group(path, group), failure, what)
        self._wait_for_client()

    async def recreate_if_missing(self) -> None:
        if self.path is None or is_present(self.path):
            return
        log.event(f"Control socket {self.path} was removed, creating it again")
        await self.close()
        self.server = self._starting = None
        self.open(self.path)

    def _wait_for_client(self) -> None:
        self._reading = True
        asyncio.get_running_loop().add_reader(self.channel, self._on_first_client)  # type: ignore[arg-type]

    def _on_first_client(self) -> None:
        self._stop_reading()
        self._starting = asyncio.get_running_loop().create_task(self._start(), name="control server")

    def _stop_reading(self) -> None:
        if self._reading and self.channel is not None:
            asyncio.get_running_loop().remove_reader(self.channel)
        self._reading = False

    async def _start(self) -> None:
        assert self.channel is not None
        try:
            host = await self.host()
            await load_server()
            from keepalive_py.control.http.server import serve_unix

            self.server = await serve_unix(self.channel, host, self.internal_error)
        # The daemon cannot answer now. Tell this client why, and try again with the next client.
        except KeepaliveError as error:
            if await refuse(self.channel, unavailable(str(error))):
                self._wait_for_client()
            else:
                self._serve_later(str(error))
        except OSError as error:  # usually no file descriptors are left
            self._serve_later(error.strerror or str(error))
        # A bug here must not end the daemon, which balances without the API.
        except Exception as error:
            self.internal_error("the control server", error)
            self._serve_later("internal error")
        else:
            self._serving.clear()

    def _serve_later(self, reason: str) -> None:
        what = "Cannot serve the control socket"
        self._serving.report(Problem("control_not_served", what, "", reason), f"{what}: {reason}; retrying")
        self._serving.retry(self._wait_for_client)

    async def close(self) -> None:
        self._stop_reading()
        for condition in (self._opening, self._admitting, self._serving):
            condition.forget()
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.gather(self._starting, return_exceptions=True)
        if self.server is not None:
            await self.server.close()
        if self.channel is not None:
            self.channel.close()
        if self.path is not None:
            await disk.start(self.path, self._unlink).wait_async()

    def _unlink(self) -> None:
        """Remove the file, unless another daemon has replaced it by its own."""
        if self.path is None:
            return
        with contextlib.suppress(OSError):
            status = os.stat(self.path, follow_symlinks=False)
            if (status.st_dev, status.st_ino) == self._inode:
                os.unlink(self.path)


def is_present(path: str) -> bool:
    """Return whether the socket's file exists. On a disk that does not answer it counts as present, because
    it could not be created again either.
    """
    try:
        return disk.call(path, lambda: os.path.lexists(path))
    except disk.DiskStalled:
        return True


async def load_server() -> None:
    """Import the HTTP server in a thread, so that a later `import` does not block the event loop."""
    await late_imports.load(SERVER_MODULE)


async def refuse(channel: socket.socket, error: ApiError) -> bool:
    """Answer the next client without the HTTP server. Return False if it cannot be accepted."""
    loop = asyncio.get_running_loop()
    body = json.dumps(error.as_json())
    fields = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
    response = f"HTTP/1.1 {error.status} Refused\r\n{fields}\r\n\r\n{body}"
    try:
        client, _ = channel.accept()
    except OSError:
        return False
    with client, contextlib.suppress(OSError):  # includes the timeout
        client.setblocking(False)
        async with asyncio.timeout(REFUSAL_TIMEOUT):
            await loop.sock_sendall(client, response.encode())
            # Read until the client closes. Closing with an unread request would reset the connection.
            while await loop.sock_recv(client, 4096):
                pass
    return True


def listen(path: str) -> socket.socket:
    """Return a listening socket to which only the owner can connect. Create its directory if it is missing.
    Raises OSError, also if another daemon listens there."""
    make_directory(os.path.dirname(absolute_path(path)))
    remove_stale(path)
    channel = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
    try:
        # bind() takes this mode. The umask is left alone, because a spawner that starts now would inherit it.
        os.fchmod(channel.fileno(), 0o600)
        channel.bind(path)
        channel.listen(BACKLOG)
    except BaseException:
        channel.close()
        raise
    return channel


def admit_group(path: str, name: str) -> None:
    """Let a group connect to the socket and enter its directory. Raises KeepaliveError, OSError."""
    try:
        number = group_id(name)
    except KeyError:
        raise KeepaliveError("there is no such group") from None
    directory = os.path.dirname(absolute_path(path))
    # Open the directory to the group only if it has the mode that `make_directory` gives it.
    if stat.S_IMODE(os.stat(directory).st_mode) == PRIVATE_DIRECTORY:
        os.chown(directory, -1, number)
        os.chmod(directory, 0o710)
    os.chown(path, -1, number)
    os.chmod(path, 0o660)


def make_directory(directory: str) -> None:
    """Create a directory that only its owner can enter, whatever the umask is. Raises OSError."""
    if os.path.isdir(directory):
        return
    os.makedirs(os.path.dirname(directory), exist_ok=True)
    with contextlib.suppress(FileExistsError):
        os.mkdir(directory)
        os.chmod(directory, PRIVATE_DIRECTORY)


def remove_stale(path: str) -> None:
    """Remove the socket of a daemon that no longer runs. Raises OSError for anything else in its place."""
    try:
        status = os.lstat(path)
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(status.st_mode):
        raise OSError(errno.EEXIST, "the file exists and is not a socket")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except (ConnectionRefusedError, FileNotFoundError):
            pass
        except BlockingIOError:  # its backlog is full
            raise OSError(errno.EADDRINUSE, "another daemon uses it") from None
        else:
            raise OSError(errno.EADDRINUSE, "another daemon uses it")
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
