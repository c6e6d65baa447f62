"""OpenSSL is not used before the kernel has random numbers for it."""

from __future__ import annotations

import asyncio
import errno
import os

import pytest

from keepalive_py import dataplane
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.errors import KernelError
from keepalive_py.system import entropy, late_imports


class Kernel:
    """Answers as one without getrandom(2), whose /dev/random is a pipe."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reader, self.writer = os.pipe()
        monkeypatch.setattr(entropy, "_available", False)
        monkeypatch.setattr(entropy, "RETRY_INTERVAL", 0.01)
        monkeypatch.setattr(os, "getrandom", self.getrandom)
        monkeypatch.setattr(entropy, "DEVICE", f"/proc/self/fd/{self.reader}")

    def getrandom(self, size: int, flags: int = 0) -> bytes:
        raise OSError(errno.ENOSYS, "getrandom")

    def gather(self) -> None:
        os.write(self.writer, b"random")


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    return Kernel(monkeypatch)


def test_an_old_kernel_is_asked_until_it_has_some(kernel: Kernel) -> None:
    assert not entropy.is_available()
    kernel.gather()
    assert entropy.is_available()
    os.read(kernel.reader, 6)
    assert entropy.is_available()


def test_a_kernel_that_has_just_booted(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(size: int, flags: int = 0) -> bytes:
        raise BlockingIOError

    monkeypatch.setattr(os, "getrandom", refuse)
    kernel.gather()
    assert not entropy.is_available()


def test_without_the_device_openssl_does_not_wait(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entropy, "DEVICE", "/nonexistent/random")
    assert entropy.is_available()


async def test_aiohttp_is_imported_afterwards(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    imported: list[str] = []
    monkeypatch.setattr(late_imports.importlib, "import_module", imported.append)
    loading = asyncio.create_task(late_imports.load("no_such_module"))
    await asyncio.sleep(0.05)
    assert imported == []
    kernel.gather()
    await loading
    assert imported == ["no_such_module"]


async def test_dpvs_is_connected_afterwards(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    """The import of its HTTP client would hold the event loop, and with it the signals."""
    opened: list[str] = []
    monkeypatch.setitem(dataplane.FACTORIES, "dpvs", lambda *_: opened.append("dpvs") or MemoryDataplane())
    choosing = asyncio.create_task(dataplane.choose("dpvs", warn=pytest.fail))
    await asyncio.sleep(0.05)
    assert opened == []
    kernel.gather()
    await choosing
    assert opened == ["dpvs"]


async def test_a_start_with_dpvs_fails_if_they_stay_missing(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dataplane, "RANDOM_NUMBERS_TIMEOUT", 0.05)
    with pytest.raises(KernelError, match="haveged"):
        await dataplane.choose("dpvs", warn=pytest.fail)


@pytest.mark.slow
async def test_a_listener_does_not_delay_the_start(kernel: Kernel) -> None:
    done: list[str] = []

    async def listen(name: str) -> None:
        done.append(name)

    deferred = entropy.Deferred()
    await deferred.run(lambda: listen("before a reload"))
    await deferred.run(lambda: listen("after it"))
    assert done == []
    kernel.gather()
    await asyncio.sleep(0.1)
    assert done == ["after it"]
    await deferred.run(lambda: listen("at once"))
    assert done == ["after it", "at once"]


async def test_a_waiting_listener_can_be_closed(kernel: Kernel) -> None:
    deferred = entropy.Deferred()
    await deferred.run(lambda: asyncio.sleep(0))
    await deferred.cancel()
    assert len(asyncio.all_tasks()) == 1
