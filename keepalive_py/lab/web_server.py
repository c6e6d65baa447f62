"""A real server: replies to every HTTP request with its name, and records its clients."""

from __future__ import annotations

import contextlib
import socket
from typing import Final

from keepalive_py.lab.namespace import Namespace

RESPONSE: Final = "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{}"
MAX_CLIENTS: Final = 100_000  # recorded


class WebServer:
    """Listens on port 80 of every address of its namespace. `clients` has the address and port of each
    request.

    It uses plain sockets, because asyncio's streams take too much processor time in a user-mode kernel.
    """

    def __init__(self, namespace: Namespace, name: str) -> None:
        self.namespace = namespace
        self.name = name
        self.clients: list[tuple[str, int]] = []
        self._listener: socket.socket | None = None

    def start(self) -> None:
        self.namespace.call(self._start)

    def stop(self) -> None:
        """Refuse connections from now on."""
        self.namespace.call(self._stop)

    def _start(self) -> None:
        if self._listener is None:
            self._listener = socket.create_server(
                ("::", 80), family=socket.AF_INET6, backlog=1024, dualstack_ipv6=True
            )
            self._listener.setblocking(False)
            self.namespace.loop.add_reader(self._listener, self._accept, self._listener)

    def _stop(self) -> None:
        if self._listener is not None:
            self.namespace.loop.remove_reader(self._listener)
            # A child process that is just being forked has a copy of the descriptor. After close() alone, the
            # socket would go on listening.
            self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()
            self._listener = None

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                connection, (address, port, *_) = listener.accept()
                self._serve(connection, (address.removeprefix("::ffff:"), port), bytearray())

    def _serve(self, connection: socket.socket, client: tuple[str, int], request: bytearray) -> None:
        """Reply if the request is complete, and wait for the rest otherwise."""
        try:
            while data := connection.recv(4096, socket.MSG_DONTWAIT):
                request += data
                if b"\r\n\r\n" in request:
                    if len(self.clients) < MAX_CLIENTS:
                        self.clients.append(client)
                    connection.send(RESPONSE.format(len(self.name), self.name).encode())
                    break
        except BlockingIOError:
            self.namespace.loop.add_reader(connection.fileno(), self._serve, connection, client, request)
            return
        except (ConnectionError, TimeoutError):
            pass
        self.namespace.loop.remove_reader(connection.fileno())
        connection.close()
