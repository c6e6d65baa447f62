"""The configuration of structlog: one front end, any number of log handlers.

`structlog.get_logger().info(text, kind=…, service=…, server=…, reason=…)`: the text form has the text alone,
in the words of keepalived; the JSON form has the fields as well. A probe that changes nothing is not logged.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable

from keepalive_py.system import log
from keepalive_py.system.identity import SENDER
from keepalive_py.system.log_handlers import Console, LogFile, LogHandler, LogLine, Syslog, is_journal
from keepalive_py.system.options import Options


class LogRouter:
    """Passes each line to every handler."""

    def __init__(self) -> None:
        self.handlers: list[LogHandler] = []

    def __call__(self, level: str, text: str, rest: dict[str, object]) -> None:
        sender = rest.pop(SENDER, None)
        line = LogLine(time.time(), level, text, rest, sender if isinstance(sender, tuple) else None)
        for handler in self.handlers:
            handler.write(line)

    def replace(self, handlers: Iterable[LogHandler]) -> None:
        self.close()
        self.handlers = list(handlers)

    def reopen(self) -> None:
        for handler in self.handlers:
            if isinstance(handler, LogFile):
                handler.reopen()

    def close(self) -> None:
        for handler in self.handlers:
            handler.close()
        self.handlers = []


OUTPUTS = LogRouter()


def configure(options: Options, ident: str, stderr: int = 2) -> None:
    """Set the log outputs of the command line. Raises OSError if a log file cannot be opened."""
    log.logger.send_to(OUTPUTS, is_detailed=bool(options.log_detail))
    OUTPUTS.replace(handlers_for(options, ident, stderr))


def handlers_for(options: Options, ident: str, stderr: int) -> list[LogHandler]:
    form = options.log_format
    handlers: list[LogHandler] = []
    journal = is_journal(stderr, os.environ)
    on_console = options.log_console and options.foreground
    if on_console:
        handlers.append(Console(stderr, form, journal))
    if options.log_file is not None:
        handlers.append(LogFile(options.log_file, form))
    if options.log_syslog and not (on_console and journal):  # the journal would get each line twice
        handlers.append(Syslog(ident, options.log_facility, form))
    return handlers


def ident(options: Options, namespace: str | None, instance: str | None) -> str:
    """Return the syslog identifier, with namespace and instance appended as in keepalived."""
    return "_".join(word for word in (options.log_ident, namespace, instance) if word)
