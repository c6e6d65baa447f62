"""Real clients that keep coming while the doctor watches."""

from __future__ import annotations

import contextlib
import itertools
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from keepalive_py.lab.namespace import Namespace

CONNECT_TIMEOUT = 0.9  # s; a repeated SYN could get another server, and make the result a matter of chance
TIMEOUT = 3.0  # s for the answer
GAP = 0.2  # s between two requests
MAX_REQUESTS = 300
_PORTS = itertools.cycle(range(61000, 65536))  # above those that the kernel chooses


def unused_port() -> int:
    """Return a port for a client. One that the kernel chooses may be that of an earlier request, whose
    entry in conntrack would treat the new request by the rules from before a repair."""
    return next(_PORTS)


def request(
    host: Namespace, address: str, port: int = 80, protocol: str = "TCP", source: str = "",
    errors: list[str] | None = None,
) -> bool:  # fmt: skip
    """Return whether a question gets an answer. `errors` gets the reason if an error prevents that."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    kind = socket.SOCK_STREAM if protocol == "TCP" else socket.SOCK_DGRAM
    with host.call(socket.socket, family, kind) as client:
        client.settimeout(CONNECT_TIMEOUT)
        try:
            client.bind((source, unused_port()))
            client.connect((address, port))
            client.settimeout(TIMEOUT)
            client.send(b"?")
            return bool(client.recv(200))
        except OSError as error:
            if errors is not None:
                step = "connecting" if client.gettimeout() == CONNECT_TIMEOUT else "asking"
                errors.append(f"{step}: {error}")
            return False


@contextlib.contextmanager
def visiting(ask: Callable[[], bool]) -> Iterator[list[bool]]:
    """Repeat a request during the block. Afterwards the list has the results."""
    results: list[bool] = []
    futures, done = [], threading.Event()

    def repeat() -> None:
        while len(futures) < MAX_REQUESTS and not done.is_set():
            futures.append(pool.submit(ask))
            done.wait(GAP)

    with ThreadPoolExecutor(32) as pool:
        starter = pool.submit(repeat)
        try:
            yield results
        finally:
            done.set()
            starter.result()
    results += [future.result() for future in futures]
