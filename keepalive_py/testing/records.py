"""What a simulated node has done, or would have done to its host."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from keepalive_py.aliases.names import EVENT_KINDS
from keepalive_py.aliases.python import word
from keepalive_py.control.event_log import EventLog
from keepalive_py.dataclasses import dataclass
from keepalive_py.health.events import Event
from keepalive_py.testing.events import RecordedEvent, recorded_event
from keepalive_py.testing.spellings import canonical

__all__ = ["History", "Mail", "RecordingEventLog", "Records", "WebhookCall"]


@dataclass(frozen=True, slots=True)
class Mail:
    subject: str
    body: str
    recipients: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WebhookCall:
    """One request. `events` are those of its body."""

    url: str
    events: tuple[Mapping[str, Any], ...]


class History:
    """The events of one node, or of all nodes of a pair, in their order."""

    def __init__(self) -> None:
        self.events: list[RecordedEvent] = []
        self._clock = asyncio.get_running_loop().time
        self.start_time = self._clock()

    def add(self, kind: str, text: str, **fields: str) -> None:
        self.events.append(self.create(kind, text, **fields))

    def create(
        self, kind: str, text: str, *, reason: str = "", service: str = "", **fields: Any
    ) -> RecordedEvent:
        at = round(self._clock() - self.start_time, 6)
        return RecordedEvent(at, kind, reason, service, text=text, **fields)


class Records:
    """The events, scripts, mails and webhooks of one node. The properties of `Daemon` describe the lists.

    `node` is the name of the node in a pair. `logged` has copies of the events in the daemon's event log,
    which its API serves. Expectations search them too, but they are not in `history`.
    """

    def __init__(self, history: History | None = None, node: str = "") -> None:
        self.history = history or History()
        self.node = node
        self.events: list[RecordedEvent] = []
        self.logged: list[RecordedEvent] = []
        self.scripts: list[str] = []
        self.commands: list[str] = []
        self.mails: list[Mail] = []
        self.webhooks: list[WebhookCall] = []
        self.fifo_lines: dict[str, list[str]] = {}

    def add(self, kind: str, text: str, **fields: str) -> None:
        self.history.add(kind, text, node=self.node, **fields)

    def add_events(self, events: Iterable[Event]) -> None:
        recorded = [recorded_event(event, self.history.start_time, self.node) for event in events]
        self.events += recorded
        self.history.events += recorded

    def add_command(self, command: str) -> None:
        self.commands.append(command)
        self.add("command", command)

    def add_webhook(self, url: str, body: bytes) -> None:
        self.webhooks.append(WebhookCall(url, tuple(json.loads(body)["events"])))

    def add_mail(self, mail: Mail) -> None:
        self.mails.append(mail)
        self.add("mail", mail.subject)


class RecordingEventLog(EventLog):
    """The daemon's event log, which also copies its events to `Records.logged`.

    `records` is a function, because `Daemon.kill` replaces the node's `Records`.
    """

    def __init__(self, records: Callable[[], Records]) -> None:
        super().__init__()
        self._records = records

    def record(self, kind: str, text: str, *, reason: str = "", **details: object) -> None:
        super().record(kind, text, reason=reason, **details)
        # Events of VRRP are skipped, because `SimulatedHost` records them already.
        if "instance" not in details:
            records = self._records()
            service, server, address = (
                canonical(details.get(name, "")) for name in ("service", "server", "vip")
            )
            event = records.history.create(
                word(kind, EVENT_KINDS), text, reason=reason, node=records.node,
                service=service, server=server.rpartition(" ")[2], address=address,
            )  # fmt: skip
            records.logged.append(event)
