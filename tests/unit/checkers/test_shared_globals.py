"""Which functions of a file get one worker."""

import pytest

from keepalive_py.python_checks.sharing import find_groups


def groups(directory, top, one, other):
    (directory / "helper.py").write_text("")
    (directory / "c.py").write_text(f"{top}\ndef a(target): {one}\nasync def b(target): {other}\n")
    return find_groups(f"{directory}/c.py", {"a", "b"})


@pytest.mark.parametrize(
    "parts",
    [
        ("import aiohttp", "aiohttp.get()", "aiohttp.get()"),
        ("LIMIT = 2 * 60, 'x'", "return LIMIT", "return LIMIT"),
        ("def ask(n=1): pass", "ask()", "ask()"),
        ("x = []\ny = []", "x.pop()", "y.pop()"),
        ("", "rows = {}; rows[1] = 1", "rows = {}"),
    ],
)
def test_functions_without_common_state_are_apart(tmp_path, parts):
    assert groups(tmp_path, *parts) == [{"a"}, {"b"}]


@pytest.mark.parametrize(
    "parts",
    [
        ("x = {}", "x.clear()", "return x"),
        ("x = None", "global x; x = 1", "return x"),
        ("", "global x; x = 1", "return x"),
        ("x = []\ny = x", "x.pop()", "return y"),
        ("x = []\ny = []\nx.append(y)", "x[0].pop()", "return y"),
        ("def get(): return x\nx = []", "get().pop()", "return x"),
        ("def get(x=[]): return x", "get()", "get()"),
        ("@cache\ndef get(): pass", "get()", "get()"),
        ("class State: pass", "State.touch()", "State()"),
        ("", "a.seen = 1", "return a.seen"),
        ("", "globals()['x'] = 1", "return x"),
        ("from helper import put, get", "put()", "get()"),
        ("from helper import *", "put()", "get()"),
        ("", "import helper; helper.put()", "import helper as h; h.get()"),
        ("try:\n x = []\nfinally: pass", "x.pop()", "return x"),
        ("def (", "pass", "pass"),
    ],
)
def test_functions_that_can_reach_the_same_state_stay_together(tmp_path, parts):
    assert groups(tmp_path, *parts) == [{"a", "b"}]
