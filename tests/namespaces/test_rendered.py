"""What `keepalive-ctl render` prints, checked by the routing daemons themselves."""

from __future__ import annotations

import re
import subprocess
import tempfile
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from lab.routing_daemons import has_exabgp_4

from keepalive_py.announcer.bird_names import KEYWORDS
from keepalive_py.announcer.render import Switch
from keepalive_py.config.routing_daemons import ROUTING_DAEMONS
from keepalive_py.errors import ConfigError
from keepalive_py.lab.cluster import rendered
from keepalive_py.lab.routing import PROCESSES

HEAD = """
bgp_announcer {
    local_as 65101
    router_id 10.0.1.2
    state_directory /run/x
"""
FOUR = """
    prefix 192.0.2.0/24
    prefix 198.51.100.7/32
    peer tor1 {
        address 10.0.1.1
        local 10.0.1.2
        remote_as 65000
    }
"""
SIX = """
    prefix 2001:db8:1::/64
    peer tor2 {
        address 2001:db8::1
        local 2001:db8::2
        remote_as 65000
        bfd off
    }
"""
MORE = """
    community no-export
    med 0
    origin igp
    vip 2001:db8:1::9 {
        local_preference 4294967295
    }
    vip 203.0.113.9 {
        community 65000:1
        large_community 4200000000:0:1
    }
    interface vips
    drain_interface drained
    not_announced_interface none
    drain_prepend 0
    hold_time 30
    uplink left {
        interface bond0
    }
"""
TEXTS = {"v4": FOUR, "v6": SIX, "both": FOUR + SIX, "more": FOUR + SIX + MORE}
TEXTS["a peer without a prefix"] = FOUR + SIX.replace("prefix 2001:db8:1::/64", "")
CHECKS = {
    "bird": ["bird", "-p", "-c"],
    "frr": ["vtysh", "-C", "-f"],
    "gobgp": ["gobgpd", "--dry-run", "-f"],
    "exabgp": ["exabgp", "--test" if has_exabgp_4() else "validate"],
}
SWITCHES = {
    "tor1": Switch("tor1", (ip_address("10.0.2.2"),), (ip_address("10.0.9.2"),)),
    "tor2": Switch("tor2", (ip_address("2001:db8::6"),), (ip_address("2001:db8:9::2"),)),
    "both": Switch(
        "tor1",
        others=(ip_address("10.0.2.2"), ip_address("2001:db8:1111:2222:3333:4444:5555:6666")),
        mates=(ip_address("10.0.9.2"), ip_address("2001:db8:9::2")),
        routers=(ip_address("10.0.8.2"), ip_address("2001:db8:8::2")),
        further_peers=("tor2",),
    ),
}


def check(kind: str, text: str, directory: Path) -> None:
    path = directory / "speaker.conf"
    path.write_text(text)
    directory.chmod(0o755)
    told = subprocess.run([*CHECKS[kind], str(path)], capture_output=True, text=True, check=False, timeout=60)
    assert (told.returncode, "syntax error" in told.stdout) == (0, False), (
        f"{told.stdout}{told.stderr}\n{text}"
    )


@pytest.mark.parametrize("which", TEXTS)
@pytest.mark.parametrize("kind", ROUTING_DAEMONS)
def test_the_node_s_configuration_is_right(kind: str, which: str, tmp_path: Path) -> None:
    check(kind, rendered(f"{HEAD}{TEXTS[which]}}}\n", kind), tmp_path)


def test_frr_gets_well_known_communities_by_its_names(tmp_path):
    communities = "".join(f"community 65535:{number}\n" for number in (666, 65281, 65282, 65283, 65284))
    text = rendered(f"{HEAD}{FOUR}community 65000:1\n{communities}}}\n", "frr")
    assert " set community 65000:1 blackhole no-export no-advertise local-AS no-peer\n" in text
    check("frr", text, tmp_path)


@pytest.mark.parametrize("peer", SWITCHES)
@pytest.mark.parametrize("kind", PROCESSES)
def test_the_switch_s_configuration_is_right(kind: str, peer: str, tmp_path: Path) -> None:
    check(kind, rendered(f"{HEAD}{TEXTS['both']}}}\n", kind, SWITCHES[peer]), tmp_path)


@pytest.mark.parametrize("interface", ["eth4", "eth0.10", "a-long-name-015"])
def test_bird_takes_neighbours_on_a_link_and_long_prefixes_of_servers(interface: str, tmp_path: Path) -> None:
    neighbours = (ip_address(f"fe80:1111:2222:3333:4444:5555:6666:7777%{interface}"),)
    networks = ("2001:db8:3::/64", "2001:1db8:1234:5678:9abc:def0:1234:0/112")
    networks += tuple(f"2001:1db8:1234:5678:9abc:def0:1234:{last}/124" for last in ("1110", "1120"))
    switch = Switch("tor2", neighbours, neighbours, None, neighbours, tuple(map(ip_network, networks)))
    replication = "member 10.3.0.1\nmember 10.3.0.2\ncertificate /c\nkey /k\nlocal_range fd00:200::/32"
    text = f"{HEAD}{TEXTS['both']}}}\nsession_replication {{\n{replication}\n}}\n"
    check("bird", rendered(text, "bird", switch), tmp_path)


@pytest.mark.parametrize("kind", ROUTING_DAEMONS)
def test_the_check_finds_a_mistake(kind: str, tmp_path: Path) -> None:
    text = rendered(f"{HEAD}{TEXTS['v4']}}}\n", kind)
    spoilt = text.replace("65101", "many", 3)
    assert spoilt != text
    with pytest.raises(AssertionError):
        check(kind, spoilt, tmp_path)


@settings(max_examples=40, deadline=None)
@example("tor-1")
@example("10.0.1.1")
@example("primary")
@example("vips")
@example("ab" * 16)
@given(st.sampled_from(KEYWORDS.split()) | st.text("aB1_.:-' ;{é", min_size=1, max_size=5))
def test_bird_takes_the_name_of_a_peer_or_it_is_refused(name):
    text = f"{HEAD}{FOUR}}}\n".replace("tor1", f'"{name}"')
    if set(name) & set("' ;{é"):
        with pytest.raises(ConfigError, match="a name in BIRD"):
            rendered(text, "bird")
        return
    result = rendered(text, "bird")
    assert re.search(f"protocol bgp '?(peer_)?{re.escape(name)}'? ", result)
    with tempfile.TemporaryDirectory() as directory:
        check("bird", result, Path(directory))


@pytest.mark.parametrize("name", ["a b", "kav*", "a;b"])
def test_an_interface_that_would_be_syntax_is_refused(name):
    with pytest.raises(ConfigError, match="interface name"):
        rendered(f'{HEAD}{FOUR}interface "{name}"\n}}\n', "frr")


def test_what_would_not_load_is_refused():
    for kind in ("gobgp", "exabgp"):
        with pytest.raises(ConfigError, match="remove `learn_default_route`"):
            rendered(f"{HEAD}{FOUR}learn_default_route\n}}\n", kind)
    with pytest.raises(ConfigError, match="--servers needs a `local_range`"):
        rendered(f"{HEAD}{FOUR}}}\n", "bird", Switch("tor1", server_networks=(ip_network("10.3.0.0/24"),)))
    with pytest.raises(ConfigError, match="2001:db8::9 is not of IPv4"):
        rendered(f"{HEAD}{FOUR}}}\n", "frr", Switch("tor1", routers=(ip_address("2001:db8::9"),)))
    with pytest.raises(ConfigError, match="peer tor1 needs a `local` address"):
        rendered(f"{HEAD}{FOUR}}}\n".replace("local 10.0.1.2", ""), "exabgp")
    with pytest.raises(ConfigError, match="no prefix of IPv6"):
        rendered(f"{HEAD}{TEXTS['a peer without a prefix']}}}\n", "bird", SWITCHES["tor2"])


@pytest.mark.parametrize(("neighbour", "is_direct"), [("10.0.1.1", True), ("10.0.1.9", False)])
def test_bird_may_reach_a_peer_in_its_own_as_over_several_hops(neighbour, is_direct):
    uplink = f"uplink left {{\ninterface eth1\nneighbour {neighbour}\n}}\n"
    text = rendered(f"{HEAD}{FOUR}{uplink}}}\n".replace("65000", "65101"), "bird")
    assert ("    direct;\n" in text) is is_direct
    assert "prepend" not in text


@pytest.mark.parametrize("kind", ROUTING_DAEMONS)
def test_a_link_local_peer_gets_its_interface_or_is_refused(kind, tmp_path):
    peer = SIX.replace("2001:db8::1", "fe80::1").replace("2001:db8::2", "fe80::2")
    with pytest.raises(ConfigError, match="link-local"):
        rendered(f"{HEAD}{peer}}}\n", kind)
    if kind in ("bird", "frr"):
        text = rendered(f"{HEAD}{MORE}{peer.replace('bfd off', 'uplink left')}}}\n", kind)
        assert re.search(r'interface "?bond0', text.partition("fe80::1")[2])
        check(kind, text, tmp_path)
