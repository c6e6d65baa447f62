"""Read the VRRP state of a running program: its instances, addresses and tracker results.

Both keepalived and keepalive-py write this state to a dump file when they get SIGUSR1. The main process of
keepalived before 1.2.20 would die of that signal, so the state of such a version stays unknown.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import signal
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.cli import options as command_line
from keepalive_py.cli.takeover.programs import Running, handles_signal, wait_until
from keepalive_py.config.model import Config
from keepalive_py.daemon.paths import paths
from keepalive_py.errors import KeepaliveError
from keepalive_py.sources.files import content_of

__all__ = ["Facts", "configured_facts", "parse_dump", "read_facts"]

# A fact has a name such as "vrrp_script nginx", and a value such as "GOOD". The value "" only says that the
# thing exists.
Facts = dict[str, str]

DUMP_TIMEOUT: Final = 15.0  # s
LAST_SECTION: Final = "< Interfaces >"
WRITING_TIME: Final = 1.0  # s after which a dump without that section is complete


class Section(NamedTuple):
    """A kind of section in the dump, and where it has its result."""

    keyword: str
    result_pattern: str


SECTIONS: Final = {
    "VRRP Instance": Section("vrrp_instance", r"State = (MASTER)"),
    "VRRP Script": Section("vrrp_script", r"Status = (GOOD|BAD)"),
    "Track file": Section("track_file", r"Status = (-?\d+)"),
    "VRRP Track process": Section("vrrp_track_process", r"Have quorum = (true)"),
}


def read_facts(running: Running, config: Config) -> Facts:
    """Have the program write a dump, and return its facts. Raises KeepaliveError if none appears, and
    OSError.

    A dump is recognised as new by a changed modification time.
    """
    if not handles_signal(running.pid, signal.SIGUSR1):
        raise KeepaliveError(f"{running.program.name} writes no dump, because it does not handle SIGUSR1")
    owner = os.stat(f"/proc/{running.pid}").st_uid
    files = sorted(set(_possible_dump_files(running, config)), key=len, reverse=True)
    written_before = {file: _written_at(file, owner) for file in files}
    dumps: list[str] = []

    def has_new_dump() -> bool:
        for file in files:
            written_at = _written_at(file, owner)
            if written_at and written_at != written_before[file]:
                text = content_of(file).decode(errors="replace")
                if _is_complete(text, written_at):
                    dumps.append(text)
        return bool(dumps)

    os.kill(running.pid, signal.SIGUSR1)
    wait_until(has_new_dump, f"the dump of {running.program.name}", DUMP_TIMEOUT)
    return parse_dump(dumps[0])


def _possible_dump_files(running: Running, config: Config) -> Iterator[str]:
    """Yield the paths at which the dump may appear, because the directory depends on the program's version.

    The paths lead through /proc/PID, because the program's unit may have a private /tmp.
    """
    options = command_line.parse(running.words).options
    for directory in (options.dump_dir, running.environment().get("TMPDIR"), "/tmp"):
        if directory:
            path = paths(replace(options, dump_dir=directory), config.global_defs).vrrp_data
            base = "root" if path.startswith("/") else "cwd"
            yield f"/proc/{running.pid}/{base}/{path}"


def _is_complete(dump: str, written_at: float) -> bool:
    if LAST_SECTION in dump:
        return True
    return bool(dump) and time.time() - written_at > WRITING_TIME


def _written_at(file: str, owner: int) -> float:
    """Return the modification time, or 0 if the file is missing or another user has put it into /tmp."""
    with contextlib.suppress(OSError):
        status = os.lstat(file)
        if status.st_uid == owner:
            return status.st_mtime
    return 0


def parse_dump(text: str) -> Facts:
    """Return the facts in a dump. Each section has the line ` TITLE = NAME`, and then lines indented further.

    An instance that is not master gets the value "". A tracker without a result is left out.
    """
    facts = {}
    titles = "|".join(SECTIONS)
    for title, name, body in re.findall(rf"(?m)^ ({titles}) = (.*)\n((?:  .*\n)*)", text):
        section = SECTIONS[title]
        result = re.search(rf"(?m)^   {section.result_pattern}", body)
        if result:
            facts[f"{section.keyword} {name}"] = result[1]
        elif section.keyword == "vrrp_instance":
            facts[f"{section.keyword} {name}"] = ""
        for address in _virtual_addresses(body):
            facts[f"address {address}"] = ""
    return facts


def _virtual_addresses(body: str) -> Iterator[str]:
    for lines in re.findall(r"(?m)^   Virtual IP.*\n((?:     .*\n)*)", body):
        for first_word in re.findall(r"(?m)^ +([^\s/]+)", lines):
            with contextlib.suppress(ValueError):
                yield str(ipaddress.ip_address(first_word))


def configured_facts(config: Config) -> set[str]:
    """Return the names of all facts that a program with this configuration can have."""
    names = {f"vrrp_instance {name}" for name in config.vrrp_instances}
    names |= {f"vrrp_script {name}" for name in config.vrrp_scripts}
    names |= {f"track_file {name}" for name in config.track_files}
    names |= {f"vrrp_track_process {name}" for name in config.vrrp_processes}
    for instance in config.vrrp_instances.values():
        for line in instance.all_addresses:
            names.add(f"address {line.address}")
    return names
