"""io_uring below the engine: what is cancelled, refused or not available."""

from __future__ import annotations

import errno
import os
import resource
import select
import socket
from collections.abc import Iterator

import pytest

from keepalive_py.probing import ring as ring_module
from keepalive_py.probing.ring import ENTRIES, Ring, open_ring
from keepalive_py.probing.sockets import encode_sockaddr


class Completions(list[int]):
    def on_completion(self, number: int) -> None:
        self.append(number)


@pytest.fixture
def uring() -> Iterator[Ring]:
    try:
        uring = Ring()
    except OSError as error:
        pytest.skip(f"no io_uring: {error}")
    yield uring
    uring.close()


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0), backlog=4096) as server:
        yield server


def client() -> socket.socket:
    sock = socket.socket()
    sock.setblocking(False)
    return sock


def dispatch_once(uring: Ring) -> int:
    """Return the number of completions."""
    return len(list(uring.dispatch()))


def dispatch(uring: Ring, found: Completions, count: int) -> None:
    """Dispatch until there are `count` completions, and wait for the kernel in between."""
    poll = select.poll()
    poll.register(uring.fd, select.POLLIN)
    while len(found) < count:
        if not dispatch_once(uring):
            assert poll.poll(10_000), "no completion within 10 s"


def test_the_reply_completes_a_request(uring: Ring, server: socket.socket) -> None:
    found, sock = Completions(), client()
    uring.connect(found, sock, encode_sockaddr(server.getsockname()), b"hello")
    dispatch_once(uring)
    peer, _ = server.accept()
    assert peer.recv(100) == b"hello"
    assert dispatch_once(uring) == 0
    peer.send(b"world")
    dispatch(uring, found, 1)

    assert found == [0]
    assert sock.recv(100) == b"world"
    sock.close()
    peer.close()


def test_a_cancelled_request_keeps_its_descriptor_until_the_kernel_is_done(
    uring: Ring, server: socket.socket
) -> None:
    found, sock = Completions(), client()
    number = uring.connect(found, sock, encode_sockaddr(server.getsockname()), b"hello")
    dispatch_once(uring)
    uring.cancel(number)
    assert sock.fileno() >= 0
    peer, _ = server.accept()
    while sock.fileno() >= 0:
        dispatch_once(uring)

    assert found == []
    assert peer.recv(100) == b"hello"
    assert peer.recv(100) == b""
    peer.close()


def test_requests_wrap_around_the_end_of_the_queue(uring: Ring, server: socket.socket) -> None:
    found, count = Completions(), ENTRIES // 5
    for total in (count, 2 * count, 3 * count):
        socks = [client() for _ in range(count)]
        for sock in socks:
            uring.connect(found, sock, encode_sockaddr(server.getsockname()), b"hello")
        dispatch_once(uring)
        for _ in socks:
            peer, _ = server.accept()
            assert peer.recv(100) == b"hello"
            peer.close()
        dispatch(uring, found, total)
        for sock in socks:
            assert sock.recv(100) == b""
            sock.close()

    assert set(found) == {0}


@pytest.mark.slow
def test_more_requests_than_the_queues_hold(uring: Ring, server: socket.socket) -> None:
    count, found = 2 * ENTRIES + 100, Completions()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    socks = [client() for _ in range(count)]
    for sock in socks:
        uring.connect(found, sock, encode_sockaddr(server.getsockname()), b"")
    dispatch(uring, found, count)

    assert set(found) == {0}
    for sock in socks:
        sock.close()
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_entries_that_the_kernel_does_not_take_are_an_error_of_this_host(
    uring: Ring, server: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    found, sock = Completions(), client()
    with monkeypatch.context() as patch:
        patch.setattr(ring_module, "_enter", lambda *_: -1)
        uring.connect(found, sock, encode_sockaddr(server.getsockname()), b"")
        dispatch_once(uring)
    assert found == [errno.ENOBUFS]
    uring.connect(found, sock, encode_sockaddr(server.getsockname()), b"")
    dispatch(uring, found, 2)

    assert found == [errno.ENOBUFS, 0]
    sock.close()


def test_without_io_uring_epoll_runs_the_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> Ring:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    warnings: list[str] = []
    monkeypatch.setattr(ring_module, "Ring", refuse)

    assert open_ring("auto", warnings.append) is None
    assert warnings == []
    assert open_ring("io_uring", warnings.append) is None
    assert warnings == ["io_uring is not available, checks use epoll: Operation not permitted"]


@pytest.mark.parametrize("machine", ["aarch64", "armv7l", "ppc64le", "riscv64"])
def test_processors_that_reorder_memory_use_epoll(machine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "lvs1", "6.12", "", machine)))
    warnings: list[str] = []
    assert open_ring("auto", warnings.append) is open_ring("io_uring", warnings.append) is None
    assert warnings == [
        f"io_uring is not available, checks use epoll: its queues need memory barriers on {machine}"
    ]
