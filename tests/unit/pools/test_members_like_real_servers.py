"""A member of a `dns_pool` is a real server like any other. The same server in the file is the oracle."""

from dataclasses import replace

import pytest
from lab.played_pool import NAME, config, publish, rows, set_connections, weights

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.blocks.real_server import RealServer
from keepalive_py.config.schema.declarations import keywords_of
from keepalive_py.control.metrics import Exposition, server_metrics
from keepalive_py.testing import Answer, Srv

FIRST = "10.3.0.1:8080"
VIPS = ("192.0.2.1", "192.0.2.2", "192.0.2.3")  # with a real_server, with A records, and with SRV records
GLOBALS = """
global_defs {
    enable_script_security
    script_user root
    smtp_server 192.0.2.25
    notification_email {
        ops@example.com
    }
}
"""
TRACKED = "track_file load {; file /run/load; }; bfd_instance peer {; neighbor_ip 10.3.0.1; }"
SETTINGS = {
    "alpha": "",
    "connect_timeout": "2",
    "delay_before_retry": "2",
    "delay_loop": "2",
    "fall": "3",
    "inhibit_on_failure": "",
    "lthreshold": "5; uthreshold 9",
    "lvs_method": "TUN type gue port 6080",
    "notify_down": '"/bin/true down"',
    "notify_up": '"/bin/true up"',
    "retry": "3",
    "rise": "3",
    "smtp_alert": "off",
    "snmp_name": "shop",
    "uthreshold": "9",
    "virtualhost": "shop.example.com",
    "warmup": "0",
    "weight": "7",
}
CHECKS = {
    "AGENT_CHECK": "connect_port 9999; agent_required",
    "BFD_CHECK": "name peer",
    "EXPECT_CHECK": 'send "ping"; expect "ping"',
    "FILE_CHECK": "track_file load; weight 0",
    "HTTP_GET": "url {; path /; }",
    "MISC_CHECK": "misc_path /bin/true",
    "MYSQL_CHECK": "username probe",
    "PGSQL_CHECK": "username probe",
    "PYTHON_CHECK": "call keepalive_py.python_checks.clients.ldap:check",
    "SSL_GET": "url {; path /; }",
    "UDP_CHECK": "require_reply",
}


def three_services(lines):
    pool = "allowed_network 10.3.0.0/16; min_ttl 1"
    heads = ("real_server 10.3.0.1 8080 {", f"dns_pool {NAME} 8080 {{; {pool}", f"dns_pool {NAME} {{; {pool}")
    settings = "protocol TCP; lb_kind NAT; lb_algo wrr; delay_loop 1; delay_before_retry 1; weight 3"
    services = [
        f"virtual_server {vip} 8080 {{; {settings}; {head}; {lines}; }}; }}"
        for vip, head in zip(VIPS, heads, strict=True)
    ]
    return GLOBALS + "; ".join([TRACKED, *services]).replace("; ", "\n")


def set_working(lb, keyword, is_working):
    if keyword == "FILE_CHECK":
        lb.write_file("/run/load", "0" if is_working else "1")
    elif keyword == "BFD_CHECK":
        (lb.recover_bfd if is_working else lb.fail_bfd)("peer")
    else:
        (lb.recover if is_working else lb.fail)(FIRST)


@pytest.mark.sampled
@pytest.mark.parametrize("keyword", [*(each.name for each in keywords_of(RealServer)), *REGISTRY])
async def test_each_keyword_has_the_same_effect_in_a_pool(mock_daemon, keyword):
    """The settings, the table, the events, the scripts and the mails agree through a failure and its end."""
    if keyword in REGISTRY:
        lines = f"{keyword} {{; {CHECKS.get(keyword, '')}; }}"
    else:
        lines = f"{keyword} {SETTINGS[keyword]}; HTTP_GET {{; log_all_failures; url {{; path /; }}; }}"
    lb = await mock_daemon(three_services(lines))
    lb.set_dns(NAME, "10.3.0.1", Srv("10.3.0.1", 8080, 1, 1))
    await lb.advance(6)
    written, *members = (service.servers[0].rs for service in lb.balancer.services)
    assert [replace(member, source="") for member in members] == [written] * 2
    for is_working in (False, True):
        for records in (lb.events, lb.mails, lb.scripts):
            records.clear()
        set_working(lb, keyword, is_working)
        await lb.advance(9)
        tables = [list(entry.destinations.values()) for entry in lb.dataplane.table().values()]
        assert tables == [tables[0]] * 3
        assert any(destination.weight for destination in tables[0]) == is_working
        events = [[event.kind for event in lb.events if vip in event.service] for vip in VIPS]
        assert events == [events[0]] * 3
        assert ("server_up" if is_working else "server_down") in events[0]
        assert len({sum(vip in mail.subject for mail in lb.mails) for vip in VIPS}) == 1
        assert len(lb.scripts) == 3 * (keyword == ("notify_up" if is_working else "notify_down"))


async def publish_weights(lb, *of_servers):
    records = [Srv(f"10.3.0.{number}", 8080, 1, weight) for number, weight in enumerate(of_servers, 1)]
    lb.set_dns(NAME, *records)
    await lb.advance(4)


@pytest.mark.slow
async def test_an_agent_scales_the_weight_of_its_own_server(live_daemon, virtual_clock):
    text = config(head=NAME, pool="weight 100\nAGENT_CHECK {\nconnect_port 9999\n}")
    lb = await live_daemon(text, clock=virtual_clock)
    await publish_weights(lb, 1, 1)
    agent = lb.backend("10.3.0.1:9999")
    agent.answers[""] = Answer(body=b"50%\n")
    await lb.advance(3)
    assert await weights(lb) == {1: 50, 2: 100}
    await publish_weights(lb, 90, 10)
    assert await weights(lb) == {1: 45, 2: 10}
    await agent.refuse()
    await publish_weights(lb, 8, 10)
    assert await weights(lb) == {1: 40, 2: 100}


@pytest.mark.slow
async def test_a_tracked_file_changes_the_weight_of_each_member(start):
    check = "FILE_CHECK {\ntrack_file load\nweight 1\n}"
    lb = await start("track_file load {\nfile /run/load\n}" + config(head=NAME, pool=check))
    lb.write_file("/run/load", "-5")
    for first in (90, 30):
        await publish_weights(lb, first, 10)
        assert await weights(lb) == {1: first - 5, 2: 5}


@pytest.mark.slow
async def test_the_first_servers_start_alike_and_later_ones_slowly(failing, start):
    lb = await start(config("slow_start 120", "weight 100", NAME))
    failing.add(3)
    await publish_weights(lb, 33, 33, 33)
    await publish_weights(lb, 25, 25, 25, 25)
    assert await weights(lb) == {1: 100, 2: 100, 4: 10}
    await lb.advance(10)
    failing.clear()
    await publish_weights(lb, 10, 20, 30, 40)
    assert await weights(lb) == {1: 10, 2: 20, 3: 3, 4: 8}


@pytest.mark.slow
async def test_a_script_learns_the_address_and_port_of_its_member(live_daemon, tmp_path):
    script = tmp_path / "check"
    script.write_text('#!/bin/sh\n[ "$KEEPALIVE_SERVER_ADDRESS $KEEPALIVE_SERVER_PORT" = "10.3.0.2 82" ]\n')
    script.chmod(0o755)
    text = config(head=NAME, pool=f"MISC_CHECK {{\nmisc_path {script}\n}}")
    lb = await live_daemon(text, run_scripts=True, strict=False)
    lb.set_dns(NAME, Srv("10.3.0.1", 82), Srv("10.3.0.2", 81), Srv("10.3.0.2", 82))
    await lb.expect_service("192.0.2.10:80", {"10.3.0.2:82": 1}, within=60)


@pytest.mark.slow
@pytest.mark.parametrize("has_left", [True, False])
async def test_a_server_that_has_left_pages_nobody(failing, start, has_left):
    hook = "webhook pager {\nurl http://192.0.2.99/\nevent server_down\n}"
    lb = await start(GLOBALS + hook + config(pool='notify_down "/bin/true down"'), 1, 2)
    set_connections(lb, 1, 1)
    await publish(lb, *([2] if has_left else [1, 2]))
    lb.mails.clear()
    failing.add(1)
    await lb.advance(5)
    server_metrics(metrics := Exposition(), rows(lb)[1], "")
    transitions = lb.balancer.event_log.counts["server_down", "refused"]
    alarms = [metrics.rows.get("server_up"), metrics.rows.get("check_up"), transitions, lb.mails, lb.webhooks]
    assert list(map(bool, alarms)) == [not has_left] * 5
    assert len(lb.scripts) == 1  # a script may have to undo what notify_up has done
