"""The engine's fast path passes a response only if the generator would."""

import hashlib
import random

import pytest

from keepalive_py.checkers.operations import Calculate, Receive
from keepalive_py.checkers.web.http import HttpGet, Url, http_get, sequence
from keepalive_py.net import Endpoint, parse_address

TARGET = Endpoint(parse_address("192.0.2.1"), 80)
CRITERIA = (
    {},
    {"status": ((500, 500),)},
    {"method": "HEAD"},
    {"digest": hashlib.md5(b"is up").digest()},
    {"regex": "up"},
    {"regex": "up", "regex_no_match": True},
    {"regex": "up", "regex_min_offset": 4},
    {"regex": "up", "regex_max_offset": 1},
    {"regex": "up", "regex_options": frozenset({"caseless"})},
)
STARTS = (b"HTTP/1.1 200 OK", b"HTTP/1.1 500 OK", b"HTTP/1.1 204", b"HTTP/1.1 100 Go\r\n\r\nHTTP/1.1 200 OK")
ENDS = (
    *(b"Content-Length: 5\r\n\r\n" + body for body in (b"is up", b"is UP", b"is no", b"up", b"is up!")),
    b"Content-Length: 6\r\n\r\nis up",
    b"content-length:5\n\nis up",
    b"Transfer-Encoding: chunked\r\n\r\n2\r\nup\r\n0\r\n\r\n",
    b"\r\nis up",
)


def generate(dice):
    reply = bytearray(b"%s\r\nDate: %d\r\n%s" % (dice.choice(STARTS), dice.randrange(999), dice.choice(ENDS)))
    if dice.random() < 0.5:
        place = dice.randrange(len(reply))
        reply[place : place + 1] = dice.choice([b"", b"\n", b"\n\n", b"5", b"x", b"\nContent-Length: 1\n"])
    cut = dice.randrange(1, len(reply)) if dice.random() < 0.1 else len(reply)
    return [bytes(reply[:cut]), bytes(reply[cut:])]


def outcome(check, memory, pieces):
    """Return the verdict, and the operations: one more read could end in a timeout."""
    probe, pieces, operations, result = http_get(check, memory), iter(pieces), [], None
    try:
        while True:
            operation = probe.send(result)
            if isinstance(operation, Calculate):
                result = operation.function()
            else:
                operations.append(operation)
                result = next(pieces, b"") if isinstance(operation, Receive) else None
    except StopIteration as stop:
        return stop.value, operations


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
def test_a_recognized_reply_has_the_verdict_of_the_generator(seed):
    dice, recognized = random.Random(seed), 0
    urls = [Url(path=f"/{number}", **each) for number, each in enumerate(CRITERIA)]
    checks = [HttpGet(target=TARGET, urls=each) for each in (*zip(urls), tuple(dice.sample(urls, 3)))]
    runs = [(check, sequence(check), sequence(check)) for check in checks]
    for _ in range(4000):
        (check, memory, twin), pieces = dice.choice(runs), generate(dice)
        expected, operations = outcome(check, twin, pieces)
        is_closed = not pieces[1] and dice.random() < 0.5
        verdict = memory.recognize(pieces[0], lambda answer=is_closed: answer)
        if verdict is None:
            assert outcome(check, memory, pieces) == (expected, operations), pieces
        else:
            recognized += 1
            assert verdict == expected, pieces
            assert len(operations) <= 2 + is_closed, pieces
    assert recognized > 200
