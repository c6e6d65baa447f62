"""A moment without memory fails what needs a thread, and never stops the process for good."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, re, resource, threading, time
from keepalive_py.system import disk
from keepalive_py.system.tasks import LookupLoop

async def main():
    loop = asyncio.get_running_loop()
    # The C library keeps the stack of an ended thread, so the next one can be created without memory.
    thread = threading.Thread()
    thread.start()
    thread.join()
    time.sleep(0.2)
    used = int(re.search(r"VmData:\\s*(\\d+)", open("/proc/self/status").read())[1]) * 1024
    limits = resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (used - 4096, limits[1]))
    try:
        {work}
    except (MemoryError, OSError):
        pass
    resource.setrlimit(resource.RLIMIT_DATA, limits)
    print(disk.call("/", lambda: 1, wait=30) + await asyncio.to_thread(int, 1))

import concurrent.futures.thread
asyncio.Runner(loop_factory=LookupLoop).run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "work", ['disk.call("/", int)', "await asyncio.to_thread(int)", 'await loop.getaddrinfo("127.0.0.1", 1)']
)
def test_the_process_goes_on(work):
    command = [sys.executable, "-c", PROGRAM.format(work=work)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert result.stdout == "2\n", result.stderr
