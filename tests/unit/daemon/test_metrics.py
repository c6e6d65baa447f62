"""What Prometheus gets to read."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from daemon_rig import Rig, Start, virtual_server
from prometheus_client.parser import text_string_to_metric_families

from keepalive_py.control.metrics import FAMILIES, Exposition, announcer_metrics, full_name, labelled
from keepalive_py.dataplane.interface import Counters
from keepalive_py.health.verdict import PASSED
from keepalive_py.net import Endpoint, Family, Protocol, parse_address
from keepalive_py.plan.steps import AddService, DeleteService
from keepalive_py.plan.table import Service, ServiceKey

A, B = "10.1.0.1", "10.1.0.2"
SERVICE = ServiceKey(Family.INET, Protocol.TCP, Endpoint(parse_address("10.9.9.9"), 80))
Samples = dict[tuple[str, frozenset[tuple[str, str]]], float]


def samples(text: bytes) -> Samples:
    """Every sample, and that each is there once."""
    found: Samples = {}
    for family in text_string_to_metric_families(text.decode()):
        for sample in family.samples:
            key = (sample.name, frozenset(sample.labels.items()))
            assert key not in found, key
            found[key] = sample.value
    return found


def key(name: str, **labels: str) -> tuple[str, frozenset[tuple[str, str]]]:
    return full_name(name), frozenset(labels.items())


async def measured(rig: Rig) -> Samples:
    return samples(b"".join(await rig.runtime.backend.metrics()))


async def test_dropped_bfd_packets_have_a_reason(start: Start) -> None:
    rig = await start(virtual_server(A))
    rig.balancer.event_checks.bfd.speaker.dropped_packets["wrong password"] = 3
    assert (await measured(rig))[key("bfd_packets_dropped_total", reason="wrong password")] == 3


async def test_servers_and_services(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    await rig.fails(A)
    ((service_key, _),) = (await rig.dataplane.read()).items()
    counters = Counters(active_connections=3, connections=9, bytes_in=100, bytes_out=200)
    rig.dataplane.set_counters(service_key, counters, Endpoint(parse_address(B), 80))
    found = await measured(rig)
    service = "[10.0.0.1]:tcp:80"
    down, up = ({"service": service, "server": f"[{each}]:tcp:80"} for each in (A, B))
    assert found[key("service_quorum_up", service=service)] == 1
    assert found[key("server_up", **down)] == 0
    assert key("server_weight", **down) not in found
    assert (found[key("server_up", **up)], found[key("server_weight", **up)]) == (1, 1)
    assert found[key("server_active_connections", **up)] == 3
    assert found[key("server_bytes_total", direction="out", **up)] == 200
    assert found[key("check_up", check="TCP_CHECK", index="0", **down)] == 0
    assert found[key("transitions_total", kind="server_down", reason="refused")] == 1
    assert found[key("process_start_time_seconds")] == round(rig.runtime.started_at, 3)
    applied_at = round(rig.runtime.reloader.applied_at, 3)
    assert found[key("config_last_reload_success_timestamp_seconds")] == applied_at
    assert found[key("config_last_reload_successful")] == 1


async def test_a_name_that_is_there_twice_has_one_row(start: Start) -> None:
    rig = await start(virtual_server(A, A) + virtual_server(A))
    found = await measured(rig)
    assert found[key("server_up", service="[10.0.0.1]:tcp:80", server=f"[{A}]:tcp:80")] == 1


async def test_how_long_probes_took(start: Start) -> None:
    rig = await start(virtual_server(A))
    statistics = rig.balancer.engine.statistics
    for seconds in (0.0001, 0.03, 99.0):
        statistics.count("TCP_CHECK", PASSED, seconds)
        statistics.late.add(seconds)
    found = await measured(rig)
    buckets = {bound: found[key("check_duration_seconds_bucket", check="TCP_CHECK", le=bound)] for bound in
               ("0.001", "0.025", "0.05", "10", "+Inf")}  # fmt: skip
    assert buckets == {"0.001": 1, "0.025": 1, "0.05": 2, "10": 2, "+Inf": 3}
    assert found[key("check_duration_seconds_count", check="TCP_CHECK")] == 3
    assert found[key("probe_lag_seconds_count")] == 3


def test_the_announcer() -> None:
    out = Exposition()
    announcer_metrics(
        out,
        {
            "vips": {"192.0.2.1": {"state": "announced"}},
            "uplinks": {"left": {"state": "down"}},
            "sessions": {"tor1": {"state": "Established", "neighbour": "10.0.0.9"}},
            "export_mismatches": ["one"],
        },
    )
    assert samples(b"".join(out.chunks())) == {
        key("vip_state", vip="192.0.2.1", state="announced"): 1,
        key("uplink_up", uplink="left"): 0,
        key("bgp_session_established", session="tor1", neighbour="10.0.0.9"): 1,
        key("bgp_session_needed", session="tor1", neighbour="10.0.0.9"): 1,
        key("bgp_export_mismatches"): 1,
    }


def test_labels_are_escaped() -> None:
    out = Exposition()
    out.add("uplink_up", 1, labelled(uplink='a"b\\c\nd'))
    ((_, labels),) = samples(b"".join(out.chunks()))
    assert dict(labels) == {"uplink": 'a"b\\c\nd'}


def test_names_are_as_prometheus_wants_them() -> None:
    def wrong() -> Iterable[str]:
        for name, (kind, doc) in FAMILIES.items():
            if (kind == "counter") != name.endswith("_total") or not doc.endswith("."):
                yield name

    assert list(wrong()) == []


async def test_guards_and_drift(start: Start) -> None:
    guarded = "depool_threshold 50%\n damping_half_life 600"
    rig = await start(virtual_server(A, B, more=guarded) + virtual_server(A, address="10.0.0.2"))
    await rig.fails(A, B)
    await rig.dataplane.apply([DeleteService(each) for each in await rig.dataplane.read()])
    await rig.dataplane.apply([AddService(Service(SERVICE))])
    await rig.reads_again()
    found = await measured(rig)
    service = "[10.0.0.1]:tcp:80"
    assert found[key("server_kept_despite_failure", service=service, server=f"[{B}]:tcp:80")] == 1
    assert key("server_kept_despite_failure", service=service, server=f"[{A}]:tcp:80") not in found
    assert found[key("service_servers_kept_despite_failure", service=service)] == 1
    assert found[key("service_servers_suppressed", service=service)] == 0
    assert key("service_servers_kept_despite_failure", service="[10.0.0.2]:tcp:80") not in found
    assert found[key("drift_total", reason="service-missing")] == 2
    assert found[key("ipvs_foreign_services")] == 1


async def test_the_rows_of_single_servers_can_be_left_out(start):
    rig = await start(virtual_server(A, B))
    everything = await measured(rig)

    found = samples(b"".join(await rig.runtime.backend.metrics(servers=False)))

    assert set(found) == {each for each in everything if "server" not in dict(each[1])}
    assert len(found) < len(everything)


async def test_the_state_of_a_pool_needs_no_rows_of_servers(start):
    rig = await start(virtual_server(A, B))

    async def pool():
        found = samples(b"".join(await rig.runtime.backend.metrics(servers=False)))
        names = ("service_servers", "service_servers_down", "service_served")
        return [found[key(name, service="[10.0.0.1]:tcp:80")] for name in names]

    assert await pool() == [2, 0, 1]
    await rig.fails(A)
    assert await pool() == [2, 1, 1]
    await rig.fails(B)
    assert await pool() == [2, 2, 0]


async def test_late_checks_are_a_problem(start, monkeypatch):
    rig = await start(virtual_server(A))
    assert not [each for each in await measured(rig) if ("kind", "checks_late") in each[1]]

    monkeypatch.setattr(rig.balancer.engine, "lag", lambda: 12.0)

    assert [each for each in await measured(rig) if ("kind", "checks_late") in each[1]]


@pytest.mark.slow
async def test_drift_and_foreign_services_are_counted_beyond_those_that_the_status_lists(start):
    rig = await start("".join(virtual_server(A, address=f"10.0.0.{number}") for number in range(1, 121)))
    await rig.dataplane.apply([DeleteService(each) for each in await rig.dataplane.read()])
    for port in range(1, 151):
        foreign = ServiceKey(Family.INET, Protocol.TCP, Endpoint(parse_address("10.9.9.9"), port))
        await rig.dataplane.apply([AddService(Service(foreign))])
    await rig.reads_again()

    found = await measured(rig)
    assert found[key("ipvs_foreign_services")] == 150
    assert found[key("ipvs_drift")] == 120
