"""Which service a connection belongs to."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.config.schema.declarations import keywords_of
from keepalive_py.daemon.trial.services import ConfiguredServices
from keepalive_py.dataplane.limits.services import find_limited
from keepalive_py.net import Protocol
from keepalive_py.sessions.owners import Owners, Path
from keepalive_py.sessions.proc import parse_services


def configuration(text):
    return load("/lb.conf", Documents({"/lb.conf": text}), ReadOptions(), REGISTRY).config


def service(head, server, more=""):
    return (
        f"virtual_server {head} {{\nprotocol TCP\nlvs_method NAT\n{more}\nreal_server {server} {{\n}}\n}}\n"
    )


def path(virtual, server):
    ends = [text.split(":") for text in (virtual, server)]
    parts = [part for address, port in ends for part in (ip_address(address).packed, int(port))]
    return Path(Protocol.TCP, *parts)


TEXT = (
    service("192.0.2.1 80", "10.0.0.1 8080", "sorry_server 10.0.0.9 80")
    + service("192.0.2.1 0", "10.0.0.2 0", "persistence_timeout 60")
    + service("fwmark 1", "10.0.0.3 80", "sorry_server 10.0.0.8 80")
    + service("fwmark 2", "10.0.0.3 81")
    + service("fwmark 3", "10.0.0.4 0")
    + service("fwmark 4", "10.0.0.4 80")
    + service("fwmark 5", "10.0.0.5 80", "persistence_timeout 60")
)
PROC = """\
TCP  C0000201:0050 wlc
  -> 0A000001:1F90 Masq 1 0 0
  -> 0A000009:0050 Masq 1 0 0
TCP  C0000201:0000 wlc persistent 60000 FFFFFFFF
  -> 0A000002:0000 Masq 1 0 0
FWM  00000001 wlc
  -> 0A000003:0050 Masq 1 0 0
  -> 0A000008:0050 Masq 1 0 0
FWM  00000002 wlc
  -> 0A000003:0051 Masq 1 0 0
FWM  00000003 wlc
  -> 0A000004:0000 Masq 1 0 0
FWM  00000004 wlc
  -> 0A000004:0050 Masq 1 0 0
FWM  00000005 wlc persistent 60000 FFFFFFFF
  -> 0A000005:0050 Masq 1 0 0
"""
CASES = {
    "its address and port": ("192.0.2.1:80", "10.0.0.1:8080", ["TCP 192.0.2.1:80"]),
    "its sorry server": ("192.0.2.1:80", "10.0.0.9:80", ["TCP 192.0.2.1:80"]),
    "a server that has left": ("192.0.2.1:80", "10.0.0.77:80", ["TCP 192.0.2.1:80"]),
    "the service for all ports": ("192.0.2.1:81", "10.0.0.2:81", ["TCP 192.0.2.1:0"]),
    "one of two marks on a host": ("192.0.2.7:80", "10.0.0.3:80", ["FWM 1"]),
    "the other of them": ("192.0.2.7:80", "10.0.0.3:81", ["FWM 2"]),
    "the sorry server of a mark": ("192.0.2.7:80", "10.0.0.8:80", ["FWM 1"]),
    "an unknown server that a mark has too": ("192.0.2.1:80", "10.0.0.3:81", ["TCP 192.0.2.1:80"]),
    "an unknown server that all ports have too": ("192.0.2.1:80", "10.0.0.2:80", ["TCP 192.0.2.1:80"]),
    "a server without a port": ("192.0.2.7:443", "10.0.0.4:443", ["FWM 3"]),
    "two marks that both fit": ("192.0.2.7:80", "10.0.0.4:80", ["FWM 4", "FWM 3"]),
    "a persistent mark keeps the port": ("192.0.2.7:443", "10.0.0.5:443", ["FWM 5"]),
    "a forwarded port": ("192.0.2.7:2222", "10.0.0.3:22", []),
    "a forwarded port to a server without one": ("192.0.2.7:2222", "10.0.0.4:22", []),
    "a forwarded port to a persistent server": ("192.0.2.7:2222", "10.0.0.5:22", []),
    "a health check": ("10.0.0.3:80", "10.0.0.3:80", []),
}


@pytest.mark.parametrize("case", CASES)
def test_the_configuration_and_the_kernel_give_a_connection_the_same_services(case):
    virtual, server, expected = CASES[case]
    for owners in (Owners.of_config(configuration(TEXT)), parse_services(PROC.splitlines()).owners()):
        assert list(map(str, owners.find(path(virtual, server)))) == expected


def test_the_server_of_a_mark_keeps_its_connections_to_the_address_of_another_service():
    ((key, server),) = Owners.of_config(configuration(TEXT)).members(path("192.0.2.1:80", "10.0.0.3:81"))
    assert (str(key), str(server)) == ("FWM 2", "10.0.0.3:81")


def test_a_trial_knows_that_a_persistent_mark_keeps_the_port():
    key, _ = ConfiguredServices(configuration(TEXT)).member_of(path("192.0.2.7:443", "10.0.0.5:443"))
    assert str(key) == "FWM 5"


def test_each_keyword_of_a_limited_service_renews_its_rules_and_its_servers_do_not():
    config = configuration(service("192.0.2.1 80", "10.0.0.1 80", "max_connections 5"))
    (limited,) = find_limited(config, in_ipvs=False)
    vs = limited.vs
    assert limited._replace(vs=replace(vs, real_servers=())).rule_inputs() == limited.rule_inputs()
    numbers = {each.into for each in keywords_of(type(vs)) if type(getattr(vs, each.into, None)) is int}
    assert "max_connection_rate" in numbers
    for name in numbers - {"quorum", "hysteresis"}:  # these follow the number of servers
        edited = limited._replace(vs=replace(vs, **{name: getattr(vs, name) + 1}))
        assert edited.rule_inputs() != limited.rule_inputs(), name
