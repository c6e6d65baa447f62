"""A trial waits for the name servers that an edit has changed."""

from __future__ import annotations

import asyncio

import pytest
from strategies import loaded
from until import until

from keepalive_py.daemon.trial.evaluation import ANSWER_TIME, evaluate_change
from keepalive_py.daemon.trial.sources import ChangedSources
from keepalive_py.daemon.trial.views import NodeView
from keepalive_py.pools.dns.answers import Answer, Cause, LookupFailed
from keepalive_py.problem import Problem

GOOD, OTHER, SILENT, DENYING = "10.9.0.1", "10.9.0.2", "10.9.0.3", "10.9.0.4"
FAILURE = Problem("dns_failed", "gives no usable answer", "nameserver")


def pool(*servers, name="shop.example"):
    lines = "".join(f"nameserver {server}\n" for server in servers)
    lines += "allowed_network 10.4.0.0/24\nTCP_CHECK {\n}\n"
    text = f"virtual_server 10.0.0.1 80 {{\nprotocol TCP\ndns_pool {name} 80 {{\n{lines}}}\n}}\n"
    return loaded(text).config


async def look_up(question):
    """The name servers of the host are silent too."""
    servers = {str(server.address) for server in question.nameservers}
    if servers & {GOOD, OTHER} and question.name == "shop.example":
        return Answer(frozenset(), 1.0)
    raise LookupFailed(Cause.NXDOMAIN if servers - {SILENT} else Cause.TIMEOUT, "as played")


@pytest.mark.parametrize(
    ("before", "after", "failing"),
    [
        (pool(GOOD), pool(OTHER), []),
        (pool(GOOD), pool(SILENT), [f"nameserver {SILENT}:53"]),
        (pool(GOOD), pool(GOOD, SILENT), [f"nameserver {SILENT}:53"]),
        (pool(GOOD, SILENT), pool(SILENT), [f"nameserver {SILENT}:53"]),
        (pool(GOOD, SILENT), pool(SILENT, GOOD), []),
        (pool(GOOD), pool(DENYING), [f"nameserver {DENYING}:53"]),
        (pool(GOOD), pool(), ["the name servers of the host"]),
        (pool(GOOD), pool(OTHER, name="not-yet.example"), []),
        (pool(SILENT), pool(SILENT), []),
        (pool(SILENT), pool(SILENT, name="other.example"), []),
    ],
)
async def test_each_changed_name_server_has_to_answer(before, after, failing):
    sources = ChangedSources(look_up, None)
    sources.choose(before, after)
    asking = asyncio.create_task(sources.keep_asking())
    await until(lambda: all(sources.unanswered.values()))
    asking.cancel()
    assert list(sources.unanswered) == failing


@pytest.mark.parametrize(
    ("view", "needs_time", "kinds"),
    [
        (NodeView(unanswered={"a": None}, age=ANSWER_TIME), True, []),
        (NodeView(unanswered={"a": FAILURE}, age=1.0), True, []),
        (NodeView(unanswered={"a": FAILURE}, age=ANSWER_TIME), False, ["dns_failed"]),
        (NodeView(unanswered={"a": FAILURE}, age=ANSWER_TIME, expected_problems=[["dns_failed"]]), False, []),
        (NodeView(unanswered={"a": None}, is_overdue=True), True, ["verdict_open"]),
    ],
)
def test_a_trial_does_not_pass_without_the_answer(view, needs_time, kinds):
    evaluation = evaluate_change(NodeView(), view)
    assert (evaluation.needs_time, [failure.kind for failure in evaluation.failures]) == (needs_time, kinds)
