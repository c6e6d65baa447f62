"""What the daemon and a worker of Python checks tell each other.

The daemon sends the dataclasses here. A worker runs code that the daemon, as root, does not trust, so it
answers in JSON, with a list that begins with one of these words:

| word | rest | when |
|---|---|---|
| `importing` | index in `Setup.functions` | before each import |
| `unusable` | index, text | after an import that failed |
| `ready` | file contents for `Setup.sources`; the ctime of each path the imports need | after all imports |
| `verdict` | number of the request, `encode_verdict` | after each run |
| `alive` | | at each HEARTBEAT while it has runs |
| `stalled`, `exhausted` | text of the cause, such as a leak | at a limit; the daemon then ends the worker |
| `warning` | text | for the log |

None from the daemon asks the worker to end.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.checkers.called.common import CalledCheck, Function, Option, RunsAs
from keepalive_py.checkers.operations import Source, source_of
from keepalive_py.config.blocks.real_server import MAX_WEIGHT
from keepalive_py.config.model import SslFiles
from keepalive_py.health.verdict import Failed, Passed, Reason, Unknown, Verdict

__all__ = [
    "HEARTBEAT",
    "IMPORT_TIMEOUT",
    "MAX_RUNNING",
    "Request",
    "Run",
    "Setup",
    "decode_verdict",
    "dumps",
    "encode_verdict",
]

HEARTBEAT: Final = 0.25  # s
IMPORT_TIMEOUT: Final = 20.0  # s for the start, and for each import
MAX_RUNNING: Final = 1000  # runs at a time in one worker


@dataclass(frozen=True, slots=True)
class Setup:
    """The first message, which tells a worker what to import and as which user.

    - `sources`: the content to execute in place of the files at these paths.
    - `shows_output`: what the functions print goes to standard error.
    - `forks`: each run gets a process of its own.
    - `accepted`: the ctime of the files that the last reload has imported, by path. Script security does not
      refuse them while they are unchanged. It is None for the first worker after a reload.
    """

    runs_as: RunsAs
    functions: tuple[Function | None, ...]  # None: it is known to be unusable
    sources: Mapping[str, str]
    search_path: tuple[str, ...]
    environment: Mapping[str, str]
    ssl_files: SslFiles | None
    shows_output: bool
    forks: bool = False
    accepted: Mapping[str, int] | None = None


@dataclass(frozen=True, slots=True)
class Run:
    """All that one run of a check needs."""

    function: Function
    address: str
    port: int
    options: tuple[Option, ...]
    timeout: float
    source: Source  # the local address, port, interface and mark of the check's sockets

    @classmethod
    def of(cls, check: CalledCheck) -> Run:
        address = str(check.target.address)
        port = check.target.port
        return cls(
            check.function(), address, port, check.all_options(), check.connect_timeout, source_of(check)
        )


@dataclass(frozen=True, slots=True)
class Request:
    number: int
    run: Run


def dumps(message: object) -> bytes:
    return json.dumps(message).encode()


def encode_verdict(verdict: Verdict) -> list[Any]:
    if isinstance(verdict, Passed):
        return ["passed", verdict.weight, verdict.detail]
    return ["failed" if isinstance(verdict, Failed) else "unknown", verdict.reason.value, verdict.detail]


def decode_verdict(fields: object) -> Verdict:
    """Raises ValueError."""
    match fields:
        case ["passed", None, str(detail)]:
            return Passed(detail)
        case ["passed", int(weight), str(detail)] if 0 <= weight <= MAX_WEIGHT:
            return Passed(detail, weight)
        case ["failed", str(reason), str(detail)]:
            return Failed(Reason(reason), detail)
        case ["unknown", str(reason), str(detail)]:
            return Unknown(Reason(reason), detail)
    raise ValueError("not a verdict")
