"""A copied block that has kept its address must not join the pool of another team."""

import random

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import start_blocker, validate_reload
from keepalive_py.plan.desired import slots
from keepalive_py.sources.capture import ConfigSnapshot


def block(name, head="192.0.2.10 80", protocol="TCP"):
    named = f"name {name}\n" if name else ""
    server = "real_server 10.0.0.1 80 {\nweight 1\n}\n"
    return f"virtual_server {head} {{\n{named}lb_algo rr\nlb_kind NAT\nprotocol {protocol}\n{server}}}\n"


def group(name, *lines):
    return "\n".join((f"virtual_server_group {name} {{", *lines, "}\n"))


def loaded(*blocks):
    return load(
        Options(),
        ConfigSnapshot("/k.conf", None, {"/k.conf": "".join(blocks).encode()}, {}, {"/k.conf": ("/k.conf",)}),
    )


def refusal(before, after):
    return validate_reload(Options(), loaded(*map(block, before)), loaded(*map(block, after))).refusal


def test_a_reload_refuses_a_second_name_and_gives_both():
    why = refusal(["shop"], ["shop", "wiki"])
    assert "Line 10" in why
    assert "192.0.2.10:80" in why
    assert "`shop` and `wiki`" in why
    assert refusal("ab", "abc")


@pytest.mark.parametrize(
    ("before", "after"),
    [("a", "aa"), ("a", ["a", ""]), ("ab", "ba"), ("abc", "bc"), ("ab", "ac"), ("ab", "abb")],
)
def test_one_name_or_an_old_mistake_is_reloaded(before, after):
    assert refusal(before, after) == ""


def test_a_group_with_the_old_mistake_may_grow():
    blocks = block("a", "group g"), block("b", "group g")
    before = loaded(group("g", "192.0.2.9 80"), *blocks)
    after = loaded(group("g", "192.0.2.1 80", "192.0.2.9 80"), *blocks)
    assert validate_reload(Options(), before, after).refusal == ""


def test_such_a_file_starts_but_is_not_valid():
    both = loaded(block("shop"), block("wiki"))
    assert (start_blocker(Options(strict=True), both), both.exit_status_of_test) == ("", 0)
    assert "different names" in validate_reload(Options(), None, both).refusal


def test_the_warning_agrees_with_the_services_of_the_table():
    choose = random.Random(1).choice
    heads = ["192.0.2.1 80", "192.0.2.3 80", "192.0.2.3 81", "fwmark 1", "fwmark 2"]
    lines = [*heads, "192.0.2.1-2 80", "192.0.2.2-4 80", "192.0.2.4-9 80"]
    outcomes = set()
    for _ in range(150):
        groups = [group(name, choose(lines), choose(lines)) for name in "gh"]
        blocks = [
            block(choose(["a", "b", "c", ""]), choose([*heads, "group g", "group h"]), choose(["TCP", "UDP"]))
            for _ in range(4)
        ]
        ready, names = loaded(*groups, *blocks), {}
        for vs in ready.config.virtual_servers:
            for slot in slots(vs, ready.config):
                names.setdefault(slot.service.key, set()).add(vs.name)
        is_shared = any(len(each - {None}) > 1 for each in names.values())
        assert any(each.code == "two-names" for each in ready.losses) == is_shared, groups + blocks
        outcomes.add(is_shared)
    assert outcomes == {True, False}
