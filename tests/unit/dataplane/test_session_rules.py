"""Which rules a configuration needs, and when a table of the kernel is too small."""

import pytest
from lab.chain import POOLS, SERVERS, VIP2, service

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.model import LvsTimeouts
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.dataplane.capacity.growth import size_for_sessions
from keepalive_py.dataplane.session_rules import syn_proxy, timeouts
from keepalive_py.dataplane.session_rules.wanted import Needs
from keepalive_py.dataplane.table_sizes import Sizes, find_problems
from keepalive_py.kernel import modules
from keepalive_py.kernel_resources import FLUSH_GUARD, LOCAL, SHARED, STRAY, SYN_PROXY, TIMEOUTS
from keepalive_py.plan.fwmarks import NO_MARKS

A = {"weights": {"a": 1}}
PERSISTENT = "persistence_timeout 9"


def needs(*blocks, pools=POOLS, in_ipvs=True):
    loaded = load("/lb.conf", Documents({"/lb.conf": pools + "".join(blocks)}), ReadOptions(), REGISTRY)
    return Needs(loaded.config, NO_MARKS, in_ipvs=in_ipvs)


def tables(*blocks, **options):
    return set(needs(*blocks, **options).tables(LvsTimeouts(900, 120, 300), timeouts.TCP_DEFAULTS))


@pytest.mark.parametrize(
    ("blocks", "is_shared"),
    [
        ([service(**A)], False),
        ([service(**A), service(**A)], False),
        ([service(**A), service(4, 81, **A)], True),
        ([service(**A), service(head=f"{VIP2[4]} 80", method="NAT", **A)], True),
        ([service(**A), service(4, 81, to_port=81, **A)], False),
        ([service(**A), service(protocol="UDP", **A)], False),
        ([service(**A), service(4, 81, method="DR", **A)], False),
        ([service(**A), service(4, 81, f"sorry_server {SERVERS['a'][4]} 7000", weights={"b": 1})], True),
        ([service(head="fwmark 1", **A)], True),
        ([service(4, 0, PERSISTENT, to_port=0, **A)], False),
        ([service(4, 0, PERSISTENT, **A)], True),
        ([service(**A), service(4, 0, PERSISTENT, head=f"{VIP2[4]} 0", to_port=0, **A)], True),
        (["virtual_server_group g {\n 192.0.2.1-2 80\n}\n", service(head="group g", **A)], True),
    ],
)
def test_a_server_is_shared_if_two_ends_of_services_lead_to_one_of_its_ports(blocks, is_shared):
    assert set(map(str, needs(*blocks).shared)) == ({SERVERS["a"][4]} if is_shared else set())


def test_only_what_is_used_has_a_table():
    assert tables(service(method="DR"), service(4, 81, method="NAT"), service(4, 82, method="NAT")) == set()
    pools = "local_address_group pool4 {\n 10.200.0.1 lo\n}\n"
    assert tables(service(), pools=pools) == {TIMEOUTS, STRAY, FLUSH_GUARD}
    both = (service(), service(4, 81, "syn_proxy"))
    assert tables(*both) == {TIMEOUTS, LOCAL, SHARED, SYN_PROXY, STRAY, FLUSH_GUARD}
    assert tables(*both, in_ipvs=False) == {TIMEOUTS, LOCAL, SYN_PROXY, STRAY, FLUSH_GUARD}
    assert tables(service(method="NAT", protocol="UDP"), in_ipvs=False) == {TIMEOUTS, FLUSH_GUARD}


def timeout_table(limits):
    wanted = needs(service(), service(protocol="UDP"), in_ipvs=False)
    limits = {key: limits[key.protocol.name] for key in wanted.translated if key.protocol.name in limits}
    return wanted.timeout_table(LvsTimeouts(), timeouts.TCP_DEFAULTS, limits)


def test_pressure_changes_only_the_element_of_its_service():
    usual, pressed = timeout_table({}), timeout_table({"UDP": 15})
    assert (usual.chains, usual.sets, usual.timeouts) == (pressed.chains, pressed.sets, pressed.timeouts)
    assert pressed.elements["timeouts_tcp4"] == usual.elements["timeouts_tcp4"]
    assert list(usual.elements["timeouts_udp4"].values()) == [("usual", "")]
    assert list(pressed.elements["timeouts_udp4"].values()) == [("within_15s", "")]


def test_shorter_timeouts_spare_established_and_half_closed_connections():
    usual = timeouts.for_tcp(None, timeouts.TCP_DEFAULTS)
    assert dict(usual.seconds) == timeouts.TCP_DEFAULTS | {timeouts.TIME_WAIT: 62}
    shorter = dict.fromkeys((timeouts.SYN_SENT, timeouts.SYN_RECV, timeouts.TIME_WAIT), 15)
    assert dict(timeouts.shortened(usual, 15).seconds) == timeouts.TCP_DEFAULTS | shorter
    assert timeouts.shortened(timeouts.for_udp(300), 15) == timeouts.for_udp(15)
    assert timeouts.shortened(timeouts.for_udp(10), 15) == timeouts.for_udp(10)


@pytest.mark.parametrize(("of_host", "ours"), [(120, 62), (90, 62), (30, 62), (121, 121)])
def test_a_closed_connection_outlasts_the_minute_of_its_server_or_longer_if_the_host_says_so(of_host, ours):
    policy = timeouts.for_tcp(None, timeouts.TCP_DEFAULTS | {timeouts.TIME_WAIT: of_host})
    assert dict(policy.seconds)[timeouts.TIME_WAIT] == ours


@pytest.mark.parametrize(
    "blocks",
    [
        [service(4, 80, "syn_proxy", method="DR")],
        [service(4, 80, "syn_proxy", head="fwmark 1")],
        ["virtual_server_group g {\nfwmark 1\n}\n", service(4, 80, "syn_proxy", head="group g")],
        [service(4, 0, "syn_proxy", PERSISTENT, to_port=0), service(4, 81, method="DR")],
    ],
)
def test_syn_proxy_is_not_used_where_it_would_break_connections(blocks):
    found = needs(*blocks)
    assert (len(found.proxied), len(found.not_proxied)) == (0, 1)


def test_the_counters_of_all_processors_are_added():
    text = (
        "entries\t\tsyn_received\tcookie_valid\n00000000\t000000ff\t00000001\n00000000\t00000001\t00000002\n"
    )
    assert syn_proxy.parse_counters(text) == {"syn_received": 256, "cookie_valid": 3}


@pytest.mark.parametrize(
    ("sizes", "expected", "kinds"),
    [
        (Sizes(8192, 4096, 8192, 262_144, 262_144), 0, []),
        (Sizes(8193, 4096), 0, ["ipvs_table_small"]),
        (Sizes(0, 1 << 20, 0, 262_144, 262_144), 1_000_000, ["conntrack_table_small"]),
        (Sizes(0, 0, 600_000, 1 << 20, 262_144), 0, ["conntrack_table_small"]),
        (Sizes(0, 1 << 20, 0, *size_for_sessions(1_000_000)), 1_000_000, []),
        (Sizes(0, 1 << 20, 0, *size_for_sessions(5_000_000)), 5_000_000, ["ipvs_table_small"]),
    ],
)
def test_small_tables(sizes, expected, kinds):
    assert [problem.kind for problem in find_problems(sizes, expected)] == kinds


@pytest.mark.parametrize(
    ("configured", "call"), [("", "ip_vs conn_tab_bits=20"), ("conn_tab_bits=23", "ip_vs")]
)
async def test_a_parameter_of_the_operator_is_not_replaced(tmp_path, monkeypatch, configured, call):
    program, calls = tmp_path / "modprobe", tmp_path / "calls"
    program.write_text(f'#!/bin/sh\necho "$*" >{calls}\necho insmod /lib/ip_vs.ko {configured}\n')
    program.chmod(0o755)
    monkeypatch.setattr(modules, "_program", lambda: str(program))
    await modules.load("ip_vs", conn_tab_bits=20)
    assert calls.read_text().strip() == call
