"""Doubtful settings are found, and sound ones are left in peace."""

import re
from pathlib import Path

import pytest
from strategies import loaded

from keepalive_py import library
from keepalive_py.cli.ctl import main
from keepalive_py.config.tools.lint import lint, notes

SERVICE = """
virtual_server 192.0.2.1 80 {{
    protocol {protocol}
    lb_algo rr
    lb_kind {kind}
    delay_loop 10
    {more}
    real_server 192.0.2.2 80 {{
        {server}
    }}
}}
"""
SOUND = "TCP_CHECK { connect_timeout 3 }"


def found(more="", server=SOUND, protocol="TCP", kind="NAT", before="", after=""):
    text = before + SERVICE.format(more=more, server=server, protocol=protocol, kind=kind) + after
    return [each.code for each in lint(loaded(text).config)]


def test_a_sound_configuration_has_no_warnings():
    assert found() == []


@pytest.mark.parametrize(
    ("code", "setting"),
    [
        ("quorum-out-of-reach", {"more": "weight 3\n quorum 3\n hysteresis 1"}),
        ("no-weight", {"server": f"weight 0\n {SOUND}"}),
        ("no-check", {"server": "weight 1"}),
        ("hectic-check", {"server": "TCP_CHECK { connect_timeout 0.01\n delay_loop 0.02 }"}),
        ("same-check-twice", {"server": f"{SOUND} TCP_CHECK {{ connect_timeout 3\n delay_loop 20 }}"}),
        ("udp-checked-by-tcp", {"protocol": "UDP"}),
        ("clients-stay", {"protocol": "UDP", "server": "DNS_CHECK { }"}),
        ("clients-stay", {"more": "inhibit_on_failure\n persistence_timeout 60"}),
        ("clients-stay", {"more": "inhibit_on_failure\n lb_algo dh"}),
        ("udp-timeout-short", {"server": "UDP_CHECK { connect_timeout 2 }"}),
        ("fullnat-without-addresses", {"kind": "FNAT"}),
        (
            "addresses-without-fullnat",
            {"before": "local_address_group g {\n 10.0.0.1\n}\n", "more": "laddr_group_name g"},
        ),
        (
            "checks-from-unbound-addresses",
            {
                "before": "local_address_group g {\n 10.0.0.1\n 10.0.0.2 lo\n}\n",
                "more": "laddr_group_name g\n check_from_local_address",
                "kind": "FNAT",
            },
        ),
        ("checks-without-effect", {"more": "depool_threshold 50%"}),
        ("idle-sorry-server", {"more": "depool_threshold 50%\n sorry_server 192.0.2.9 80"}),
        ("slow-start-unweighed", {"more": "slow_start 10"}),
        ("slow-start-in-few-steps", {"more": "lb_algo sed\n slow_start 10"}),
        ("damping-too-short", {"more": "damping_half_life 15"}),
        ("sorry-is-real", {"more": "sorry_server 192.0.2.2 80"}),
        ("same-service-twice", {"after": SERVICE.format(protocol="TCP", kind="NAT", more="", server=SOUND)}),
    ],
)
def test_a_warningful_setting_is_told(code, setting):
    assert code in found(**setting)


def test_the_place_is_told():
    text = SERVICE.format(protocol="TCP", kind="NAT", more="", server="weight 1")

    (warning,) = lint(loaded(text).config)

    assert warning.subject.line == 8


def test_the_same_check_at_two_paces_in_two_services():
    other = SERVICE.format(more="delay_loop 20", server=SOUND, protocol="TCP", kind="NAT")
    other = other.replace("192.0.2.1 80", "192.0.2.9 80")
    assert found(after=other) == ["uneven-intervals"]
    assert found(after=other.replace("delay_loop 20", "")) == []


def test_every_warning_is_explained():
    root = Path(__file__).resolve().parents[3]
    codes = re.findall(r'_warning\(\s*"([a-z-]+)"', (root / "keepalive_py/config/tools/lint.py").read_text())
    docs = (root / "docs/reference-api.md").read_text()
    assert len(codes) > 15
    assert [code for code in codes if f"`{code}`" not in docs] == []


def test_each_remedy_for_clients_that_stay_ends_the_warning():
    udp = {"protocol": "UDP", "server": "DNS_CHECK { }"}
    assert found(**udp, before="global_defs {\nlvs_move_flows\n}\n") == found("ops", **udp) == []
    assert found("inhibit_on_failure\n lb_algo mh\n mh-fallback") == []


@pytest.mark.parametrize(
    ("weight", "line", "is_noted"), [(-50, "nopreempt", True), (0, "nopreempt", False), (-50, "", False)]
)
def test_a_weight_beside_nopreempt_is_a_note_that_fails_no_pipeline(tmp_path, capsys, weight, line, is_noted):
    file = tmp_path / "keepalived.conf"
    file.write_text(
        f"vrrp_track_process app {{\nprocess haproxy\nweight {weight}\n}}\n"
        f"vrrp_instance V {{\ninterface lo\nvirtual_router_id 7\n{line}\n"
        "track_process {\napp\n}\nvirtual_ipaddress {\n192.0.2.10\n}\n}\n"
    )
    assert main(["config", "lint", "--format", "json", str(file)]) == 0
    output = capsys.readouterr()
    assert output.out.strip() == "[]"
    assert ("remove the weight" in output.err) == is_noted
    assert library.lint(library.load(file)) == []


@pytest.mark.parametrize(
    ("scheduler", "other_weight", "can_act"),
    [("wrr", 1, True), ("wlc", 50, True), ("wlc", 51, False), ("mh", 1, False), ("sed", 1, False)],
)
def test_a_weight_that_cannot_be_reduced_is_told(scheduler, other_weight, can_act):
    other = f"real_server 192.0.2.3 80 {{\nweight {other_weight}\n{SOUND}\n}}"
    more = f"lb_algo {scheduler}\nslow_start 10\n{other}"
    server = "AGENT_CHECK { connect_port 9999 }"
    config = loaded(SERVICE.format(more=more, server=server, protocol="TCP", kind="NAT")).config
    told = [each.code for each in (*lint(config), *notes(config))]
    assert told == ([] if can_act else ["slow-start-in-few-steps", "agent-without-steps"])
