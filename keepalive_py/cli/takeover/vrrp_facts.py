"""The instances, addresses and tracker results of a running program, from the dump that both can write."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import signal
import time
from typing import Final

from keepalive_py.cli import options as command_line
from keepalive_py.cli.takeover.programs import Running, wait_until
from keepalive_py.config.model import Config
from keepalive_py.daemon.paths import paths
from keepalive_py.dataclasses import replace
from keepalive_py.sources.files import content_of

__all__ = ["Facts", "configured_facts", "parse_dump", "read_facts"]

Facts = dict[str, str]  # such as "vrrp_script nginx": "GOOD"; "" only says that the thing exists

DUMP_TIMEOUT: Final = 15.0  # s
WRITING_TIME: Final = 1.0  # s after which a dump without the usual last section is complete
RESULTS: Final = {
    "VRRP Instance": ("vrrp_instance", r"State = (MASTER)"),
    "VRRP Script": ("vrrp_script", r"Status = (GOOD|BAD)"),
    "Track file": ("track_file", r"Status = (-?\d+)"),
    "VRRP Track process": ("vrrp_track_process", r"Have quorum = (true)"),
}


def read_facts(running: Running, config: Config) -> Facts:
    """Ask for a dump. Raises KeepaliveError if none appears, and OSError."""
    options = command_line.parse(running.words).options
    files = {
        f"/proc/{running.pid}/{'root' if path.startswith('/') else 'cwd'}/{path}"
        for directory in filter(None, (options.dump_dir, running.environment().get("TMPDIR"), "/tmp"))
        for path in [paths(replace(options, dump_dir=directory), config.global_defs).vrrp_data]
    }
    owner = os.stat(f"/proc/{running.pid}").st_uid
    before = {file: _written_at(file, owner) for file in files}
    texts: list[str] = []

    def is_written() -> bool:
        for file in sorted(files, key=len, reverse=True):
            if (moment := _written_at(file, owner)) not in (0, before[file]):
                text = content_of(file).decode(errors="replace")
                if "< Interfaces >" in text or (text and time.time() - moment > WRITING_TIME):
                    texts.append(text)
        return bool(texts)

    os.kill(running.pid, signal.SIGUSR1)
    wait_until(is_written, f"the dump of {running.program.name}", DUMP_TIMEOUT)
    return parse_dump(texts[0])


def _written_at(file: str, owner: int) -> float:
    """Return 0 for a file that is missing, or that another user has put into /tmp."""
    with contextlib.suppress(OSError):
        if (status := os.lstat(file)).st_uid == owner:
            return status.st_mtime
    return 0


def parse_dump(text: str) -> Facts:
    facts = {}
    for title, name, body in re.findall(rf"(?m)^ ({'|'.join(RESULTS)}) = (.*)\n((?:  .*\n)*)", text):
        keyword, pattern = RESULTS[title]
        result = re.search(rf"(?m)^   {pattern}", body)
        if result or keyword == "vrrp_instance":
            facts[f"{keyword} {name}"] = result[1] if result else ""
        for lines in re.findall(r"(?m)^   Virtual IP.*\n((?:     .*\n)*)", body):
            for word in re.findall(r"(?m)^ +([^\s/]+)", lines):
                with contextlib.suppress(ValueError):
                    facts[f"address {ipaddress.ip_address(word)}"] = ""
    return facts


def configured_facts(config: Config) -> set[str]:
    """Return the names of all facts that a program with this configuration can have."""
    instances = config.vrrp_instances.values()
    lines = (line for each in instances for line in (*each.virtual_addresses, *each.excluded_addresses))
    blocks = (config.vrrp_instances, config.vrrp_scripts, config.track_files, config.vrrp_processes)
    return {f"address {line.address}" for line in lines} | {
        f"{keyword} {name}"
        for (keyword, _), names in zip(RESULTS.values(), blocks, strict=True)
        for name in names
    }
