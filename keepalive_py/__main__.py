"""`keepalive-py` and `python -m keepalive_py`: the daemon."""

import contextlib
import gc
import os
import sys


def run() -> None:
    """Run the program and end the process.

    The garbage collector and the cleanup of the interpreter would only visit objects that are needed until
    the end. That would be a quarter of the CPU time of `-t`."""
    gc.disable()  # the daemon enables it when it has read its configuration (`system/gc_control.py`)
    from keepalive_py.cli.daemon import main

    status = main(is_whole_program=True)
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            if stream is not None:
                stream.flush()
    os._exit(status)


if __name__ == "__main__":
    run()
