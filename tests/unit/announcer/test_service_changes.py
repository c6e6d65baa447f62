"""What a start, a boot and a new port do to an address with several services, on a virtual clock."""

import io

import pytest

from keepalive_py.cli.config_test import report
from keepalive_py.config.missing_rule import rule_requests
from keepalive_py.daemon.balancer import health_store
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import read
from keepalive_py.daemon.reload.reload_checks import new_warnings
from keepalive_py.problem import Severity

VIP = "192.0.2.10"
WEB, API = "10.0.0.1:80", "10.0.0.1:443"
RENDERED = "routing_daemon bird\nlocal_as 65101\npeer tor {\naddress 10.0.1.1\nremote_as 65000\n}\n"
EMPTY_POOL = "dns_pool api.example.org 443 {\nallowed_network 10.0.0.0/8\nTCP_CHECK {\n}\n}"


def announcer(lines=""):
    return f"bgp_announcer {{\nprefix 192.0.2.0/24\n{RENDERED}{lines}\n}}\n"


def service(port, check="TCP_CHECK {\nretry 0\n}", *, lines="", pool=None):
    pool = pool or f"real_server 10.0.0.1 {port} {{\n{check}\n}}"
    settings = f"lb_algo rr\nlb_kind NAT\nprotocol TCP\ndelay_loop 1\n{lines}"
    return f"virtual_server {VIP} {port} {{\n{settings}\n{pool}\n}}\n"


async def state_after(lb, seconds):
    await lb.advance(seconds)
    return lb.announcer.status()["vips"][VIP]["state"]


def moves(lb):
    return [event.kind for event in lb.history if event.kind.startswith("vip_")]


async def with_unready_port(mock_daemon, new_service, lines=""):
    lb = await mock_daemon(announcer(lines) + service(80))
    assert await state_after(lb, 5) == "announced"
    await lb.reload(announcer(lines) + service(80) + new_service)
    if "real_server" in new_service:
        lb.fail(API)
    return lb


@pytest.mark.slow
@pytest.mark.parametrize(
    "new_service",
    [
        service(443),
        service(443, "TCP_CHECK {\nretry 3\n}"),
        service(443, lines="alpha"),
        service(443, pool=EMPTY_POOL),
    ],
    ids=["plain", "retries", "alpha", "empty pool"],
)
async def test_a_new_port_that_is_not_ready_moves_nothing_even_after_a_restart(mock_daemon, new_service):
    lb = await with_unready_port(mock_daemon, new_service)
    assert await state_after(lb, 90) == "announced"
    assert "worked once: tcp 443" in lb.announcer.status()["vips"][VIP]["why"]
    await lb.stop()
    await lb.start()
    assert await state_after(lb, 10) == "announced"
    assert await state_after(lb, 90) == "announced"
    assert "vip_last_resort" not in moves(lb)


@pytest.mark.slow
async def test_a_new_port_counts_after_it_has_worked_once(mock_daemon):
    lb = await with_unready_port(mock_daemon, service(443))
    await lb.advance(10)
    lb.recover(API)
    assert await state_after(lb, 5) == "announced"
    lb.fail(API)
    assert await state_after(lb, 5) == "last_resort"


@pytest.mark.slow
async def test_a_new_port_does_not_keep_an_address_whose_other_ports_fail(mock_daemon):
    lb = await with_unready_port(mock_daemon, service(443))
    lb.fail(WEB)
    assert await state_after(lb, 5) == "not_announced"


@pytest.mark.slow
async def test_rule_all_counts_a_new_port_at_once(mock_daemon):
    lb = await with_unready_port(mock_daemon, service(443), "rule all")
    assert await state_after(lb, 5) == "not_announced"


@pytest.mark.slow
async def test_a_port_that_is_named_before_it_is_configured_does_not_count(mock_daemon):
    lb = await mock_daemon(announcer() + service(80))
    await lb.advance(5)
    await lb.reload(announcer(f"vip {VIP} {{\nservice tcp 80\nservice tcp 443\n}}") + service(80))
    assert await state_after(lb, 5) == "announced"


@pytest.mark.slow
@pytest.mark.parametrize("lines", ["", "rule any", "rule at_least 1", "rule all"])
async def test_a_start_waits_for_all_first_checks(mock_daemon, lines):
    slow = service(443, "TCP_CHECK {\nwarmup 40\ndelay_loop 40\n}", lines="name other")
    lb = await mock_daemon(announcer(lines) + service(80) + slow)
    (check,) = lb.checks(API)
    waited = 0
    while not check.has_run:
        assert await state_after(lb, 0.5) == "not_announced"
        waited += 0.5
    assert waited > 5
    assert await state_after(lb, 3) == "announced"


@pytest.mark.slow
async def test_a_start_does_not_wait_long_for_a_pool_without_servers(mock_daemon):
    lb = await mock_daemon(announcer("rule any") + service(80) + service(443, pool=EMPTY_POOL))
    assert await state_after(lb, 10) == "announced"


@pytest.mark.slow
@pytest.mark.parametrize(("boot", "expected"), [("first", "announced"), ("second", "not_announced")])
async def test_after_a_boot_saved_health_announces_nothing(
    mock_daemon, monkeypatch, tmp_path, boot, expected
):
    monkeypatch.setattr(health_store, "boot_id", lambda: "first")
    check = "TCP_CHECK {\nwarmup 40\ndelay_loop 40\nretry 0\n}"
    text = announcer("rule any") + service(80, check) + service(443, check)
    lb = await mock_daemon(text, options=Options(state_directory=str(tmp_path / "state")))
    lb.fail(WEB)
    assert await state_after(lb, 45) == "announced"
    await lb.stop()
    monkeypatch.setattr(health_store, "boot_id", lambda: boot)
    await lb.start()
    assert [check.up for check in (*lb.checks(WEB), *lb.checks(API))] == [False, True]
    assert await state_after(lb, 3) == expected
    assert await state_after(lb, 45) == "announced"


@pytest.mark.parametrize(
    ("lines", "ports", "asks"),
    [
        ("", (80, 443), True),
        (f"vip {VIP} {{\nservice tcp 80\nservice tcp 443\n}}", (80, 443), True),
        ("", (80,), False),
        ("rule auto", (80, 443), False),
        ("rule any", (80, 443), False),
        (f"vip {VIP} {{\nrule all\n}}", (80, 443), False),
        (f"vip {VIP} {{\nservice tcp 80\n}}", (80, 443), False),
    ],
)
async def test_a_shared_address_without_a_rule_gets_a_note(mock_daemon, lines, ports, asks):
    services = "".join(map(service, ports))
    lb = await mock_daemon(announcer() + services)
    assert await lb.reload(announcer(lines) + services)
    notes = [each for each in lb.announcer.problems() if each.kind == "rule_not_chosen"]
    assert [(each.where, each.severity) for each in notes] == [(f"VIP {VIP}", Severity.NOTE)] * asks
    loaded = lb.balancer.running.loaded
    assert any("`rule any`" in line for line in new_warnings(loaded, loaded)) == asks
    out = io.StringIO()
    assert report(loaded, Options(strict=True), out) == 0
    assert (f"note: VIP {VIP}: has several services" in out.getvalue()) == asks


@pytest.mark.slow
@pytest.mark.parametrize(("boot", "expected"), [("first", "announced"), ("second", "not_announced")])
async def test_an_address_that_the_host_adds_at_its_boot_waits_for_the_checks(
    mock_daemon, monkeypatch, tmp_path, boot, expected
):
    monkeypatch.setattr(health_store, "boot_id", lambda: "first")
    check = "TCP_CHECK {\nwarmup 40\ndelay_loop 40\nretry 0\n}"
    text = announcer("rule any") + service(80, check) + service(443, check)
    lb = await mock_daemon(text, options=Options(state_directory=str(tmp_path / "state")))
    assert await state_after(lb, 45) == "announced"
    await lb.stop()
    monkeypatch.setattr(health_store, "boot_id", lambda: boot)
    lb.network.add_address(VIP, "kavip")
    await lb.start()
    assert await state_after(lb, 0.1) == expected
    assert await state_after(lb, 45) == "announced"


@pytest.mark.parametrize(("lines", "asks"), [(RENDERED, False), ("", True)])
def test_replication_needs_no_rule_if_routes_can_be_lowered(tmp_path, lines, asks):
    members = "member 10.0.1.2\nmember 10.0.1.3\ncertificate /c.pem\nkey /c.key"
    blocks = announcer().replace(RENDERED, lines) + f"session_replication {{\n{members}\n}}\n"
    file = tmp_path / "keepalived.conf"
    file.write_text(blocks + service(80) + service(443))
    assert bool(rule_requests(read(Options(config_file=str(file))).config)) == asks
