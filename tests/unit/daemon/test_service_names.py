"""The keyword `name`, and the spellings of a service."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from daemon_rig import config_of, virtual_server
from test_live_commands import ask  # noqa: F401

from keepalive_py.cli.commands.daemon.describe import service_address
from keepalive_py.cli.ctl import main
from keepalive_py.config.tools.diff import service_name
from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.status.snapshot import location
from keepalive_py.health.messages.names import vs_label, vs_name
from keepalive_py.net import parse_address
from keepalive_py.plan import selection
from keepalive_py.plan.desired import slots
from keepalive_py.plan.selection import ServiceIndex, is_service
from keepalive_py.sessions import kernel
from keepalive_py.sessions.model import Session

# ruff: noqa: F811

A = "10.1.0.1"
B = "10.1.0.2"
TEXT = (
    virtual_server(A, B, address="10.0.0.1", more="name shop")
    + virtual_server(A, B, address="10.0.0.2", more="name shop")
    + virtual_server(A, B, address="10.0.0.3")
    + """
virtual_server_group mail {
 10.0.1.5-7 25
}
virtual_server_group marked {
 fwmark 9
}
virtual_server group mail {
 name post
 protocol TCP
 real_server 10.1.0.9 25 { }
}
virtual_server group marked {
 real_server 10.1.0.9 25 { }
}
virtual_server 2001:db8::1 53 {
 protocol UDP
 real_server 2001:db8::2 53 { }
}
virtual_server 2001:db8::1 54 {
 protocol TCP
 real_server 2001:db8::2 53 { }
}
virtual_server fwmark 7 {
 name by-mark
 real_server 10.1.0.9 80 { }
}
virtual_server fwmark 8 {
 real_server 2001:db8::2 80 { }
}
"""
)


@pytest.fixture
async def rig(start):
    return await start(TEXT)


def test_every_spelling_that_is_printed_selects_its_service_alone():
    config = config_of(TEXT)
    for vs in config.virtual_servers:
        keys = [slot.service.key for slot in slots(vs, config)]
        printed = {
            vs_name(vs),
            service_name(vs),
            service_address({**location(vs, config), "protocol": vs.protocol.name, "service": vs_label(vs)}),
            *map(str, keys),
            *(str(key.endpoint) for key in keys if key.endpoint),
        }
        for text in printed:
            assert [other for other in config.virtual_servers if is_service(other, text, config)] == [vs], (
                text
            )
            assert ServiceIndex(config).find(text) == [config.virtual_servers.index(vs)], text


@pytest.mark.parametrize(
    ("text", "selected"),
    [
        ("10.0.1.5:25", "[10.0.1.5]:udp:25"),
        ("TCP 10.0.1.5:25", "[mail]:0"),
        ("10.0.1.6:25", "[mail]:0"),
        ("FWM 9", "FWM 9"),
    ],
)
def test_a_member_selects_its_group_only_if_it_is_no_service_of_its_own(text, selected):
    config = config_of(
        TEXT
        + "virtual_server 10.0.1.5 25 {\n protocol UDP\n real_server 10.1.0.9 25 { }\n}\n"
        + "virtual_server fwmark 9 {\n real_server 2001:db8::2 25 { }\n}\n"
    )

    assert [vs_name(vs) for vs in config.virtual_servers if is_service(vs, text, config)] == [selected]
    assert [vs_name(config.virtual_servers[at]) for at in ServiceIndex(config).find(text)] == [selected]


@pytest.mark.parametrize(
    ("head", "name"),
    [
        ("group g{}", "10.0.0.7:80"),
        ("group g{}", "g7"),
        ("fwmark {}", "FWM 7"),
        ("10.9.0.1 {}", "10.9.0.1:7"),
    ],
)
def test_the_index_compares_a_name_with_few_services(head, name, monkeypatch):
    block = "virtual_server_group g{0} {{\n 10.0.0.{0} 80\n}}\nvirtual_server {1} {{\n {2}\n}}\n"
    body = "protocol TCP\n real_server 10.1.0.9 80 { }"
    index = ServiceIndex(config_of("".join(block.format(n, head.format(n), body) for n in range(1, 21))))
    compared = []
    monkeypatch.setattr(selection, "is_service", lambda *given: compared.append(given) or is_service(*given))

    assert index.find(name) == [6]
    assert len(compared) <= 2


@pytest.mark.parametrize("text", ["Shop", "sho", "UDP 10.0.0.1:80", "10.0.1.5", "10.0.1.8:25", "FWM 7 IPv6"])
def test_a_near_miss_selects_nothing(text):
    config = config_of(TEXT)

    assert not any(is_service(vs, text, config) for vs in config.virtual_servers)


@pytest.mark.parametrize("name", ["10.0.0.1", "80", "a:b", '"a b"', "a b", "-a", "a" * 64, "a,b", "shöp"])
def test_a_name_that_could_mean_something_else_is_an_error(name, tmp_path, capsys):
    file = tmp_path / "lb.conf"
    file.write_text(virtual_server(A, more=f"name {name}"))

    assert main(["config", "check", str(file)]) != 0
    assert "lb.conf:6" in "".join(capsys.readouterr())


@pytest.mark.slow
async def test_lists_show_the_name_and_select_by_it(ask):
    for command in ("services", "servers", "checks"):
        selection = ["shop"] if command == "services" else ["--service", "shop"]
        rows = json.loads((await ask(command, *selection, "--json"))[1])[command]
        assert {(row["service"], row["service_name"]) for row in rows} == {
            ("[10.0.0.1]:tcp:80", "shop"),
            ("[10.0.0.2]:tcp:80", "shop"),
        }
        head, first, *_ = (await ask(command))[1].splitlines()
        assert first[head.index("Name") :].startswith("shop ")
    assert "Name" not in (await ask("services", "10.0.0.3"))[1]


async def test_an_override_by_name_holds_for_all_services_of_that_name(rig, ask):
    assert (await ask("drain", A, "--service", "shop"))[0] == 0

    table = await rig.table()
    assert [table[f"TCP 10.0.0.{last}:80"][f"{A}:80"] for last in (1, 2, 3)] == [0, 0, 1]
    listed = await rig.runtime.backend.list_overrides({"service": "TCP 10.0.0.2:80", "server": ""})
    assert [(row["service"], row["service_name"]) for row in listed["overrides"]] == [
        ("[10.0.0.2]:tcp:80", "shop")
    ]
    assert (await ask("undrain", A, "--service", "shop"))[0] == 0
    assert not rig.balancer.overrides.overrides.by_key
    assert "did you mean `shop`" in (await ask("drain", A, "--service", "shob"))[1]


async def test_events_and_metrics_have_the_name_and_the_log_does_not(rig, ask):
    await rig.fails(B)
    await ask("weight", A, "5", "--service", "10.0.0.1:80")
    await ask("enable", A, "--service", "10.0.0.1:80")

    events = [entry.fields for entry in rig.balancer.event_log.ring if "service" in entry.fields]
    assert {(event["service"], event.get("service_name")) for event in events} >= {
        ("[10.0.0.1]:tcp:80", "shop"),
        ("[10.0.0.3]:tcp:80", None),
    }
    named = {event["kind"] for event in events if event.get("service_name") == "shop"}
    assert named >= {"server_down", "override_set", "override_deleted"}
    assert not any("shop" in line for line in rig.lines)
    metrics = b"".join(await rig.runtime.backend.metrics()).decode()
    assert 'keepalive_service_info{service="[10.0.0.2]:tcp:80",name="shop"} 1' in metrics
    assert 'keepalive_service_info{service="[10.0.0.3]' not in metrics


@pytest.mark.slow
async def test_a_reload_renames_a_service_and_changes_nothing_else(rig, ask):
    before = await rig.table()
    rig.runtime.set_config(Path(rig.runtime.options.config_file), TEXT.replace("name shop", "name store"))
    await rig.runtime.life_cycle.submit(ReloadRequest()).result()

    assert await rig.table() == before
    assert (await ask("services", "shop"))[1] == "no services of shop\n"
    assert (await ask("services", "store"))[1].count("store") == 2


@pytest.mark.slow
async def test_sessions_are_selected_by_name_and_by_spelling(rig, ask, monkeypatch, capsys):
    def session(address, port):
        client = parse_address("10.9.0.1").packed
        return Session(
            6, client, 1, parse_address(address).packed, port, b"", 0, client, 80, "ESTABLISHED", 9
        )

    sessions = [session(f"10.0.0.{last}", 80) for last in (1, 2, 3)] + [session("10.0.1.6", 25)]
    monkeypatch.setattr(kernel, "read", lambda shorten: iter(sessions))

    async def selected(service):
        return [
            row["service"] for row in json.loads((await ask("sessions", "--json", "--service", service))[1])
        ]

    assert await selected("shop") == ["10.0.0.1:80", "10.0.0.2:80"]
    assert await selected("post") == await selected("[mail]:0") == ["10.0.1.6:25"]
    assert await selected("TCP 10.0.0.3:80") == await selected("[10.0.0.3]:tcp:80") == ["10.0.0.3:80"]
    assert await selected("UDP 10.0.0.3:80") == []
    assert "there is no virtual server `shob`" in (await ask("sessions", "--service", "shob"))[1]
    assert "firewall mark" in (await ask("sessions", "--service", "by-mark"))[1]


def test_config_explain_takes_the_name(tmp_path, capsys):
    file = tmp_path / "lb.conf"
    file.write_text(TEXT)

    assert main(["config", "explain", "post", str(file)]) == 0
    assert capsys.readouterr().out.startswith("virtual_server group mail TCP")


async def test_why_explains_the_servers_of_a_service(rig, ask):
    await rig.fails(A)
    status, text = await ask("why", "shop")
    assert status == 0
    assert f"[{A}]:tcp:80 of [10.0.0.2]:tcp:80: down" in text
    assert len(json.loads((await ask("why", "10.0.0.1:80", "--json"))[1])) == 2
    assert (await ask("why", "shob"))[0] == (await ask("why", "shop", "--service", "post"))[0] == 1
