"""HTTP_GET: the generator fed with answers, the sequence of urls, and the real thing once."""

from __future__ import annotations

import hashlib
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.checkers.operations import Calculate, Connect, ProbeFailed, Receive, Warn
from keepalive_py.checkers.web.body import FREE_WINDOWS, INLINE_BODY_LENGTH, WINDOW
from keepalive_py.checkers.web.http import (
    CHECKER,
    MAX_UNUSED_BYTES,
    HttpGet,
    Url,
    UrlSequence,
    http_get,
    sequence,
)
from keepalive_py.checkers.web.regex import TooSlow
from keepalive_py.health.verdict import Failed, Passed, Reason, Unknown, Verdict
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.wire.http import HEADER_LIMIT

TARGET = Endpoint(parse_address("192.0.2.1"), 8080)
OK = b"HTTP/1.0 200 OK\r\n\r\n"


def check(*urls: Url, **more: Any) -> HttpGet:
    return HttpGet(target=TARGET, urls=urls or (Url(path="/"),), **more)


def run(config: HttpGet, *answers: Any, memory: UrlSequence | None = None) -> tuple[list[Any], Verdict]:
    """What the generator wanted, and its verdict; an exception as answer is thrown in. A calculation
    without an answer is performed."""
    probe = http_get(config, memory or sequence(config))
    wishes = [next(probe)]
    feed = iter(answers)
    try:
        while True:
            answer = next(feed, None) if isinstance(wishes[-1], (Receive, Calculate)) else None
            if answer is None and isinstance(wishes[-1], Calculate):
                answer = wishes[-1].function()
            if isinstance(answer, Exception):
                wishes.append(probe.throw(answer))
            else:
                wishes.append(probe.send(answer))
    except StopIteration as end:
        return wishes, end.value
    except ProbeFailed as failure:
        return wishes, Failed(failure.reason, failure.detail)


def verdict(config: HttpGet, *answers: Any) -> Verdict:
    return run(config, *answers)[1]


def test_it_connects_asks_and_reads_to_the_end() -> None:
    wishes, found = run(check(connect_timeout=2.0), OK, b"body", b"")

    assert [type(wish) for wish in wishes] == [Connect, Receive, Receive, Receive]
    assert [wish.timeout for wish in wishes] == [2.0] * 4
    assert wishes[0].target == TARGET
    assert found == Passed("HTTP status code", part="/")


CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
PIECE_SIZE = 60_000


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("head", "line"),
    [
        (OK, b"x"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n", b"x"),
        (CHUNKED, b"a\r\n0123456789\r\n"),
        (CHUNKED + b"0\r\n", b"Trailer: x\r\n"),
    ],
    ids=["until closed", "counted", "chunks", "trailers"],
)
def test_an_endless_body_that_nothing_needs_is_read_up_to_a_limit(head, line):
    wishes, found = run(check(), head, *[line * (PIECE_SIZE // len(line))] * 100)

    assert isinstance(found, Passed)
    assert MAX_UNUSED_BYTES < (len(wishes) - 2) * PIECE_SIZE <= MAX_UNUSED_BYTES + PIECE_SIZE


def test_the_status_of_an_endless_body_counts():
    found = verdict(check(), b"HTTP/1.0 503 Busy\r\n\r\n", *[bytes(PIECE_SIZE)] * 100)

    assert found.reason is Reason.STATUS


def test_the_limit_begins_where_the_search_ends():
    first_window = [OK + b"ready" + bytes(WINDOW), None]
    wishes, found = run(check(Url(path="/", regex="ready")), *first_window, *[bytes(PIECE_SIZE)] * 100)

    assert isinstance(found, Passed)
    assert (len(wishes) - 3) * PIECE_SIZE <= MAX_UNUSED_BYTES + PIECE_SIZE


def test_a_digest_covers_more_than_the_limit():
    pieces = [bytes(PIECE_SIZE)] * 100
    url = Url(path="/", digest=hashlib.md5(b"".join(pieces)).digest())

    assert isinstance(verdict(check(url), OK, *pieces, b""), Passed)


def test_endless_interim_responses_count_as_headers():
    interim = b"HTTP/1.1 103 Early Hints\r\n\r\n" * 1000
    wishes, found = run(check(), *[interim] * 100, OK, b"")

    assert found == Failed(Reason.STATUS, "the headers of the response have more than 256 kB")
    assert (len(wishes) - 2) * len(interim) <= HEADER_LIMIT


def test_the_searches_of_a_very_long_body_give_way_to_others():
    windows = [bytes(WINDOW), None] * (FREE_WINDOWS + 2)
    wishes, _ = run(check(Url(path="/", regex="ready")), OK, *windows, b"")

    penalties = [wish.penalty for wish in wishes if isinstance(wish, Calculate)]
    assert penalties[: FREE_WINDOWS + 2] == [0] * FREE_WINDOWS + [1, 1]


def test_a_length_makes_it_stop_reading() -> None:
    wishes, found = run(check(), b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbody")

    assert len(wishes) == 2
    assert isinstance(found, Passed)


@pytest.mark.parametrize(
    ("url", "config", "host"),
    [
        (None, None, "192.0.2.1:8080"),
        (None, "config.example", "config.example"),
        ("url.example", "config.example", "url.example"),
    ],
)
def test_the_host_is_the_nearest_virtualhost(url: str | None, config: str | None, host: str) -> None:
    wishes, _ = run(check(Url(path="/x", virtualhost=url), virtualhost=config), b"")

    assert wishes[0].data.endswith(b"\r\nHost: " + host.encode() + b"\r\n\r\n")


def test_the_host_of_an_ipv6_target_has_brackets_and_port() -> None:
    target = Endpoint(parse_address("2001:db8::1"), 80)
    wishes, _ = run(HttpGet(target=target, urls=(Url(path="/"),)), b"")

    assert b"\r\nHost: [2001:db8::1]:80\r\n" in wishes[0].data


# Criteria.


@pytest.mark.parametrize(
    ("status", "answer", "passes"),
    [
        (((200, 299),), b"200", True),
        (((200, 299),), b"299", True),
        (((200, 299),), b"301", False),
        (((200, 200), (301, 302)), b"302", True),
        (((404, 404),), b"404", True),
        (((404, 404),), b"200", False),
    ],
)
def test_the_status_must_be_a_wanted_one(status: Any, answer: bytes, passes: bool) -> None:
    found = verdict(check(Url(path="/", status=status)), b"HTTP/1.0 " + answer + b" X\r\n\r\n", b"")

    assert isinstance(found, Passed) is passes
    if not passes:
        assert found.reason is Reason.STATUS  # type: ignore[union-attr]


def test_a_wrong_status_says_what_was_wanted() -> None:
    config = check(Url(path="/", status=((200, 299), (404, 404))))

    assert verdict(config, b"HTTP/1.0 503 X\r\n\r\n", b"") == Failed(
        Reason.STATUS, "status 503, expected 200-299 404"
    )


def test_no_data_is_a_failure_of_its_own() -> None:
    assert verdict(check(), b"") == Failed(Reason.NO_DATA, "the connection was closed without a response")


def test_an_answer_that_is_no_http_has_no_status() -> None:
    assert verdict(check(), b"220 mail.example ESMTP\r\n", b"") == Failed(
        Reason.STATUS, "no HTTP status in the response"
    )


def test_the_digest_is_of_the_body_alone() -> None:
    config = check(Url(path="/", digest=hashlib.md5(b"body").digest()))

    assert verdict(config, OK, b"bo", b"dy", b"") == Passed("MD5 digest", part="/")
    assert verdict(config, OK + b"body", b"") == Passed("MD5 digest", part="/")
    assert verdict(config, OK, b"other", b"").reason is Reason.DIGEST  # type: ignore[union-attr]


def test_the_length_bounds_the_digest() -> None:
    config = check(Url(path="/", digest=hashlib.md5(b"body").digest()))

    found = verdict(config, b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nbody\r\nmore")
    assert isinstance(found, Passed)


def test_the_status_counts_before_the_digest() -> None:
    config = check(Url(path="/", digest=bytes(16)))

    assert verdict(config, b"HTTP/1.0 500 X\r\n\r\nbody", b"").reason is Reason.STATUS  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("pattern", "passes"), [("hel+o", True), ("^hello", True), ("world$", True), ("^HTTP", False)]
)
@pytest.mark.parametrize("pieces", [(OK + b"hello world",), (OK, b"hello", b" world")])
def test_the_regex_sees_the_whole_body_and_only_that(
    pattern: str, passes: bool, pieces: tuple[bytes, ...]
) -> None:
    found = verdict(check(Url(path="/", regex=pattern)), *pieces, b"")

    assert isinstance(found, Passed) is passes
    if passes:
        assert found == Passed("Regex match", part="/")


def test_the_regex_may_have_to_be_absent() -> None:
    config = check(Url(path="/", regex="error", regex_no_match=True))

    assert isinstance(verdict(config, OK + b"fine", b""), Passed)
    assert verdict(config, OK + b"an error", b"") == Failed(Reason.REGEX, "the pattern was found")


def test_offsets_bound_where_a_match_may_begin() -> None:
    def matches(least: int, most: int | None) -> bool:
        url = Url(path="/", regex="b", regex_min_offset=least, regex_max_offset=most)
        return isinstance(verdict(check(url), OK + b"abcb", b""), Passed)

    assert matches(0, None)
    assert matches(1, 1)
    assert matches(2, 3)
    assert not matches(0, 0)
    assert not matches(2, 2)
    assert not matches(4, None)


@pytest.mark.parametrize("no_match", [False, True])
def test_a_pattern_that_cannot_be_used_always_fails(no_match: bool) -> None:
    config = check(Url(path="/", regex="(", regex_no_match=no_match))

    found = verdict(config, OK + b"(", b"")
    assert isinstance(found, Failed)
    assert found.reason is Reason.REGEX


def answered(config, *pieces):
    """Return the verdict about a response in these pieces. Calculations are performed."""
    probe, feed = http_get(config, sequence(config)), iter((*pieces, b""))
    wish = next(probe)
    try:
        while True:
            is_read, is_search = isinstance(wish, Receive), isinstance(wish, Calculate)
            wish = probe.send(next(feed) if is_read else wish.function() if is_search else None)
    except StopIteration as end:
        return end.value


@pytest.mark.parametrize("before", [WINDOW - 3, WINDOW - 2, WINDOW, 3 * WINDOW])
def test_the_regex_searches_the_whole_body(before):
    body = b"x" * before + b"END"
    pieces = [body[start : start + 65536] for start in range(0, len(body), 65536)]

    assert isinstance(answered(check(Url(path="/", regex="END")), OK, *pieces), Passed)
    assert isinstance(answered(check(Url(path="/", regex="END", regex_no_match=True)), OK, *pieces), Failed)


def test_a_match_that_cannot_be_kept_is_a_failure_that_says_so():
    config = check(Url(path="/", regex="^a++b", regex_no_match=True))

    with mock.patch("keepalive_py.checkers.web.body.MAX_MATCH_LENGTH", WINDOW):
        found = answered(config, OK, b"a" * (WINDOW + 1))

    assert found == Failed(Reason.REGEX, "a match would be longer than 1 MB")


@pytest.mark.sampled
@given(
    st.sampled_from(
        ["ab", "^a", "b$", r"\bab\b", "a.*b", "(?<=a)b", "a(?!b)", "a+\n+b", "é+b", "(?<!a)b", "a{3}"]
    ),
    st.sets(st.sampled_from(["multiline", "dotall", "firstline", "utf"])),
    st.lists(st.text("ab é\n", min_size=1, max_size=5), max_size=8),
    st.integers(0, 9),
    st.none() | st.integers(9, 20),
)
def test_windows_give_the_verdict_of_one_search(pattern, options, texts, first, last):
    url = Url(
        path="/",
        regex=pattern,
        regex_options=frozenset(options),
        regex_min_offset=first,
        regex_max_offset=last,
    )
    body = "".join(texts).encode()
    whole = answered(check(url), OK + body)
    with mock.patch.multiple("keepalive_py.checkers.web.body", WINDOW=2, CONTEXT=4):
        assert answered(check(url), OK, *(body[at : at + 3] for at in range(0, len(body), 3))) == whole


def test_interim_responses_and_large_headers_are_no_failure():
    hints = b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n"
    final = b"HTTP/1.1 200 OK\r\nSet-Cookie: " + b"a" * 60_000 + b"\r\n\r\n"

    assert isinstance(answered(check(), hints, hints + final), Passed)
    assert "more than 256 kB" in answered(check(), final[:-2] * 5).detail


def test_a_body_that_is_cut_off_passes_with_a_warning():
    wishes, found = run(check(), b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nbody", b"")

    assert wishes[-1] == Warn(TARGET, "/ lacks 6 of its 10 bytes")
    assert isinstance(found, Passed)


def test_a_search_that_times_out_again_is_a_failure() -> None:
    """The first time may be due to this machine. Any search that ends begins the count anew."""
    config = check(Url(path="/", regex="(?:a|a)*$"))
    memory = sequence(config)

    def search(result: object, body: bytes = b"a" * 40 + b"b") -> tuple[int, Verdict]:
        wishes, found = run(config, OK, body, b"", result, memory=memory)
        calculation = wishes[-1]
        assert isinstance(calculation, Calculate)
        return calculation.penalty, found

    slow = TooSlow(0.25)
    for _ in range(2):
        penalty, first = search(slow)
        assert (penalty, type(first)) == (0, Unknown)
        for timeouts in (1, 2):
            penalty, again = search(slow)
            assert isinstance(again, Failed)
            assert (penalty, again.reason) == (timeouts, Reason.REGEX_TIMEOUT)
        penalty, well = search(True)
        assert isinstance(well, Passed)
        assert penalty == 3


def test_a_small_page_is_searched_at_once_and_a_large_one_in_the_thread() -> None:
    config = check(Url(path="/", regex="well"))

    assert isinstance(verdict(config, OK, b"all is well", b""), Passed)
    wishes, _ = run(config, OK, b"x" * INLINE_BODY_LENGTH, b"all is well", b"", True)
    assert isinstance(wishes[-1], Calculate)
    assert wishes[-1].function() is True


def test_a_wish_that_fails_is_the_verdict() -> None:
    assert verdict(check(), OK, ProbeFailed(Reason.RESET, "gone")) == Failed(Reason.RESET, "gone")


# The sequence of urls.

PASS, FAIL = (OK, b""), (b"HTTP/1.0 500 X\r\n\r\n", b"")
THREE = (Url(path="/a"), Url(path="/b"), Url(path="/c"))


def asked(config: HttpGet, memory: UrlSequence, answers: tuple[bytes, ...]) -> tuple[str, Verdict]:
    wishes, found = run(config, *answers, memory=memory)
    return wishes[0].data.split()[1].decode(), found


def walk(outcomes: str) -> list[tuple[str, str]]:
    """One run for each letter (p passes, f fails): the path asked for and the kind of verdict."""
    config = check(*THREE)
    memory = sequence(config)
    steps = []
    for letter in outcomes:
        path, found = asked(config, memory, PASS if letter == "p" else FAIL)
        kind = "failed" if isinstance(found, Failed) else "part" if found.partial else "whole"  # type: ignore[union-attr]
        steps.append((path, kind))
    return steps


def test_one_url_a_run_and_the_last_makes_it_whole() -> None:
    assert walk("pppp") == [("/a", "part"), ("/b", "part"), ("/c", "whole"), ("/a", "part")]


def test_a_url_that_fails_is_repeated_and_then_all_begin_anew() -> None:
    assert walk("pffppp") == [
        ("/a", "part"),
        ("/b", "failed"),
        ("/b", "failed"),
        ("/b", "part"),
        ("/a", "part"),
        ("/b", "part"),
    ]


def test_the_last_url_alone_does_not_make_it_whole_after_a_failure() -> None:
    assert walk("ppfpppp")[3:] == [("/c", "part"), ("/a", "part"), ("/b", "part"), ("/c", "whole")]


def test_a_single_url_must_pass_twice_after_a_failure() -> None:
    memory = sequence(check())
    assert run(check(), *FAIL, memory=memory)[1].reason is Reason.STATUS  # type: ignore[union-attr]
    assert run(check(), *PASS, memory=memory)[1] == Passed("HTTP status code", partial=True, part="/")
    assert run(check(), *PASS, memory=memory)[1] == Passed("HTTP status code", part="/")


def test_a_failed_connection_repeats_the_url_too() -> None:
    config = check(*THREE)
    memory = sequence(config)
    asked(config, memory, PASS)
    probe = http_get(config, memory)
    next(probe)
    with pytest.raises(ProbeFailed):
        probe.throw(ProbeFailed(Reason.REFUSED))

    assert asked(config, memory, PASS)[0] == "/b"
    assert asked(config, memory, PASS)[0] == "/a"


# What the engine and the health room ask.


def test_fast_recovery_does_not_wait_for_the_next_url() -> None:
    assert check(delay_loop=9.0).partial_delay() == 9.0
    assert check(delay_loop=9.0, fast_recovery=True).partial_delay() == 0.0


def test_a_run_has_a_bound() -> None:
    assert CHECKER.at_most is not None
    assert CHECKER.at_most(check(delay_loop=60.0, connect_timeout=5.0)) == 60.0
    assert CHECKER.at_most(check(delay_loop=1.0, connect_timeout=5.0)) == 15.0


def test_only_checks_with_one_url_are_shared() -> None:
    assert CHECKER.sharing_key is not None
    assert CHECKER.sharing_key(check()) == CHECKER.sharing_key(check(retry=7))
    assert CHECKER.sharing_key(check()) != CHECKER.sharing_key(check(Url(path="/other")))
    assert CHECKER.sharing_key(check()) != CHECKER.sharing_key(check(http_protocol="1.1"))
    assert CHECKER.sharing_key(check(*THREE)) is None


@pytest.mark.parametrize(
    "same", [{"http_protocol": "1.1"}, {"fast_recovery": True}, {"enable_sni": True}, {"retry": 5}]
)
def test_what_a_reload_does_not_compare(same: dict[str, Any]) -> None:
    assert check(**same).identity() == check().identity()


@pytest.mark.parametrize(
    "change", [{"virtualhost": "a"}, {"sni_name": "a"}, {"connect_timeout": 1.0}, {"bind_port": 5}]
)
def test_what_a_reload_compares(change: dict[str, Any]) -> None:
    assert check(**change).identity() != check().identity()
