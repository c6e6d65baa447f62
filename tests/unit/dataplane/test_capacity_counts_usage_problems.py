"""How the use of conntrack and of local ports is counted, extrapolated and reported."""

from ipaddress import ip_address

import pytest

from keepalive_py.dataplane.capacity import problems
from keepalive_py.dataplane.capacity.counts import Counts, count_entries
from keepalive_py.dataplane.capacity.entries import Entry, Kind, PortRange
from keepalive_py.dataplane.capacity.eviction import Shortening
from keepalive_py.dataplane.capacity.problems import Shortage
from keepalive_py.dataplane.capacity.scan_schedule import ScanSchedule, has_crowded_ports
from keepalive_py.dataplane.capacity.usage import CONNTRACK, PORTS, Trend, Usage
from keepalive_py.sessions.port_usage import AddressUsage

WEB, DNS = ("web",), ("dns",)
COUNTERS = {"drop": 0}
FORECAST = "its heaviest users get shorter timeouts, which delays some of their clients"


def ports(local=1, server=1, size=64_512):
    return PortRange(6, bytes([10, 200, 0, local]), bytes([10, 0, 0, server]), 80, size)


def address(used, local=1, size=100):
    return AddressUsage(ip_address(f"10.200.0.{local}"), 1, used, "TCP 10.0.0.1:80", used, size)


def trend_of(*readings, interval=1):
    trend = Trend()
    for number, usage in enumerate(readings):
        trend.add(1000 + number * interval, usage)
    return trend


def shortage_after(resource, trend, dropped=0):
    shortage = Shortage(resource)
    shortage.update(2000, trend, dropped)
    return shortage


# ---------------------------------------------------------------- the counts


def test_each_entry_is_counted_once_by_its_owner_and_kind():
    entries = [Entry(WEB, Kind.TRANSIENT, 7, is_replaceable=True)] * 2 + [Entry(WEB, Kind.ESTABLISHED, 9)] * 3
    entries += [Entry(WEB), Entry(None), Entry(None, is_replaceable=True)]
    table = count_entries(entries, 32).table
    assert (table.used, table.ratio, table.foreign, table.foreign_replaceable, table.replaceable) == (
        8,
        0.25,
        2,
        1,
        3,
    )
    service_usage = table.by_service[WEB]
    assert (service_usage.entries, service_usage.transient, service_usage.established) == (6, {7: 2}, {9: 3})
    assert table.largest_user() == (WEB, 6)
    assert Counts(limit=0, used=5).ratio == 0


@pytest.mark.parametrize(
    ("count", "scale", "total"), [(1, 2.25, 2), (3, 1.25, 4), (4, 2.5, 10), (7, 100.0, 700)]
)
def test_a_sample_is_scaled_and_says_nothing_about_privileged_ports(count, scale, total):
    scan = count_entries([Entry(WEB, ports=ports())] * count, 1000, scale)
    assert (scan.table.used, scan.ports[ports()].used, scan.is_exact) == (total, total, False)
    assert count_entries([Entry(WEB, ports=ports(size=511))], 1000, scale).ports == {}


def test_each_local_address_is_described_by_its_fullest_range():
    entries = [Entry(WEB, ports=ports(1, 1))] * 3 + [Entry(DNS, ports=ports(1, 2))] * 5
    entries += [Entry(WEB, ports=ports(2, 1, size=2))] * 3
    assert count_entries(entries, 1000).addresses() == (
        AddressUsage(
            ip_address("10.200.0.2"), 1, 3, "TCP 10.0.0.1:80 for clients with a port below 1024", 2, 2
        ),
        AddressUsage(ip_address("10.200.0.1"), 2, 8, "TCP 10.0.0.2:80", 5),
    )


# ---------------------------------------------------------------- the readings


@pytest.mark.parametrize(("entries", "order"), [(1, [PORTS, CONNTRACK]), (2, [CONNTRACK, PORTS])])
def test_the_status_has_the_tighter_resource_first(entries, order):
    rows = Usage(entries, 3, addresses=(address(40), address(10, local=2))).resources()
    assert [row["resource"] for row in rows] == order
    assert {row["resource"]: tuple(row.values())[1:] for row in rows} == {
        CONNTRACK: ("", entries, 3, {1: 0.3333, 2: 0.6667}[entries]),
        PORTS: ("10.200.0.1 to TCP 10.0.0.1:80", 40, 100, 0.4),
    }


def test_what_is_not_watched_has_no_use():
    assert (Usage().resources(), Usage(5).ratio(CONNTRACK), Usage().ratio(PORTS)) == ([], 0, 0)
    assert (Usage(limit=10).ratio(CONNTRACK), Trend().latest, Trend().previous) == (0, Usage(), Usage())


@pytest.mark.parametrize(
    ("entries", "interval", "expected"),
    [
        ([30], 1, 0.3),
        ([10, 30], 2, 1.3),
        ([50, 30], 2, 0.3),
        ([10, 30], 20, 0.4),
        ([0, 10, 30], 20, 0.4),
        ([0, 20, 20, 20, 20, 20], 1, 0.6),
        ([0, 20, 20, 20, 20, 20, 20], 1, 0.2),
    ],
)
@pytest.mark.parametrize("resource", [CONNTRACK, PORTS])
def test_the_growth_of_the_last_five_seconds_is_continued(resource, entries, interval, expected):
    readings = [
        Usage(count, 100) if resource == CONNTRACK else Usage(0, 100, {}, (address(count),))
        for count in entries
    ]
    assert trend_of(*readings, interval=interval).ratio_after(resource, 10) == pytest.approx(expected)


def test_a_table_that_has_just_grown_still_fills():
    assert trend_of(Usage(50, 100), Usage(60, 200)).ratio_after(CONNTRACK, 10) == pytest.approx(0.8)


@pytest.mark.parametrize(
    ("counts", "increase"), [([5], 0), ([1, 5, 12], 7), ([5, 2], 0), ([None, 5], 0), ([0, None], 0)]
)
def test_a_counter_is_compared_with_the_reading_before(counts, increase):
    readings = [Usage(failures={} if count is None else {"drop": count}) for count in counts]
    assert trend_of(*readings).increase("drop") == increase


@pytest.mark.parametrize(("entries", "is_due"), [(5000, False), (6289, False), (6290, True), (3710, True)])
def test_a_sample_is_due_every_ten_seconds_or_when_a_fiftieth_of_the_ports_has_changed(entries, is_due):
    schedule = ScanSchedule()
    assert schedule.is_exact_scan_due(0, is_urgent=False)
    schedule.note_sample(100, cost=0, entries=5000)
    assert schedule.is_sample_due(109.5, entries, is_urgent=False) == is_due
    assert schedule.is_sample_due(110, entries, is_urgent=False)


@pytest.mark.parametrize(("used", "is_crowded"), [(79, False), (80, True), (81, True)])
def test_ports_need_an_exact_count_from_four_fifths(used, is_crowded):
    assert has_crowded_ports(count_entries([Entry(WEB, ports=ports(size=100))] * used, 1000)) == is_crowded


# ---------------------------------------------------------------- the problems


@pytest.mark.parametrize(
    ("entries", "failures", "is_dropping"),
    [(98, {}, False), (99, {}, True), (100, {}, True), (100, COUNTERS, False)],
)
def test_without_counters_a_full_table_is_assumed_to_drop(entries, failures, is_dropping):
    assert shortage_after(CONNTRACK, trend_of(Usage(entries, 100, failures))).is_dropping(2000) == is_dropping


@pytest.mark.parametrize(("entries", "dropped"), [(80, 0), (10, 1)])
def test_a_shortage_outlasts_its_last_sign_by_five_seconds(entries, dropped):
    shortage = shortage_after(CONNTRACK, trend_of(Usage(entries, 100, COUNTERS)), dropped)
    assert [shortage.is_short(2000 + seconds) for seconds in (4.5, 5, 6)] == [True, False, False]


def test_drops_from_before_a_remedy_ask_for_no_other():
    shortage = shortage_after(CONNTRACK, trend_of(Usage()), dropped=1)
    assert (shortage.is_still_dropping(2000), shortage.is_still_dropping(2005)) == (True, False)
    for now in (2000, 2001):
        shortage.note_evicted(now, 3)
        assert not shortage.is_still_dropping(2001)
    shortage.update(2002, trend_of(Usage()), dropped=2)
    assert (shortage.is_still_dropping(2002), shortage.dropped, shortage.evicted) == (True, 3, 6)


@pytest.mark.parametrize(
    ("before", "after", "warns"),
    [(0, 511, False), (0, 512, True), (0, 600, True), (536, 544, True), (535, 543, False)],
)
def test_the_trend_warns_from_one_half_if_there_is_no_room_in_a_minute(before, after, warns):
    assert problems.is_filling(trend_of(Usage(before, 1024), Usage(after, 1024)), CONNTRACK) == warns


@pytest.mark.parametrize(
    ("before", "after", "failed_inserts", "drops"),
    [(49, 49, 0, 0), (50, 10, 0, 7), (10, 50, 2, 5), (90, 90, 9, 0)],
)
def test_the_drops_of_the_table_are_those_that_lacking_ports_do_not_explain(
    before, after, failed_inserts, drops
):
    earlier = Usage(before, 100, {"drop": 0, "insert_failed": 0})
    later = Usage(after, 100, {"drop": 7, "insert_failed": failed_inserts})
    assert problems.count_table_drops(trend_of(earlier, later)) == drops


@pytest.mark.parametrize("scan", [None, count_entries([], 100)])
def test_a_level_table_without_known_users_has_only_the_forecast(scan):
    trend = trend_of(Usage(85, 100))
    (problem,) = problems.table_problems(shortage_after(CONNTRACK, trend), 2000, trend, scan, "a remedy")
    assert problem.evidence == f"85 of at most 100 entries; from 90% {FORECAST}"


@pytest.mark.parametrize(
    ("used", "dropped", "severities"),
    [
        ([79], 0, []),
        ([95, 80, 79], 0, ["warning", "warning"]),
        ([95, 79], 0, ["warning"]),
        ([75, 70], 1, ["critical"]),
        ([99, 95, 90, 89], 1, ["critical", "critical", "critical", "warning"]),
        ([99, 89], 1, ["critical", "warning"]),
    ],
)
def test_which_local_addresses_have_a_problem(used, dropped, severities):
    addresses = tuple(address(count, local) for local, count in enumerate(used))
    trend = trend_of(Usage(failures=COUNTERS, addresses=addresses))
    reported = problems.port_problems(shortage_after(PORTS, trend, dropped), 2000, trend, None)
    assert [problem.severity.value for problem in reported] == severities


def test_shorter_timeouts_are_forecast_only_where_there_is_a_scan():
    scan = count_entries([Entry(WEB, ports=ports(size=100))] * 85, 1000)
    trend = trend_of(Usage(addresses=scan.addresses()))
    shortage = shortage_after(PORTS, trend)
    (with_scan,) = problems.port_problems(shortage, 2000, trend, scan)
    (without,) = problems.port_problems(shortage, 2000, trend, None)
    assert with_scan.evidence == f"{without.evidence}; web has 100% of them; from 85% {FORECAST}"


def test_what_a_service_pays_is_told_with_the_remedy_of_its_resource():
    shortenings = {WEB: Shortening(15, 0, for_ports=True), DNS: Shortening(60, 0, for_ports=False)}
    web, dns = problems.shortening_problems(shortenings, "a larger table")
    assert ("local ports" in web.evidence, web.remedy) == (True, problems.MORE_ADDRESSES)
    assert ("conntrack" in dns.evidence, dns.remedy) == (True, "a larger table")
    assert (
        problems.ended_problem(WEB, 7, 7259, "").evidence
        == "7 connections that had been idle for over 120 minutes"
    )
