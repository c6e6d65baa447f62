"""Compares the watcher of tracked files with watchdog, which `--watch` uses.

    bench/watchers.py

Each watches files in ten directories, in a process that has asyncio. It prints the added threads, inotify
instances and memory, and the time until a write and a move out of the directory are reported.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path


def with_own(files: list[Path], changed: Callable[[], None]) -> None:
    from keepalive_py.track_file.inotify import Inotify

    inotify = Inotify()
    for file in files:
        inotify.add(str(file.parent))
    asyncio.get_running_loop().add_reader(inotify, lambda: inotify.read() and changed())


def with_watchdog(files: list[Path], changed: Callable[[], None]) -> None:
    from watchdog.events import FileSystemEventHandler
    from watchdog.observers import Observer

    class Handler(FileSystemEventHandler):
        def on_any_event(self, event: object) -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(changed)

    loop, observer = asyncio.get_running_loop(), Observer()
    for file in files:
        observer.schedule(Handler(), str(file.parent))
    observer.start()


WATCHERS = {"own": with_own, "watchdog": with_watchdog}


def megabytes() -> float:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") / 1e6


def instances() -> int:
    return sum("inotify" in os.path.realpath(each) for each in Path("/proc/self/fd").iterdir())


async def measure(name: str, home: Path) -> None:
    import keepalive_py.track_file  # noqa: F401  both ways need it

    files = [home / str(number) / "load" for number in range(10)]
    for file in files:
        file.parent.mkdir()
    changed, before, delays = asyncio.Event(), megabytes(), []
    WATCHERS[name](files, changed.set)
    for change in (lambda: files[0].write_text("1"), lambda: files[0].rename(home / "away")):
        await asyncio.sleep(1)
        changed.clear()
        began = time.monotonic()
        change()
        await changed.wait()
        delays.append(f"{(time.monotonic() - began) * 1000:.0f} ms")
    print(
        name, threading.active_count() - 1, instances(), f"{megabytes() - before:.1f} MB", *delays, sep=" | "
    )


if __name__ == "__main__":
    if sys.argv[1:]:
        with tempfile.TemporaryDirectory() as directory:
            asyncio.run(measure(sys.argv[1], Path(directory)))
    else:
        print("watcher | threads | inotify instances | memory | write | move", flush=True)
        for watcher in WATCHERS:
            subprocess.run([sys.executable, __file__, watcher], check=True)
