"""A firewall mark has no protocol, so no rule may take its service for one of UDP."""

from dataclasses import replace

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.config.tools.lint import lint_service
from keepalive_py.health.lifecycle import start
from keepalive_py.health.membership import begin_finishing

HEADS = pytest.mark.parametrize(
    ("head", "is_udp"), [("fwmark 3 {", False), ("group g {", False), ("192.0.2.1 80 {;protocol UDP", True)]
)


def config_with(head):
    server = "real_server 10.0.0.1 80 {;TCP_CHECK {;};}"
    text = f"virtual_server_group g {{;fwmark 4;}};virtual_server {head};lb_kind NAT;{server};}};"
    return load("/lb.conf", Documents({"/lb.conf": text.replace(";", "\n")}), ReadOptions(), REGISTRY).config


@HEADS
def test_a_check_by_tcp_is_doubted_only_for_udp(head, is_udp):
    config = config_with(head)

    codes = [finding.code for finding in lint_service(config, config.virtual_servers[0])]

    assert ("udp-checked-by-tcp" in codes) is is_udp


@HEADS
def test_a_failed_server_from_dns_finishes_its_connections_unless_they_are_udp(head, is_udp):
    [service], _ = start(config_with(head), 0.0)
    [server] = service.servers
    server.rs = replace(server.rs, source="dns web.example.com")

    begin_finishing(service, server, 5.0)

    assert server.finishing_since == (None if is_udp else 5.0)
