"""Mail alerts: one SMTP dialogue per mail, from a bounded queue.

A task sends one mail at a time, with the headers of keepalived. A failed mail is retried for RETRY_TIME, and
then dropped if another mail is waiting. The last mail in the queue is retried until the server accepts it,
because only a success can end the problem in the status. Mails that exceed the queue are dropped. The rest of
the daemon never waits for mail.

Standards: RFC 5321 (HELO, no extensions, no TLS, as in keepalived), RFC 5322.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from keepalive_py.config.model import Mail as MailSettings
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.tasks import start_loop
from keepalive_py.text import encode_text

MAX_QUEUED_MAILS = 1000
RETRY_TIME = 155.0  # seconds for which a mail may hold up the next
MAX_REPLY_LINES = 100
MAX_LINE_LENGTH = 4096  # bytes; RFC 5321 section 4.5.3.1.5 asks for 512


@dataclass(frozen=True, slots=True)
class MailMessage:
    """A mail. `time` is the wall-clock time of the event."""

    subject: str
    body: str
    time: float = 0.0


class SmtpFailed(Exception):
    """The dialogue failed. `permanent`: the server will not accept the mail later either (a 5xx reply)."""

    def __init__(self, text: str, *, permanent: bool = False) -> None:
        super().__init__(text)
        self.permanent = permanent


SendMail = Callable[[MailSettings, MailMessage, Sequence[str] | None], Awaitable[dict[str, SmtpFailed]]]


class Mailer:
    """Sends mails in order."""

    def __init__(
        self,
        settings: MailSettings,
        retry_time: float = RETRY_TIME,
        transmit: SendMail | None = None,
    ) -> None:
        self.settings = settings
        self.retry_time = retry_time
        self.transmit = transmit or send_mail
        self.waiting: collections.deque[MailMessage] = collections.deque()
        self.dropped = 0  # since the queue was last empty; only the first is logged
        self.condition = Condition()  # shows a reported problem in the status, until `clear` or `forget`
        self.task: asyncio.Task[None] | None = None

    def configure(self, settings: MailSettings) -> None:
        if settings != self.settings:
            self.settings = settings
            self.condition.forget()

    @property
    def configured(self) -> bool:
        return server_address(self.settings) is not None and bool(self.settings.to)

    def send(self, message: MailMessage) -> None:
        if not self.configured:
            return
        if len(self.waiting) >= MAX_QUEUED_MAILS:
            self.dropped += 1
            if self.dropped == 1:
                log.event(f"{MAX_QUEUED_MAILS} mails are waiting for the smtp server: dropping further ones")
            return
        self.waiting.append(message)
        if self.task is None or self.task.done():
            self.task = start_loop(self._send_queued, "mail")

    async def _send_queued(self) -> None:
        while self.waiting:
            await self._deliver(self.waiting[0])
            self.waiting.popleft()
        self.dropped = 0

    async def _deliver(self, message: MailMessage) -> None:
        """Send one mail, with retries. A retry goes only to the recipients that may still accept it."""
        recipients: Sequence[str] | None = None  # None: all that are configured at the time of the attempt
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.retry_time
        # A recipient was refused for good, so the problem stays even after a success.
        has_lost_recipient = False
        while self.configured:
            try:
                refused = await self.transmit(self.settings, message, recipients)
                for recipient, refusal in refused.items():
                    if refusal.permanent:
                        has_lost_recipient = True
                        log.event(f"mail '{message.subject}' dropped for {recipient}: {refusal}")
                        self._report(f"{recipient}: {refusal}")
                recipients = [name for name, refusal in refused.items() if not refusal.permanent]
                if recipients:  # the handler below retries for these, as after any temporary failure
                    raise refused[recipients[0]]
            except SmtpFailed as failure:
                self._report(
                    str(failure), "" if failure.permanent else f"Cannot send mail, retrying: {failure}"
                )
                # After the deadline, give up only if another mail waits. `waiting` still includes this one.
                if failure.permanent or (loop.time() >= deadline and len(self.waiting) > 1):
                    log.event(f"mail '{message.subject}' dropped: {failure}")
                    return
                await self.condition.back_off()  # sleeps, longer after each failure
            else:
                if not has_lost_recipient:
                    self.condition.clear()
                return

    def _report(self, evidence: str, log_line: str = "") -> None:
        """Show the problem in the status. If it is new, log `log_line`, or else the problem itself."""
        server = server_address(self.settings)
        if server is not None:
            host, port = server
            remedy = "fix the server, or correct the addresses"
            problem = Problem(
                "mail_not_sent", "mails do not arrive", f"smtp_server {host} {port}", evidence, remedy
            )
            self.condition.report(problem, log_line)

    async def close(self, timeout: float) -> None:
        """Wait `timeout` seconds for the queue, then drop it."""
        if self.task is None:
            return
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.task, timeout)
        if self.waiting:
            log.event(f"{len(self.waiting)} mail(s) dropped: the daemon stops")
        self.waiting.clear()


def server_address(settings: MailSettings) -> tuple[str, int] | None:
    """Return the host and port of the server, or None. A host name is resolved anew for each mail."""
    if settings.server is not None:
        return str(settings.server.address), settings.server.port
    return (settings.server_name, settings.server_port) if settings.server_name else None


async def send_mail(
    settings: MailSettings, message: MailMessage, recipients: Sequence[str] | None = None
) -> dict[str, SmtpFailed]:
    """Send one mail over a new connection. The timeout of the settings is for each step. Returns the
    recipients that were refused (RFC 5321 section 3.3). Raises SmtpFailed if none can get the mail."""
    try:
        return await _converse(settings, message, recipients or settings.to)
    except TimeoutError:
        raise SmtpFailed(f"no answer in {settings.connect_timeout:g} s") from None
    except (OSError, EOFError, ValueError) as error:  # ValueError: a line beyond the limit
        raise SmtpFailed(str(error) or type(error).__name__) from None


async def _converse(
    settings: MailSettings, message: MailMessage, recipients: Sequence[str]
) -> dict[str, SmtpFailed]:
    timeout = settings.connect_timeout
    host, port = server_address(settings) or ("", 0)
    connecting = asyncio.open_connection(host, port, limit=MAX_LINE_LENGTH)
    reader, writer = await asyncio.wait_for(connecting, timeout)

    async def step(line: bytes, expected: int) -> None:
        writer.write(line)
        await asyncio.wait_for(writer.drain(), timeout)
        await asyncio.wait_for(read_reply(reader, expected), timeout)

    try:
        await step(b"", 220)
        await step(command("HELO", settings.helo_name or "localhost"), 250)
        await step(command("MAIL", f"FROM:<{bare_address(settings.sender or '')}>"), 250)
        refused: dict[str, SmtpFailed] = {}
        for recipient in recipients:
            try:
                await step(command("RCPT", f"TO:<{bare_address(recipient)}>"), 250)
            except SmtpFailed as refusal:
                refused[recipient] = refusal
        if refused and refused.keys() == set(recipients):
            # All recipients are refused. Prefer a temporary refusal, so that the mail is retried.
            raise min(refused.values(), key=lambda refusal: refusal.permanent)
        await step(b"DATA\r\n", 354)
        await step(content(settings, message), 250)
        writer.write(b"QUIT\r\n")
        return refused
    finally:
        writer.close()
        with contextlib.suppress(OSError, TimeoutError):
            await asyncio.wait_for(writer.wait_closed(), timeout)


async def read_reply(reader: asyncio.StreamReader, expected: int) -> None:
    """Read a reply of one or several lines. Raises SmtpFailed for another code than expected."""
    for _ in range(MAX_REPLY_LINES):
        line = await reader.readline()
        if not line:
            raise EOFError("the smtp server closed the connection")
        if line[3:4] != b"-":  # a hyphen after the code means that more lines follow
            break
    code = int(line[:3]) if line[:3].isdigit() else 0
    if code // 10 != expected // 10:  # 250 and 251 are both success
        text = line.decode("utf-8", "replace").strip()
        raise SmtpFailed(f"the smtp server said: {text}", permanent=code >= 500)


def command(verb: str, argument: str) -> bytes:
    return encode_text(f"{verb} {one_line(argument)}\r\n")


def content(settings: MailSettings, message: MailMessage) -> bytes:
    """Return headers and body, with doubled dots and the final dot (RFC 5321 section 4.5.2)."""
    import email.utils

    headers = [
        f"Date: {email.utils.formatdate(message.time or time.time(), localtime=True)}",
        f"From: {mailbox(settings.sender or '')}",
        f"Subject: {header_text(message.subject)}",
        "X-Mailer: Keepalived",
        f"To: {', '.join(map(mailbox, settings.to))}",
    ]
    if not message.body.isascii():
        headers += [
            "MIME-Version: 1.0",
            "Content-Type: text/plain; charset=utf-8",
            "Content-Transfer-Encoding: 8bit",
        ]
    lines = [*headers, "", *message.body.splitlines(), ""]  # keepalived ends with a blank line
    doubled = ["." + line if line.startswith(".") else line for line in lines]
    return "".join(f"{line}\r\n" for line in [*doubled, "."]).encode("utf-8", "replace")


def header_text(text: str) -> str:
    """Encode text by RFC 2047 unless a reader would show it as it is."""
    import email.header

    text = one_line(text).encode("utf-8", "replace").decode()
    if text.isascii() and text.isprintable() and "=?" not in text:
        return text
    return email.header.Header(text, "utf-8", header_name="Subject").encode(linesep="\r\n")


def mailbox(text: str) -> str:
    import email.utils

    name, address = email.utils.parseaddr(one_line(text))
    return one_line(text) if name.isascii() else f"{header_text(name)} <{address}>"


def bare_address(text: str) -> str:
    """Return `lb@example.org` for `"Load balancer" <lb@example.org>`."""
    import email.utils

    _name, address = email.utils.parseaddr(text)
    return address or text


def one_line(text: str) -> str:
    return " ".join(text.split())
