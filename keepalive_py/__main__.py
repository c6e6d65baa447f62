"""`keepalive-py` and `python -m keepalive_py`: the daemon."""

import contextlib
import gc
import os
import sys


def run() -> None:
    """Run the daemon, and end the process without the interpreter's cleanup.

    The garbage collector during the start, and the cleanup at exit, would only visit objects that are needed
    until the end anyway. Together they would take a quarter of the CPU time of the configuration test (`-t`).
    So the collector is disabled before the imports, and the process ends with `os._exit`."""
    gc.disable()  # until `cli.start.run_event_loop`
    from keepalive_py.cli.daemon import main

    status = main(is_whole_program=True)
    # `os._exit` does not flush these streams.
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            if stream is not None:
                stream.flush()
    os._exit(status)


if __name__ == "__main__":
    run()
