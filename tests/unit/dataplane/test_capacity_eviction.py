"""Which service pays for a shortage, with what, and when it stops paying."""

import random
from ipaddress import ip_address

import pytest

from keepalive_py.dataplane.capacity.counts import count_entries
from keepalive_py.dataplane.capacity.entries import Entry, Kind, PortRange
from keepalive_py.dataplane.capacity.eviction import Eviction, Shortening, choose_evictions, relax, tighten
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import ServiceKey

LIMIT = 100
WEB, DATABASE, DNS = (
    (ServiceKey(Family.INET, protocol, Endpoint(ip_address("192.0.2.1"), port)),)
    for protocol, port in ((Protocol.TCP, 80), (Protocol.TCP, 5432), (Protocol.UDP, 53))
)
USUAL = {WEB: 62, DATABASE: 62, DNS: 300}
RANGE, OTHER_RANGE = (PortRange(6, bytes([10, 200, 0, last]), bytes(4), 80, LIMIT) for last in (1, 2))
HOUR = 3600


def transient(service, count, idle, **more):
    return [Entry(service, Kind.TRANSIENT, idle, **more)] * count


def established(service, count, idle, **more):
    return [Entry(service, Kind.ESTABLISHED, idle, **more)] * count


def foreign(count, *, is_replaceable):
    return [Entry(None, is_replaceable=is_replaceable)] * count


def choose(entries, *, drops=False, idle_time=900, limit=LIMIT, scale=1.0):
    scan = count_entries(entries, limit, scale)
    return choose_evictions(scan, table_drops=drops, port_drops=drops, established_idle_time=idle_time)


def shorten(seconds, *services, ports=None):
    return [Eviction(frozenset(services), Kind.TRANSIENT, seconds, ports)]


def test_nothing_happens_while_there_is_room():
    assert choose(transient(DNS, 89, 200), drops=True) == []
    assert choose(transient(DNS, 90, 200)) == shorten(60, DNS)


@pytest.mark.parametrize(("idle", "seconds"), [(61, 60), (60, 30), (31, 30), (30, 15), (16, 15), (6, 5)])
def test_the_longest_timeout_is_chosen_that_frees_a_tenth(idle, seconds):
    assert choose(transient(WEB, 10, idle) + transient(WEB, 85, 0)) == shorten(seconds, WEB)


def test_nothing_is_deleted_that_cannot_cure_the_shortage():
    assert choose(transient(DNS, 9, 200) + transient(DNS, 91, 5), drops=True) == []


def test_the_heavy_users_pay_and_a_light_one_does_not():
    entries = transient(WEB, 50, 20) + transient(DATABASE, 25, 20) + transient(DNS, 24, 200)
    assert choose(entries) == shorten(15, WEB, DATABASE)


def test_a_light_user_does_not_pay_for_a_busy_one():
    assert choose(transient(DNS, 80, 0) + transient(WEB, 20, 50), drops=True) == []


def test_beside_many_established_connections_a_service_pays_only_once_connections_are_dropped():
    entries = established(DATABASE, 80, HOUR) + transient(WEB, 20, 20)
    assert choose(entries) == []
    assert choose(entries, drops=True) == shorten(15, WEB)


@pytest.mark.parametrize("drops", [False, True])
def test_no_service_pays_for_foreign_traffic(drops):
    assert choose(foreign(80, is_replaceable=False) + transient(DNS, 20, 200), drops=drops) == []
    assert choose(foreign(25, is_replaceable=True) + transient(DNS, 75, 200), drops=drops) == []
    assert choose(foreign(24, is_replaceable=True) + transient(DNS, 76, 200), drops=drops) == shorten(60, DNS)
    assert choose(foreign(25, is_replaceable=False) + transient(DNS, 75, 200)) == shorten(60, DNS)


def test_established_connections_end_only_for_dropped_ones_and_the_idlest_first():
    entries = established(DATABASE, 6, 2 * HOUR) + established(DATABASE, 6, HOUR)
    entries += established(DATABASE, 88, 1000)
    assert choose(entries) == []
    assert choose(entries, drops=True) == [
        Eviction(frozenset({DATABASE}), Kind.ESTABLISHED, HOUR - 1, None, 10)
    ]


def test_services_that_fill_a_table_together_pay_together_and_a_small_one_is_spared():
    entries = established(WEB, 45, HOUR) + established(DATABASE, 45, HOUR) + established(DNS, 10, 2 * HOUR)
    eviction = Eviction(frozenset({WEB, DATABASE}), Kind.ESTABLISHED, HOUR - 1, max_count=10)
    assert choose(entries, drops=True) == [eviction]


@pytest.mark.parametrize(
    ("entries", "idle_time"),
    [
        pytest.param(established(DATABASE, 100, 900), 900, id="not idle for long enough"),
        pytest.param(established(DATABASE, 100, HOUR), 2 * HOUR, id="a longer timeout is configured"),
        pytest.param(established(DATABASE, 100, HOUR), None, id="switched off"),
        pytest.param(established(DATABASE, 9, HOUR) + established(DATABASE, 91, 0), 900, id="no cure"),
        pytest.param(established(DATABASE, 40, HOUR) + established(WEB, 60, 0), 900, id="another's fault"),
        pytest.param(established(DATABASE, 40, HOUR) + foreign(60, is_replaceable=False), 900, id="foreign"),
        pytest.param(established(DATABASE, 50, HOUR) + established(WEB, 49, 0), 900, id="not the majority"),
        pytest.param(
            established(DATABASE, 90, HOUR) + foreign(10, is_replaceable=True), 900, id="replaceable"
        ),
    ],
)
def test_established_connections_stay(entries, idle_time):
    assert choose(entries, drops=True, idle_time=idle_time) == []


def test_a_range_of_ports_is_relieved_alone_and_not_by_a_coarse_sample():
    entries = transient(WEB, 95, 20, ports=RANGE) + transient(DNS, 80, 200, ports=OTHER_RANGE)
    assert choose(entries, limit=10_000) == shorten(15, WEB, ports=RANGE)
    large = RANGE._replace(size=64_512)
    assert choose(transient(WEB, 95, 20, ports=large), limit=10**6, scale=660.0) == []


def test_the_other_crowded_ranges_of_a_service_are_relieved_in_the_same_pass():
    full = transient(WEB, 86, 20, ports=RANGE)
    both = shorten(15, WEB, ports=RANGE) + shorten(15, WEB, ports=OTHER_RANGE)
    assert choose(full + transient(WEB, 80, 20, ports=OTHER_RANGE), limit=10_000) == both
    assert choose(full + transient(WEB, 70, 20, ports=OTHER_RANGE), limit=10_000) == both[:1]
    assert choose(transient(WEB, 84, 20, ports=RANGE), limit=10_000) == []


def test_a_fine_sample_shortens_timeouts_and_ends_no_established_connection():
    large = RANGE._replace(size=64_512)
    assert choose(transient(WEB, 950, 20, ports=large), limit=10**6, scale=66.0) == shorten(
        15, WEB, ports=large
    )
    idle = established(WEB, 970, HOUR, ports=large)
    assert choose(idle, limit=10**6, scale=66.0, drops=True, idle_time=900) == []


def test_the_kernel_replaces_no_entry_to_get_a_port():
    entries = [Entry(None, is_replaceable=True, ports=RANGE)] * 30 + transient(WEB, 70, 20, ports=RANGE)
    assert choose(entries, limit=10_000) == shorten(15, WEB, ports=RANGE)


@pytest.mark.parametrize(("own", "other", "ends"), [(95, 50, True), (94, 50, False), (96, 100, False)])
def test_drops_end_connections_only_in_the_range_that_is_exhausted(own, other, ends):
    entries = established(DATABASE, own, HOUR, ports=RANGE) + transient(DNS, other, 0, ports=OTHER_RANGE)
    expected = [Eviction(frozenset({DATABASE}), Kind.ESTABLISHED, HOUR - 1, RANGE, 10)] if ends else []
    assert choose(entries, drops=True, limit=10_000) == expected


def test_a_remedy_covers_only_its_own_entries():
    (eviction,) = shorten(15, WEB, ports=RANGE)
    entry = Entry(WEB, Kind.TRANSIENT, 16, ports=RANGE)
    assert eviction.covers(entry)
    assert eviction._replace(ports=None).covers(entry)
    changes = {"service": None, "kind": Kind.ESTABLISHED, "idle_time": 15, "ports": OTHER_RANGE}
    for name, value in changes.items():
        assert not eviction.covers(entry._replace(**{name: value})), name
    assert not eviction.covers(entry._replace(service=DNS))


@pytest.mark.parametrize("seed", range(200))
def test_any_remedy_frees_a_tenth_and_spares_what_is_protected(seed):
    chance = random.Random(seed)
    entries = []
    while len(entries) < LIMIT:
        service = chance.choice([WEB, DATABASE, DNS, None])
        kind = chance.choice(list(Kind)) if service else Kind.PROTECTED
        entry = Entry(service, kind, chance.choice([0, 5, 20, 200, HOUR]), chance.random() < 0.1)
        entries += [entry] * chance.randrange(1, 70)
    entries = entries[:LIMIT]
    drops = chance.random() < 0.5
    for eviction in choose(entries, drops=drops):
        covered = list(filter(eviction.covers, entries))
        assert len(covered) >= 10
        for entry in covered:
            assert entry.service is not None
            is_long_idle = entry.kind is Kind.ESTABLISHED and entry.idle_time > 900
            assert (entry.kind is Kind.TRANSIENT and entry.idle_time > 5) or (is_long_idle and drops)


def test_a_remedy_never_lengthens_a_timeout():
    first = tighten({}, shorten(15, WEB, ports=RANGE), now=100)
    assert first == {WEB: Shortening(15, 110, for_ports=True)}
    assert tighten(first, shorten(30, WEB, DNS), now=200) == {
        WEB: Shortening(15, 210, for_ports=True),
        DNS: Shortening(30, 210, for_ports=False),
    }
    assert tighten({}, [Eviction(frozenset({DATABASE}), Kind.ESTABLISHED, 900)], now=0) == {}


@pytest.mark.parametrize(("count", "seconds"), [(4, None), (5, 60), (20, 60), (21, 30), (40, 30), (41, 15)])
def test_a_timeout_gets_as_long_as_there_is_room_for(count, seconds):
    scan = count_entries(transient(DNS, count, 0), LIMIT)
    before = {DNS: Shortening(15, 100, for_ports=False)}
    assert relax(before, scan, USUAL, now=99) == before
    after = relax(before, scan, USUAL, now=100)
    if seconds is None:
        assert after == {}
    else:
        assert after == {DNS: Shortening(seconds, 100 if seconds == 15 else 100 + seconds, for_ports=False)}


def test_two_services_do_not_count_on_the_same_room():
    scan = count_entries(transient(WEB, 25, 0) + transient(DATABASE, 25, 0), LIMIT)
    before = dict.fromkeys((WEB, DATABASE), Shortening(30, 0, for_ports=False))
    assert relax(before, scan, USUAL, now=0) == {DATABASE: before[DATABASE]}


def test_a_service_that_has_become_small_stops_paying_in_a_full_table():
    scan = count_entries(foreign(95, is_replaceable=False) + transient(WEB, 2, 0), LIMIT)
    assert relax({WEB: Shortening(15, 0, for_ports=False)}, scan, USUAL, now=0) == {}


def test_a_timeout_that_was_shortened_for_ports_waits_for_room_among_them():
    before = {WEB: Shortening(15, 0, for_ports=True)}
    assert relax(before, count_entries(transient(WEB, 50, 0, ports=RANGE), 10_000), USUAL, now=0) == before
    assert relax(before, count_entries([], 10_000, scale=2.0), USUAL, now=0) == before
    assert relax(before, count_entries([], 10_000), USUAL, now=0) == {}


@pytest.mark.parametrize(("idle", "payers"), [(5, {WEB, DATABASE}), (4, None)])
def test_a_service_with_a_tenth_of_idle_connections_is_among_the_causes(idle, payers):
    entries = established(WEB, idle, HOUR) + established(WEB, 50 - idle, 0) + established(DATABASE, 45, HOUR)
    assert [eviction.services for eviction in choose(entries, drops=True)] == ([payers] if payers else [])


def test_the_largest_service_pays_alone_if_it_holds_more_than_half():
    (eviction,) = choose(established(WEB, 49, HOUR) + established(DATABASE, 51, HOUR), drops=True)
    assert eviction.services == {DATABASE}


def test_connections_that_are_just_not_idle_enough_do_not_fill_up_a_remedy():
    entries = established(DATABASE, 9, HOUR) + established(DATABASE, 81, 900)
    assert choose(entries, drops=True) == []


def test_one_remedy_or_timeout_that_is_left_alone_does_not_hide_the_next():
    ending = Eviction(frozenset({DATABASE}), Kind.ESTABLISHED, 900)
    assert list(tighten({}, [ending, *shorten(15, WEB)], now=0)) == [WEB]
    before = {WEB: Shortening(15, 100, for_ports=False), DNS: Shortening(15, 0, for_ports=False)}
    assert list(relax(before, count_entries([], LIMIT), USUAL, now=50)) == [WEB]


@pytest.mark.parametrize(("count", "is_shortened"), [(9, False), (10, True)])
def test_in_a_full_table_a_service_stays_shortened_if_it_would_add_a_tenth(count, is_shortened):
    scan = count_entries(foreign(85, is_replaceable=False) + transient(WEB, count, 0), LIMIT)
    assert bool(relax({WEB: Shortening(30, 0, for_ports=False)}, scan, {WEB: 60}, now=0)) == is_shortened
