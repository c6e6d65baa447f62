"""A timeout is exempt only if this node's kernel may have dropped the SYN of that very check."""

import errno
from ipaddress import ip_address

import pytest

from keepalive_py.checkers.operations import ANYWHERE, Connect, Source
from keepalive_py.errors import KernelError
from keepalive_py.kernel import conntrack
from keepalive_py.net import Endpoint
from keepalive_py.probing import own_drops

SERVER = Endpoint(ip_address("10.2.0.11"), 80)
LOCAL = ("10.2.0.1", 40_000)
FROM_LOCAL_ADDRESS = Source(ip_address("10.200.0.1"))


class Kernel:
    """Stands in for conntrack and the clock. tests/kernel has the same cases with the real ones."""

    def __init__(self):
        self.now = 1000.0
        self.numbers = {"count": 10, "max": 100, "tcp_timeout_syn_sent": 120}
        self.failures = {"drop": 0, "insert_failed": 0}
        self.entry = None
        self.drops = own_drops.OwnDrops()

    def is_exempt(self, timeout=5.0, source=ANYWHERE):
        self.now += timeout
        return self.drops.may_explain_timeout(Connect(SERVER, timeout, source), LOCAL)


@pytest.fixture
def kernel(monkeypatch):
    made = Kernel()
    monkeypatch.setattr(conntrack, "read_number", made.numbers.get)
    monkeypatch.setattr(conntrack, "read_failures", lambda: made.failures)
    monkeypatch.setattr(conntrack, "find_tcp_entry", lambda *_: made.entry)
    monkeypatch.setattr(own_drops.time, "monotonic", lambda: made.now)
    return made


def test_a_full_table_exempts_nothing_while_the_kernel_drops_nothing(kernel):
    kernel.numbers["count"] = 100
    assert not kernel.is_exempt()


def test_a_drop_exempts_only_the_checks_that_waited_meanwhile(kernel):
    kernel.failures["drop"] = 1
    assert kernel.is_exempt()
    kernel.now += 1
    assert not kernel.is_exempt()


def test_a_drop_from_long_ago_exempts_nothing(kernel):
    """A full table can lose the entry of a check's SYN without dropping any packet."""
    kernel.failures["drop"] = 1
    for _ in range(3):  # checks that pass
        kernel.drops.before_connect()
        kernel.now += 1
    kernel.drops.before_connect()
    assert not kernel.is_exempt()


def test_a_drop_exempts_a_check_also_if_the_table_has_been_flushed_since(kernel):
    kernel.drops.before_connect()
    kernel.failures["drop"] = 1
    kernel.numbers["count"] = 0
    assert kernel.is_exempt()
    kernel.now += 1
    assert not kernel.is_exempt()


def test_a_drop_exempts_a_check_although_another_one_has_read_it_first(kernel):
    kernel.drops.before_connect()
    kernel.failures["drop"] = 1
    kernel.now += 2
    kernel.drops.before_connect()
    kernel.now += 3
    assert kernel.drops.may_explain_timeout(Connect(SERVER, 5.0, ANYWHERE), LOCAL)


@pytest.mark.parametrize(
    ("entry", "timeout", "is_exempt"),
    [
        (("SYN_SENT", 114), 5.0, False),
        (("SYN_SENT", 118), 5.0, False),
        (("SYN_SENT", 119), 5.0, True),
        (("SYN_SENT", 119), 0.5, False),
        (("SYN_RECV", 59), 5.0, True),
        (None, 0.5, True),
    ],
)
def test_a_syn_that_has_left_in_time_is_not_exempted_by_other_drops(kernel, entry, timeout, is_exempt):
    kernel.failures["drop"] = 1
    kernel.entry = entry
    assert kernel.is_exempt(timeout) is is_exempt


@pytest.mark.parametrize(("source", "is_exempt"), [(ANYWHERE, False), (FROM_LOCAL_ADDRESS, True)])
def test_a_lack_of_ports_concerns_only_checks_that_can_share_them(kernel, source, is_exempt):
    kernel.failures.update(drop=7, insert_failed=7)
    assert kernel.is_exempt(source=source) is is_exempt


@pytest.mark.parametrize(("count", "limit", "is_full"), [(99, 100, False), (100, 100, True), (100, 0, False)])
@pytest.mark.parametrize("has_privilege", [True, False])
def test_without_the_counters_a_full_table_is_enough(
    kernel, monkeypatch, count, limit, is_full, has_privilege
):
    def refuse():
        raise KernelError("reading", errno.EPERM)

    monkeypatch.setattr(conntrack, "read_failures", dict if has_privilege else refuse)
    kernel.numbers.update(count=count, max=limit)
    assert kernel.is_exempt() is is_full
