"""The time limit of a search is not used up by other work of the node."""

from types import SimpleNamespace

import pytest

from keepalive_py.checkers.web import regex


def pattern_with_timeouts(monkeypatch, own_times):
    """Return a pattern whose searches time out after so much time of their own thread, and then succeed."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(regex, "time", SimpleNamespace(thread_time=lambda: clock.now))
    real = regex.compile_pattern("well", frozenset()).compiled

    def search(*args, **options):
        if own_times:
            clock.now += own_times.pop(0)
            raise TimeoutError
        return real.search(*args, **options)

    return regex.Pattern(SimpleNamespace(search=search), characters=False, first_line=False)


def test_a_search_that_got_little_of_its_time_begins_again(monkeypatch):
    assert pattern_with_timeouts(monkeypatch, [1]).search(b"all is well", 0, None, 10) is True


@pytest.mark.parametrize("own_times", [[9], [1, 9], [1, 1, 1, 1]])
def test_a_search_still_ends(monkeypatch, own_times):
    with pytest.raises(regex.TooSlow):
        pattern_with_timeouts(monkeypatch, own_times).search(b"all is well", 0, None, 10)
