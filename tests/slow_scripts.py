"""A script on a file system that hangs, as a spawner meets it."""

from keepalive_py.config.schema.value_types import Script
from keepalive_py.probing import spawners

HEAD = b"def _touch(path: str) -> None:"


def slow_to_start(directory, monkeypatch):
    """Return a script whose start waits until `directory` has the file `go`. It adds a line to `runs`."""
    path = directory / "slow"
    path.write_text(f"#!/bin/sh\necho slow >> {directory}/runs\n")
    path.chmod(0o755)
    wait = f"""
    while path == {str(path)!r} and not os.path.exists({str(directory / "go")!r}):
        time.sleep(0.01)
"""
    assert HEAD in spawners.SOURCE
    monkeypatch.setattr(spawners, "SOURCE", spawners.SOURCE.replace(HEAD, HEAD + wait.encode()))
    return Script((str(path),), "slow")
