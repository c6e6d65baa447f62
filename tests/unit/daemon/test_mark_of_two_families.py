"""One firewall mark in two families makes two services, although both have the name `FWM 3`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from daemon_rig import REFUSED, config_of
from test_live_commands import ask  # noqa: F401

from keepalive_py import library
from keepalive_py.announcer.component import block_of
from keepalive_py.announcer.vips import vips_of
from keepalive_py.cli.ctl import main
from keepalive_py.config.damage import FileEdit, closed_services
from keepalive_py.config.tools.diff import diff
from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.mibs import traps
from keepalive_py.daemon.mibs.component import SnmpComponent
from keepalive_py.daemon.reload.removals import removals
from keepalive_py.health.messages.names import vs_label
from keepalive_py.health.verdict import PASSED
from keepalive_py.net import Family

# ruff: noqa: F811

SERVER4 = "10.1.0.1"
SERVER6 = "2001:db8::2"


def marked(family: str, server: str, more: str = "", method: str = "NAT") -> str:
    return (
        f"virtual_server fwmark 3 {{\n ip_family {family}\n lb_algo rr\n lb_kind {method}\n {more}\n"
        f" real_server {server} 0 {{\n TCP_CHECK {{\n connect_port 80\n retry 0\n }}\n }}\n}}\n"
    )


IPV4 = marked("inet", SERVER4)
IPV6 = marked("inet6", SERVER6)


@pytest.fixture
async def rig(start):
    """Both services, of which that of IPv6 has lost its server."""
    rig = await start(IPV4 + IPV6)
    now = rig.balancer.engine.clock()
    for server, verdict in ((SERVER4, PASSED), (SERVER6, REFUSED)):
        [checker] = rig.checkers(f"[{server}]:none:0")
        rig.balancer.on_check_result(checker, verdict, now, now)
    await rig.balancer.writer.wait_synced()
    return rig


@pytest.mark.parametrize(
    ("text", "labels"),
    [(IPV6, ["FWM 3"]), (IPV4 + IPV6, ["FWM 3", "FWM 3 IPv6"]), (IPV6 + IPV4, ["FWM 3 IPv6", "FWM 3"])],
    ids=["alone", "second", "first"],
)
def test_only_a_colliding_service_of_ipv6_has_the_family_in_its_label(text, labels):
    assert [vs_label(vs) for vs in config_of(text).virtual_servers] == labels


async def test_metrics_show_the_dead_service(rig):
    lines = b"".join(await rig.runtime.backend.metrics()).decode().splitlines()

    assert [line for line in lines if line.startswith("keepalive_service_quorum_up")] == [
        'keepalive_service_quorum_up{service="FWM 3"} 1',
        'keepalive_service_quorum_up{service="FWM 3 IPv6"} 0',
    ]


async def test_lists_and_problems_name_the_family_and_the_log_does_not(rig, ask):
    _, first, second = (await ask("services"))[1].splitlines()
    problems = json.loads((await ask("status", "--json"))[1])["problems"]

    assert (first.split("  ")[0], second.split("  ")[0]) == ("fwmark 3", "fwmark 3 IPv6")
    assert [each["where"] for each in problems if each["kind"] == "no_server"] == ["FWM 3 IPv6"]
    assert "Lost quorum 1-0=1 > 0 for VS FWM 3" in rig.lines


@pytest.mark.parametrize(
    ("name", "labels"),
    [
        ("fwmark 3", ["FWM 3", "FWM 3 IPv6"]),
        ("fwmark 3 IPv6", ["FWM 3 IPv6"]),
        ("fwmark 3 inet", ["FWM 3"]),
        ("FWM 3 IPv4", ["FWM 3"]),
    ],
)
async def test_a_mark_without_a_family_selects_both(ask, name, labels):
    rows = json.loads((await ask("services", name, "--json"))[1])["services"]

    assert [row["service"] for row in rows] == labels


async def test_an_override_is_stored_under_the_name_without_the_family(rig, ask):
    assert (await ask("disable", SERVER6, "--service", "FWM 3 IPv6", "--force"))[0] == 0

    assert list(rig.balancer.overrides.overrides.by_key) == [("FWM 3", SERVER6)]
    assert [service.servers[0].override is not None for service in rig.balancer.services] == [False, True]


async def test_the_label_follows_a_reload_that_leaves_the_block_unchanged(rig, ask):
    async def labels_after_reload(text):
        rig.runtime.set_config(Path(rig.runtime.options.config_file), text)
        await rig.runtime.life_cycle.submit(ReloadRequest()).result()
        return [vs_label(service.vs) for service in rig.balancer.services]

    assert await labels_after_reload(IPV6) == ["FWM 3"]
    assert await labels_after_reload(IPV6 + IPV4) == ["FWM 3 IPv6", "FWM 3"]
    assert not rig.balancer.services[0].servers[0].alive


@pytest.mark.parametrize(
    ("services", "of_ipv4", "of_ipv6"),
    [(IPV4 + IPV6, "FWM 3", "FWM 3 IPv6"), (IPV4, "FWM 3", "FWM 3"), (IPV6, "FWM 3 IPv6", "FWM 3 IPv6")],
    ids=["both", "IPv4", "IPv6"],
)
def test_a_vip_depends_on_the_mark_of_its_own_family_if_that_exists(services, of_ipv4, of_ipv6):
    blocks = "".join(
        f"vip {address} {{\nservice fwmark 3\n}}\n" for address in ("192.0.2.1", "2001:db8:a::1")
    )
    config = config_of(f"{services}bgp_announcer {{\n{blocks}}}\n")

    vips = vips_of(config, block_of(config)).values()

    assert [[str(target.key) for target in vip.targets] for vip in vips] == [[of_ipv4], [of_ipv6]]


@pytest.mark.parametrize(
    ("new", "changes"),
    [
        (IPV6 + IPV4, []),
        (IPV6, ["- virtual_server fwmark 3"]),
        (IPV4, ["- virtual_server fwmark 3 IPv6"]),
        (
            IPV4 + marked("inet6", SERVER6, "lb_algo wrr"),
            ["~ virtual_server fwmark 3 IPv6: lb_algo rr -> wrr"],
        ),
    ],
    ids=["reordered", "without IPv4", "without IPv6", "changed"],
)
def test_a_difference_compares_the_services_of_one_family(new, changes):
    assert list(map(str, diff(config_of(IPV4 + IPV6), config_of(new)))) == changes


def test_an_edit_selects_by_the_written_family_although_a_tunnel_of_the_other_comes_first(tmp_path):
    server = f"real_server {SERVER4} 0 {{\n}}"
    tunnelled = f"virtual_server fwmark 3 {{\nlb_algo rr\nlb_kind TUN\n{server}\nip_family inet6\n}}\n"
    file = tmp_path / "lb.conf"
    file.write_text(IPV4 + tunnelled)

    assert main(["config", "set", "-f", str(file), "--service", "FWM 3 IPv6", "lb_algo", "wrr"]) == 0

    assert [vs.scheduler for vs in config_of(file.read_text()).virtual_servers] == ["rr", "wrr"]


def test_the_removal_of_one_family_counts_as_that_of_a_service():
    removed = removals(config_of(IPV4 + IPV6), config_of(IPV4))

    assert (removed.services, removed.of_services) == (1, 2)


def test_a_service_does_not_lose_the_access_list_of_the_other_family():
    group = "allow_address_group office {\n 192.0.2.0/24\n}\n"
    config = config_of(group + marked("inet", SERVER4, "waddr_group_name office") + IPV6)

    emptied = config_of(
        group.replace("192.0.2.0/24", "") + marked("inet", SERVER4, "waddr_group_name office") + IPV6
    )

    assert not list(closed_services(FileEdit(config, config, None, None)))
    assert len(list(closed_services(FileEdit(config, emptied, None, None)))) == 1


async def test_a_trap_counts_the_servers_of_its_own_family(start, monkeypatch):
    rig = await start(IPV4 + IPV6)
    described = []
    monkeypatch.setattr(SnmpComponent, "_sends_traps_for", lambda self, *parts: True)
    monkeypatch.setattr(traps, "of_event", lambda event, service: described.append(service.vs.family))

    [checker] = rig.checkers(f"[{SERVER4}]:none:0")
    rig.balancer.on_check_result(checker, REFUSED, 0.0, 0.0)
    await rig.balancer.writer.wait_synced()

    assert set(described) == {Family.INET}


def test_the_library_lists_both_services(tmp_path):
    (tmp_path / "lb.conf").write_text(IPV4 + IPV6)

    services = library.load(tmp_path / "lb.conf").services

    assert services == {"FWM 3": [f"[{SERVER4}]:none:0"], "FWM 3 IPv6": [f"[{SERVER6}]:none:0"]}


def test_a_service_without_servers_is_not_hidden_by_the_other_family():
    empty = "virtual_server fwmark 3 {\n ip_family inet\n lb_algo rr\n lb_kind NAT\n}\n"
    config = config_of(f"{empty}{IPV6}bgp_announcer {{\nvip 192.0.2.1 {{\nservice fwmark 3\n}}\n}}\n")

    [vip] = vips_of(config, block_of(config)).values()

    assert (vip.targets, vip.missing) == ((), ("fwmark 3",))
    assert [vs_label(vs) for vs in config.virtual_servers] == ["FWM 3 IPv6"]


async def test_the_events_of_a_server_stay_when_its_label_changes(rig, ask):
    for text in (IPV6, IPV6 + IPV4):
        rig.runtime.set_config(Path(rig.runtime.options.config_file), text)
        await rig.runtime.life_cycle.submit(ReloadRequest()).result()

        assert "latest events" in (await ask("why", SERVER6))[1]


def test_the_library_offers_names_that_select_one_family(tmp_path):
    (tmp_path / "lb.conf").write_text(IPV4 + IPV6)
    configuration = library.load(tmp_path / "lb.conf")

    with pytest.raises(LookupError, match="name one of FWM 3 IPv4, FWM 3 IPv6"):
        configuration.virtual_server("FWM 3")
    assert configuration.virtual_server("FWM 3 IPv4").id == "FWM 3"
