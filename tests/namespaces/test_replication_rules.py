"""The rules of session replication return when another program removes them."""

import contextlib
import os
import re

import pytest
from lab import firewall
from lab.chain import Chain, service

from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.sessions.replication import rules

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")


def test_they_return_after_a_flush(tmp_path):
    certificate, key = create_certificate(tmp_path)
    lines = f"member 10.2.0.2\nmember 10.2.0.9\nstart_timeout 0.1\ncertificate {certificate}\nkey {key}\n"
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:

        def listed():
            is_there = rules.NAME in firewall.tables(chain.node)
            return is_there and re.sub(
                ".* expires .*\n", "", chain.node.output(["nft", f"list table inet {rules.NAME}"])
            )

        chain.run(f"session_replication {{\n{lines}}}\n", service())
        written = eventually(listed, within=60, what=chain.daemon.tail)
        chain.node.output(["nft", "--check", "-f", "-"], stdin=f"delete table inet {rules.NAME}\n{written}")
        for command in ("flush ruleset", f"flush chain inet {rules.NAME} prerouting"):
            chain.node.output(["nft", command])
            # Compared by words: after a flush, the names of the sets end with a blank.
            equal(lambda: (listed() or "").split(), written.split(), within=30, what=chain.daemon.tail)
