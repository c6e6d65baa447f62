"""Keywords that do not fit together have the exit status of `keepalived -t` (2.2.7 and 2.4.3 agree)."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path

import pytest
from strategies import loaded

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load

TEXT = """
global_defs {{
    {}
}}
vrrp_instance A {{
    interface eth0
    virtual_router_id 1
    {}
    virtual_ipaddress {{
        10.0.0.9
    }}
}}
"""
OTHER = """
vrrp_instance B {
    interface eth0
    virtual_router_id 2
    use_vmac vrrp1
    virtual_ipaddress {
        10.0.0.8
    }
}
"""
PASSWORD = "authentication {\n auth_type PASS\n auth_pass x\n}"
PEER = "unicast_peer {\n 10.0.0.3\n}"
STRICT = "vrrp_strict"
TRACKED = """
vrrp_script x {
    script /usr/bin/true
}
vrrp_track_process x {
    process "/opt/a b" -c "d e"
}
track_file x {
    file /run/x
}
bfd_instance x {
    neighbor_ip 10.0.0.3
}
"""


@pytest.mark.parametrize(
    ("defs", "options", "status"),
    [
        ("", "state MASTER\npriority 150\nnopreempt", 5),
        ("", "state BACKUP\npriority 255\nnopreempt", 5),
        ("", "state BACKUP\nnopreempt", 0),
        ("", "state MASTER\npriority 150\npreempt_delay 5", 5),
        ("", "nopreempt\npreempt_delay 5", 5),
        ("", "state BACKUP\npriority 255\npreempt_delay 5", 0),
        ("", "unicast_src_ip 10.0.0.1", 5),
        ("", "mcast_src_ip 10.0.0.1", 0),
        ("", "unicast_src_ip 10.0.0.1\nunicast_fault_no_peer", 0),
        ("", f"unicast_src_ip 10.0.0.1\n{PEER}", 0),
        ("", "unicast_ttl 3", 5),
        ("", "check_unicast_src", 5),
        ("", "old_unicast_checksum", 5),
        ("", f"version 3\n{PASSWORD}", 5),
        ("vrrp_version 3", PASSWORD, 5),
        ("", "version 3\nadvert_int 0.333", 5),
        ("", "version 3\nadvert_int 0.33", 0),
        ("", "version 3\nadvert_int 50", 5),
        ("", "advert_int 1.5", 5),
        ("", "use_vmac vrrp1", 5),  # with OTHER
        ("", "use_vmac vrrp3", 0),
        ("", "use_vmac\npromote_secondaries", 5),
        ("", f"use_vmac\n{PEER}", 5),
        ("", f"use_vmac\nvmac_xmit_base\n{PEER}", 0),
        ("", "vmac_xmit_base", 5),
        ("", "use_ipvlan", 5),
        ("", "use_ipvlan ipv1 10.0.0.5", 0),
        ("", "virtual_routes {\n default6 via fe80::1 dev eth0\n}", 0),
        ("", "lvs_sync_daemon_interface eth0", 5),
        *(("", f"track_{kind} {{\n none\n}}", 5) for kind in ("script", "process", "file", "bfd")),
        ("vrrp_iptables", "", 5),
        (STRICT, "state MASTER\npriority 150", 5),
        (STRICT, "state BACKUP\npriority 255", 5),
        (STRICT, "priority 255\naccept", 0),
        (STRICT, "accept", 5),
        (STRICT, "version 3\naccept", 0),
        (STRICT, PASSWORD, 5),
        (STRICT, "preempt_delay 5", 5),
        (STRICT, "down_timer_adverts 4", 5),
        (f"{STRICT}\nvrrp_down_timer_adverts 4", "", 5),
        (STRICT, "garp_lower_prio_repeat 1", 5),
        (STRICT, "garp_lower_prio_delay 0", 0),
        (STRICT, "higher_prio_send_advert", 5),
        (f"{STRICT}\nvrrp_higher_prio_send_advert", "", 0),
        (STRICT, "use_vmac\nvmac_xmit_base", 5),
        (STRICT, "use_vmac vrrp3 02:00:00:00:00:05", 5),
    ],
)
def test_the_exit_status_is_that_of_keepalived(defs: str, options: str, status: int) -> None:
    found = loaded(TEXT.format(defs, options) + OTHER)
    assert found.exit_status == status, found.diagnostics
    assert found.config is not None
    assert found.config.vrrp_instances["A"].is_complete


@pytest.mark.parametrize(
    ("first", "count", "status"),
    [("10.1.0.0", 255, 0), ("10.1.0.0", 256, 5), ("fe80::", 89, 0), ("fe80::", 90, 5)],
)
def test_more_addresses_than_an_advert_can_have_are_reported(first: str, count: int, status: int) -> None:
    lines = "\n".join(str(ip_address(first) + number) for number in range(1, count + 1))
    text = (
        f"vrrp_instance A {{\n interface eth0\n virtual_router_id 1\n virtual_ipaddress {{\n{lines}\n}}\n}}\n"
    )
    assert loaded(text).exit_status == status


def test_a_misspelt_tracker_is_reported_with_the_nearest_name() -> None:
    script = "vrrp_script haproxy {\n script /bin/true\n}\n"
    found = loaded(script + TEXT.format("", "track_script {\n haprxy\n}"))
    (diagnostic,) = (each for each in found.diagnostics if each.code == "vrrp-consistency")
    assert diagnostic.summary.endswith(
        "no vrrp_script `haprxy`, so it is not tracked; did you mean `haproxy`?"
    )


def test_a_misspelt_service_is_reported_with_the_nearest_name() -> None:
    service = "virtual_server 10.0.0.9 80 {\n lb_algo rr\n real_server 10.1.0.1 80 {\n }\n}\n"
    found = loaded(TEXT.format("", "track_service {\n 10.0.0.9:81\n 10.0.0.9:80\n}") + service)
    (diagnostic,) = (each for each in found.diagnostics if each.code == "vrrp-consistency")
    assert diagnostic.summary.endswith(
        "no virtual_server `10.0.0.9:81`, so it is not tracked; did you mean `10.0.0.9:80`?"
    )


def test_a_delay_may_name_a_missing_interface(tmp_path: Path) -> None:
    file = tmp_path / "keepalived.conf"
    file.write_text("interface_up_down_delays {\n nosuch0 1\n}\n")
    found = load(Options(config_file=str(file)))
    assert found.config is not None
    assert (len(found.config.link_delays), found.exit_status_of_test) == (1, 0)


def load_text(directory, text):
    (directory / "keepalived.conf").write_text(text)
    return load(Options(config_file=str(directory / "keepalived.conf")))


@pytest.mark.parametrize(
    ("first", "second", "status"),
    [
        ("", "", 5),
        ("", "use_vmac", 5),
        ("", "mcast_dst_ip 224.0.0.18", 5),
        ("", "mcast_dst_ip 224.0.0.19", 0),
        ("", PEER, 0),
        (PEER, PEER, 5),
        (PEER, PEER.replace(".3", ".4"), 0),
    ],
)
def test_two_instances_with_one_vrid_on_one_interface(tmp_path, first, second, status):
    other = OTHER.replace("id 2", "id 1").replace("use_vmac vrrp1", second)
    result = load_text(tmp_path, TEXT.format("dynamic_interfaces", first) + other)
    assert result.exit_status_of_test == status
    assert [error.code for error in result.errors] == ["duplicate-vrid"] * bool(status)


@pytest.mark.parametrize("kind", ["interface", "script", "process", "file", "bfd", "service"])
def test_a_tracked_weight_out_of_range_is_reported_and_limited(tmp_path, kind):
    result = load_text(tmp_path, TRACKED + TEXT.format("", f"track_{kind} {{\n x weight -300 reverse\n}}"))
    (tracked,) = getattr(result.config.vrrp_instances["A"], f"track_{kind}")
    assert (tracked.name, tracked.weight, tracked.reverse) == ("x", -253 if kind == "bfd" else -254, True)
    assert any("-300" in each.summary for each in result.diagnostics)


@pytest.mark.parametrize("kind", ["script", "process", "file", "bfd"])
def test_an_object_below_its_instance_is_not_tracked(tmp_path, kind):
    result = load_text(tmp_path, TEXT.format("", f"track_{kind} {{\n x\n}}") + TRACKED)

    assert getattr(result.config.vrrp_instances["A"], f"track_{kind}") == ()
    assert any("define it above this block" in each.summary for each in result.diagnostics)


def test_a_quoted_word_of_a_process_stays_one(tmp_path):
    tracker = load_text(tmp_path, TRACKED).config.vrrp_processes["x"]

    assert (tracker.process, tracker.arguments) == ("/opt/a b", ("-c", "d e"))


def test_numbers_with_a_tail_keep_their_digits(tmp_path):
    script = "vrrp_script s {\n script /usr/bin/true\n fall 60;\n weight -30; reverse\n}\n"
    config = load_text(tmp_path, script + TEXT.format("", "garp_master_refresh 60s")).config

    found = config.vrrp_scripts["s"]
    assert (found.fall, found.weight, found.reverse) == (60, -30, True)
    assert config.vrrp_instances["A"].garp_master_refresh == 60


WEIGHTED = "track_script {\n x weight -20\n}"
GROUP = "vrrp_sync_group G {\n group {\n A\n B\n }\n}\n"
SERVICE = "virtual_server 192.0.2.1 80 {{\n{}\nreal_server 10.0.0.1 80 {{\nTCP_CHECK {{\n{}\n}}\n}}\n}}\n"


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        (TEXT.format("", PASSWORD.replace("pass x", "pass twelve-signs")), "its first 8 characters are used"),
        (TRACKED + TEXT.format("", f"priority 255\n{WEIGHTED}"), "weights need priorities below 255"),
        (TRACKED + GROUP + TEXT.format("", WEIGHTED) + OTHER, "track it in the group G"),
        (TEXT.format("lvs_id a", ""), "write `router_id`"),
        (SERVICE.format("nat_mask 255.0.0.0", ""), "remove the line"),
        (SERVICE.format("", "nb_get_retry 3"), "write `retry`"),
    ],
)
def test_common_mistakes_get_a_remedy(tmp_path, text, remedy):
    assert remedy in repr(load_text(tmp_path, text).diagnostics)
