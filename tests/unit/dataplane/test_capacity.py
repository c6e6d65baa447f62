"""The trend of a resource, its problem, and the sessions that make room."""

import random
from ipaddress import ip_address

import pytest

from keepalive_py.dataplane.capacity import eviction
from keepalive_py.dataplane.capacity.problems import Shortage
from keepalive_py.dataplane.capacity.usage import CONNTRACK, PORTS, Trend, Usage, with_resting_ports
from keepalive_py.dataplane.fullnat import local_ports
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.port_usage import AddressUsage, closed_time

TIMEOUTS = {(6, "ESTABLISHED"): [300, 432_000], (6, "SYN_RECV"): [60], (17, "ANSWERED"): [30, 120, 300]}


def follow(resource, readings):
    """Return the severity after each reading, which are a second apart, and the last problem."""
    trend, shortage, found = Trend(), Shortage(resource), []
    for second, usage in enumerate(readings):
        trend.add(second, usage)
        shortage.update(second, trend)
        found.append(shortage.problem(second, trend, "enlarge it"))
    return "".join(each.severity.value[0] if each else "-" for each in found), found[-1]


def ports(share, **failures):
    address = AddressUsage(ip_address("10.200.0.1"), 1, share, "TCP 10.2.0.11:80", share, 100)
    return Usage(share, 100_000, {"drop": 0, "insert_failed": 0} | failures, (address,))


def session(number, state, left, server=1):
    ends = bytes([10, 1, 0, 2]), number, bytes([192, 0, 2, 1]), 80, bytes([10, 200, 0, 1]), number
    return Session(17 if state == "ANSWERED" else 6, *ends, bytes([10, 2, 0, server]), 80, state, left)


def test_the_trend_warns_long_before_the_table_is_full_and_a_level_use_does_not():
    severities, problem = follow(CONNTRACK, [Usage(n, 100, {"drop": 0}) for n in range(44, 54, 2)])
    assert severities == "---ww"
    assert "no room in a minute" in problem.evidence
    assert follow(CONNTRACK, [Usage(85, 100, {"drop": 0})] * 9)[0] == "-" * 9


def test_a_table_that_has_grown_is_no_problem():
    assert follow(CONNTRACK, [Usage(40, 100), Usage(49, 100), Usage(58, 200), Usage(67, 200)])[0] == "----"


def test_dropped_clients_are_critical_for_the_resource_that_is_short():
    readings = [ports(95), ports(99, drop=7, insert_failed=7), *[ports(75, drop=7, insert_failed=7)] * 6]
    assert follow(PORTS, readings)[0] == "wccccc--"
    assert follow(CONNTRACK, readings)[0] == "-" * 8
    full = [Usage(100, 100, {"drop": n, "insert_failed": 0}) for n in (5, 9)]
    assert follow(CONNTRACK, full)[1].remedy == "enlarge it"
    assert follow(CONNTRACK, full)[0] == "wc"


@pytest.mark.parametrize(
    ("rate", "time_wait", "needed", "severity"),
    [(500, 5, 31_000, "-"), (900, 5, 55_000, "w"), (2000, 5, 64_512, "w"), (300, 120, 37_000, "-")],
)
def test_resting_ports_count_and_warn_but_are_never_critical(rate, time_wait, needed, severity):
    one_in_ten = [session(0, "TIME_WAIT", left) for left in range(time_wait)] * (rate // 10)
    resting = with_resting_ports([*one_in_ten, *[session(0, "ESTABLISHED", 9)] * 100], 10)
    readings = [Usage(1, 100_000, {"insert_failed": n}, ports(8).addresses, resting) for n in (0, 9)]
    assert follow(PORTS, readings)[0] == severity * 2
    assert readings[0].resources()[0]["used"] == needed


def test_drops_beside_room_have_another_cause():
    assert follow(PORTS, [ports(20, insert_failed=n) for n in range(4)])[0] == "----"


def test_a_full_table_is_critical_without_the_kernels_counters():
    assert follow(CONNTRACK, [Usage(100, 100)])[0] == "c"


def test_floods_displace_themselves_before_an_idle_login():
    login, flood, question = (
        session(1, "ESTABLISHED", 428_000),
        session(2, "SYN_RECV", 50),
        session(3, "ANSWERED", 280),
    )
    vanished = session(4, "ESTABLISHED", 100_000)
    chosen = eviction.choose([login, flood, question, vanished], TIMEOUTS, 3, 100)
    assert [each.client_port for each in chosen[CONNTRACK]] == [4, 2, 3]


@pytest.mark.parametrize("seed", range(20))
def test_only_the_idlest_go_and_only_as_many_as_needed(seed):
    chance = random.Random(seed)
    sessions = []
    for number in range(300):
        (_, state), fulls = chance.choice(list(TIMEOUTS.items()))
        idle = chance.choice((0, 1, 5, 6, 20, 25))
        sessions.append(
            (idle, session(number, state, chance.choice(fulls) - idle, chance.choice((1, 1, 1, 2))))
        )
    excess = chance.randrange(-50, 200)
    chosen = eviction.choose([each for _, each in sessions], TIMEOUTS, excess, 200)
    gone = {flow.client_port for flows in chosen.values() for flow in flows}
    idle = {each.client_port for seconds, each in sessions if seconds > 5}
    crowded = [each for _, each in sessions if each.protocol == 6 and each.server[3] == 1]
    assert gone <= idle
    assert len(chosen[PORTS]) == max(0, len(crowded) - 140)
    assert len(gone) == min(len(idle), max(excess, len(chosen[PORTS])))


def test_an_entry_whose_time_is_hidden_or_unknown_stays():
    hidden, foreign = session(1, "ESTABLISHED", 0), session(2, "ANSWERED", 900)
    assert eviction.choose([hidden, foreign], TIMEOUTS, 2, 1) == {PORTS: [], CONNTRACK: []}


@pytest.mark.parametrize(("of_host", "ours"), [(120, 5), (30, 5), (1, 1), (900, 900)])
def test_only_a_raised_time_wait_of_the_host_holds(of_host, ours):
    assert closed_time(of_host) == ours


def test_the_counters_run_through_all_ports_before_one_returns():
    offsets = [int.from_bytes(value) for value, _ in local_ports.offsets(700).values()]
    count = local_ports.BLOCK_COUNT * local_ports.OFFSET_COUNT
    found = {
        (1 + n % local_ports.BLOCK_COUNT) * local_ports.BLOCK_SIZE ^ offsets[n % local_ports.OFFSET_COUNT]
        for n in range(count)
    }
    assert (len(found), min(found), max(found) < 65536) == (count, 1024, True)
