"""Mails, FIFOs, and what they report. Pure.

Several keywords together make up one `Mail` or one `NotifyFifo`. They are declared in `EXTRA_KEYWORDS`, and
leave their values in the draft under their `into`. `on_finish` assembles the objects from those values, and
`extra_values` takes the objects apart again when a configuration is written.

The *draft* is the block while it is being read, and `into` defaults to the keyword's name. `ONCE` makes a
second line, or one without a value, an error. A `BadValue` with `used` is reported, and the parser then
stores that substitute instead of ignoring the line.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Custom,
    Draft,
    Keyword,
    Kind,
    MissingValue,
    OnMissingValue,
    extra_keyword,
    keyword,
)
from keepalive_py.config.schema.global_value_types import ONCE, FifoLine, HostPort, OptionalWord, words_in
from keepalive_py.config.schema.value_types import (
    Integer,
    Lines,
    Report,
    Script,
    ScriptLine,
    Switch,
    Word,
    literal_address,
    words_of,
)
from keepalive_py.net import Endpoint

__all__ = ["Mail", "NotificationSettings", "NotifyFifo"]


@dataclass(frozen=True, slots=True)
class ExpectedProblem(Kind):
    """The value of `expected_problem`: the kind of a problem, and optionally its locations."""

    name: str = "kind [place ...]"

    def parse(self, line: LogicalLine) -> tuple[str, ...]:
        kind = line.text(1)
        if kind is None:
            raise MissingValue(line.keyword, "the kind of a problem")
        if not (kind.isidentifier() and kind.islower()):
            raise BadValue(f"`{kind}` is not the kind of a problem", expected="a word such as vrrp_fault")
        return tuple(line.texts[1:])

    def write(self, value: tuple[str, ...]) -> str:
        return " ".join(map(words_of, value))


@dataclass(frozen=True, slots=True)
class NotifyFifo:
    path: str
    user: str | None = None
    group: str | None = None
    script: Script | None = None


@dataclass(frozen=True, slots=True)
class Mail:
    """Recipients and server of mails. If the server was written as a host name, `server` is None and
    `server_name` and `server_port` are set."""

    to: tuple[str, ...] = ()
    sender: str | None = None
    server: Endpoint | None = None
    helo_name: str | None = None
    connect_timeout: float = 30.0
    server_name: str | None = None
    server_port: int = 25

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        if self.to:
            yield "notification_email", list(self.to)
        if self.sender is not None:
            yield "notification_email_from", self.sender
        host = self.server_name if self.server is None else str(self.server.address)
        if host is not None:
            yield "smtp_server", (host, self.server_port)
        if self.helo_name is not None:
            yield "smtp_helo_name", self.helo_name
        if self.connect_timeout != 30:
            yield "smtp_connect_timeout", int(self.connect_timeout)


def _recipients(head: None, lines: list[Any], report: Report) -> list[str] | None:
    """Join the words of all lines of the block, for `Lines`. None drops the block."""
    addresses = [address for words in lines for address in words]
    if not addresses:
        report("empty-block", "notification_email has no addresses", loses=False)
    return addresses or None


def _sender(line: LogicalLine) -> str:
    sender = Word().parse(line)
    if len(line.words) > 2:
        raise BadValue("a name with blanks must be quoted", word=2, code="extra-words", used=sender)
    return sender


def at_least_one(value: int, draft: Draft) -> int:
    if value == 0:
        raise BadValue("0 is no time", used=1, notes=("1 is used",))
    return value


@dataclass(frozen=True, kw_only=True)
class NotificationSettings:
    """Mails, FIFOs, and what they report. None: not set."""

    __slots__ = ()  # one of several bases of `GlobalDefs`, which has the slots

    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "notification_email",
            Lines(Custom("addresses", words_in, words_of), _recipients),
            into="recipients",
            repeated=True,
            doc="Recipients of mails.",
        ),
        extra_keyword(
            "notification_email_from",
            Custom("address", _sender, words_of),
            into="sender",
            on_missing=OnMissingValue.ERROR,
            default_text="the daemon's user at this host",
            doc="Sender of mails.",
        ),
        extra_keyword("smtp_server", HostPort(), doc="Mail server; its port is 25 by default."),
        extra_keyword(
            "smtp_helo_name",
            OptionalWord(""),
            default_text="the host name",
            doc="Name to send to the mail server with HELO.",
        ),
        extra_keyword(
            "smtp_connect_timeout",
            Integer(0, 4294, lenient=True),  # up to 2**32 microseconds
            check=at_least_one,
            unit="s",
            default_text="30",
            doc="Timeout for connecting to the mail server and for each reply.",
        ),
        extra_keyword("notify_fifo", FifoLine(), into="fifo", **ONCE, doc="FIFO for all events."),
        extra_keyword(
            "notify_fifo_script",
            ScriptLine(),
            into="fifo_script",
            **ONCE,
            doc="Program that reads notify_fifo; the daemon starts it with the path as last argument.",
        ),
        extra_keyword(
            "lvs_notify_fifo",
            FifoLine(),
            into="lvs_fifo",
            **ONCE,
            doc="FIFO for events of virtual and real servers.",
        ),
        extra_keyword(
            "lvs_notify_fifo_script",
            ScriptLine(),
            into="lvs_fifo_script",
            **ONCE,
            doc="Program that reads lvs_notify_fifo.",
        ),
        extra_keyword(
            "vrrp_notify_fifo", FifoLine(), into="vrrp_fifo", **ONCE, doc="FIFO for events of VRRP."
        ),
        extra_keyword(
            "vrrp_notify_fifo_script",
            ScriptLine(),
            into="vrrp_fifo_script",
            **ONCE,
            doc="Program that reads vrrp_notify_fifo.",
        ),
    )

    router_id: str | None = keyword(
        "router_id",
        Word(),
        default=None,
        on_missing=OnMissingValue.ERROR,
        default_text="the host name",
        doc="Name of this host in mails.",
    )
    expected_problems: tuple[tuple[str, ...], ...] = keyword(
        "expected_problem",
        ExpectedProblem(),
        default=(),
        repeated=True,
        since="ours",
        on_missing=OnMissingValue.ERROR,
        doc="Report the problems of this kind only as notes, because your set-up has them by design. "
        "Further words restrict the line to these locations: the name of a VRRP instance, or a location "
        "as `keepalive-ctl status` prints it.",
    )
    mail: Mail = Mail()
    smtp_alert: bool | None = keyword(
        "smtp_alert",
        Switch(),
        default=None,
        doc="Default of smtp_alert for VRRP, virtual servers and real servers.",
    )
    smtp_alert_checker: bool | None = keyword(
        "smtp_alert_checker",
        Switch(),
        default=None,
        doc="Default of smtp_alert for virtual and real servers.",
    )
    no_checker_emails: bool = keyword(
        "no_checker_emails",
        Switch(),
        default=False,
        doc="Send a mail only when a real server changes its state, not for each of its checks.",
    )
    notify_fifo: NotifyFifo | None = None
    lvs_notify_fifo: NotifyFifo | None = None
    vrrp_notify_fifo: NotifyFifo | None = None
    rs_init_notifies: bool = keyword(
        "rs_init_notifies",
        Switch(),
        default=False,
        doc="Run notify_up also for servers that are up from the start.",
    )
    checker_log_all_failures: bool = keyword(
        "checker_log_all_failures", Switch(), default=False, doc="Default of log_all_failures."
    )

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        yield from self.mail.extra_values()
        for name in ("notify_fifo", "lvs_notify_fifo", "vrrp_notify_fifo"):
            fifo = getattr(self, name)
            if fifo is not None:
                yield name, (fifo.path, fifo.user, fifo.group)
                if fifo.script is not None:
                    yield f"{name}_script", fifo.script

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        draft.values["mail"] = _mail(draft.values)
        draft.values["notify_fifo"] = _fifo(draft, "fifo", "notify_fifo")
        draft.values["lvs_notify_fifo"] = _fifo(draft, "lvs_fifo", "lvs_notify_fifo")
        draft.values["vrrp_notify_fifo"] = _fifo(draft, "vrrp_fifo", "vrrp_notify_fifo")


def _mail(values: dict[str, Any]) -> Mail:
    host, port = values.get("smtp_server", (None, 25))
    server = None
    # BadValue means that the host is a name and not an address. It is then kept in `server_name`.
    with suppress(BadValue):
        server = Endpoint(literal_address(host), port) if host else None
    return Mail(
        to=tuple(address for block in values.get("recipients", ()) for address in block),
        sender=values.get("sender"),
        server=server,
        helo_name=values.get("smtp_helo_name") or None,
        connect_timeout=float(values.get("smtp_connect_timeout", 30)),
        server_name=None if server else host,
        server_port=port,
    )


def _fifo(draft: Draft, name: str, title: str) -> NotifyFifo | None:
    """Build a FIFO with its script, or return None if the FIFO is not configured.

    `name` is its key in the draft, such as "lvs_fifo", and `title` its keyword, such as "lvs_notify_fifo".
    """
    script = draft.values.get(f"{name}_script")
    if name not in draft.values:
        if script is not None:
            draft.warn("no-fifo", f"{title}_script without {title} does nothing", field=f"{name}_script")
        return None
    path, user, group = draft.values[name]
    return NotifyFifo(path, user, group, script)
