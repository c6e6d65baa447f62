"""Mail alerts against an SMTP server of our own."""

from __future__ import annotations

import asyncio
import email.policy
from collections.abc import AsyncIterator
from dataclasses import replace
from ipaddress import ip_address

import pytest
from until import until

from keepalive_py.config.model import Mail as MailSettings
from keepalive_py.net import Endpoint
from keepalive_py.notify import mail
from keepalive_py.notify.mail import Mailer, MailMessage

MESSAGE = MailMessage("[LVS1] Realserver [10.0.0.2]:tcp:80 - DOWN", "=> TCP CHECK failed on service <=", 1e9)


class SmtpServer:
    """Scripted by `answers`: what is said to a verb instead of the usual."""

    def __init__(self) -> None:
        self.answers: dict[str, list[bytes]] = {}
        self.commands: list[str] = []
        self.mails: list[str] = []
        self.endpoint = Endpoint(ip_address("127.0.0.1"), 0)

    async def start(self) -> asyncio.Server:
        server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        self.endpoint = Endpoint(ip_address("127.0.0.1"), server.sockets[0].getsockname()[1])
        return server

    def answer(self, verb: str, usual: bytes) -> bytes:
        scripted = self.answers.get(verb)
        return scripted.pop(0) if scripted else usual

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(self.answer("", b"220 mx ready\r\n"))
        while line := (await reader.readline()).decode().rstrip("\r\n"):
            self.commands.append(line)
            verb = line.split()[0]
            writer.write(
                self.answer(verb, {"DATA": b"354 go\r\n", "QUIT": b"221 bye\r\n"}.get(verb, b"250 ok\r\n"))
            )
            if verb == "DATA":
                text = await reader.readuntil(b"\r\n.\r\n")
                self.mails.append(text.decode())
                writer.write(self.answer(".", b"250 queued\r\n"))
            if verb == "QUIT":
                break
        writer.close()


@pytest.fixture
async def server() -> AsyncIterator[SmtpServer]:
    smtp = SmtpServer()
    listener = await smtp.start()
    yield smtp
    listener.close()


def settings(server: SmtpServer) -> MailSettings:
    return MailSettings(
        to=("a@example.org", "b@example.org"),
        sender='"LVS" <lvs@example.org>',
        server=server.endpoint,
        helo_name="node1",
        connect_timeout=5.0,
    )


async def test_the_dialogue_and_the_headers_are_keepalived_s(server: SmtpServer, said: list[str]) -> None:
    mailer = Mailer(settings(server))
    mailer.send(MESSAGE)
    await mailer.close(10.0)
    assert server.commands == [
        "HELO node1",
        "MAIL FROM:<lvs@example.org>",
        "RCPT TO:<a@example.org>",
        "RCPT TO:<b@example.org>",
        "DATA",
        "QUIT",
    ]
    (text,) = server.mails
    head, _, body = text.partition("\r\n\r\n")
    headers = dict(line.split(": ", 1) for line in head.split("\r\n"))
    assert list(headers) == ["Date", "From", "Subject", "X-Mailer", "To"]
    assert headers["Subject"] == MESSAGE.subject
    assert headers["X-Mailer"] == "Keepalived"
    assert headers["To"] == "a@example.org, b@example.org"
    assert body == "=> TCP CHECK failed on service <=\r\n\r\n.\r\n"
    assert said == []


async def test_several_mails_each_have_their_connection(server: SmtpServer, said: list[str]) -> None:
    mailer = Mailer(settings(server))
    for number in range(3):
        mailer.send(MailMessage(f"subject {number}", "body"))
    await mailer.close(10.0)
    assert [line for line in server.commands if line.startswith("HELO")] == ["HELO node1"] * 3
    assert [f"subject {number}" in text for number, text in enumerate(server.mails)] == [True] * 3


@pytest.mark.slow
async def test_a_temporary_failure_is_tried_again(server: SmtpServer, said: list[str]) -> None:
    server.answers = {"MAIL": [b"451 greylisted\r\n"]}
    mailer = Mailer(settings(server), retry_time=0.0)
    mailer.send(MESSAGE)
    await mailer.close(10.0)
    assert len(server.mails) == 1
    assert said == ["Cannot send mail, retrying: the smtp server said: 451 greylisted"]
    assert not mailer.condition.problems


async def test_a_permanent_failure_is_not(server: SmtpServer, said: list[str]) -> None:
    server.answers = {"RCPT": [b"550 no such user\r\n"] * 2}
    mailer = Mailer(settings(server), retry_time=0.0)
    mailer.send(MESSAGE)
    mailer.send(MailMessage("next", "x"))
    await mailer.close(10.0)
    assert said[1:] == [f"mail '{MESSAGE.subject}' dropped: the smtp server said: 550 no such user"]
    assert len(server.mails) == 1
    assert "Subject: next" in server.mails[0]


async def test_replies_of_several_lines(server: SmtpServer, said: list[str]) -> None:
    server.answers = {"HELO": [b"250-mx\r\n250-SIZE\r\n250 HELP\r\n"], "RCPT": [b"251 will forward\r\n"]}
    mailer = Mailer(settings(server), retry_time=0.0)
    mailer.send(MESSAGE)
    await mailer.close(10.0)
    assert (len(server.mails), said) == (1, [])


async def test_a_server_is_looked_up_when_there_is_a_mail_for_it(server: SmtpServer, said: list[str]) -> None:
    port = server.endpoint.port
    by_name = replace(settings(server), server=None, server_name="localhost", server_port=port)
    mailer = Mailer(by_name)
    mailer.send(MESSAGE)
    await mailer.close(10.0)
    assert len(server.mails) == 1


async def test_nobody_listens(said: list[str]) -> None:
    unused = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0)
    port = unused.sockets[0].getsockname()[1]
    unused.close()
    await unused.wait_closed()
    nowhere = MailSettings(to=("a@b",), server=Endpoint(ip_address("127.0.0.1"), port))
    mailer = Mailer(nowhere, retry_time=0.0)
    for _ in range(3):
        mailer.send(MESSAGE)
    await until(lambda: len(mailer.waiting) == 1)
    assert [each.kind for each in mailer.condition.problems] == ["mail_not_sent"]
    await mailer.close(0.0)
    assert ["retrying" in line for line in said] == [True, False, False, False]
    assert all("dropped" in line for line in said[1:])


@pytest.mark.slow
async def test_a_server_that_is_silent_or_talks_without_end(server: SmtpServer, said: list[str]) -> None:
    server.answers = {"": [b"", b"220-" + b"x" * 9000 + b"\r\n"]}
    quick = MailSettings(to=("a@b",), server=server.endpoint, connect_timeout=0.05)
    mailer = Mailer(quick, retry_time=0.0)
    mailer.send(MESSAGE)
    mailer.send(MESSAGE)
    await mailer.close(10.0)
    assert len(said) == 2
    assert "no answer in 0.05 s" in said[0]


async def test_the_queue_is_bounded(
    server: SmtpServer, said: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mail, "MAX_QUEUED_MAILS", 3)
    mailer = Mailer(settings(server))
    for _ in range(10):
        mailer.send(MESSAGE)
    assert (len(mailer.waiting), mailer.dropped, len(said)) == (3, 7, 1)
    await mailer.close(10.0)


async def test_queued_mails_are_dropped_at_the_end(server: SmtpServer, said: list[str]) -> None:
    server.answers = {"HELO": [b""]}
    mailer = Mailer(settings(server))
    for _ in range(3):
        mailer.send(MESSAGE)
    await mailer.close(0.05)
    assert mailer.task is not None
    assert mailer.task.cancelled()
    assert said == ["3 mail(s) dropped: the daemon stops"]


async def test_without_a_server_or_recipients_nothing_is_sent(server: SmtpServer, said: list[str]) -> None:
    for empty in (MailSettings(to=("a@b",)), MailSettings(server=server.endpoint)):
        mailer = Mailer(empty)
        mailer.send(MESSAGE)
        assert mailer.task is None


def test_a_subject_cannot_add_a_header_and_a_dot_cannot_end_the_mail() -> None:
    text = mail.content(MailSettings(to=("a@b",)), MailMessage("x\r\nBcc: evil@b", ".\n.x")).decode()
    assert "\r\nSubject: x Bcc: evil@b\r\n" in text
    assert text.endswith("\r\n\r\n..\r\n..x\r\n\r\n.\r\n")


@pytest.mark.parametrize("subject", ["[负载均衡] " * 20 + "DOWN", "=?utf-8?q?UP?="])
def test_a_reader_shows_text_as_it_was_written(subject: str) -> None:
    content = mail.content(MailSettings(to=('"Zürich, ops" <a@b>',)), MailMessage(subject, "größer"))
    message = email.message_from_bytes(content, policy=email.policy.default)
    assert content.partition(b"\r\n\r\n")[0].isascii()
    assert (message["Subject"], message["To"].addresses[0].display_name) == (subject, "Zürich, ops")
    assert message.get_content().startswith("größer")


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "mails"), [(b"550 unknown\r\n", 1), (b"450 later\r\n", 2)])
async def test_a_refused_recipient_does_not_concern_the_others(server, said, answer, mails):
    server.answers["RCPT"] = [answer]
    mailer = Mailer(settings(server), retry_time=0.0)
    mailer.send(MESSAGE)
    await mailer.close(10.0)
    assert len(server.mails) == mails
    assert server.commands.count("RCPT TO:<b@example.org>") == 1
    assert ("dropped for a@example.org" in said[0]) == bool(mailer.condition.problems) == (mails == 1)
