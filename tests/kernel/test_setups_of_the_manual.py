"""The manual's examples of TUN, fwmark, IPv6, the sync daemon and nodes as servers, with real packets."""

from pathlib import Path

import pytest
from lab.guides import follow

DOCS = Path(__file__).parents[2] / "docs"
# The steps between the examples lead to the state with which the next one begins.
START = """
## Start
    servers# apt-get install -y nginx
    servers# hostname >/var/www/html/index.html
    node1# ip address add 10.0.0.10/32 dev eth0
```
global_defs {
}
```
    node1# systemctl start keepalive-py
"""
DIRECT = """
    servers# ip address delete 10.0.0.10/32 dev tunl0 && ip address add 10.0.0.10/32 dev lo
"""
PAIR = """
    node1# nft delete table ip marks && ip address delete 10.0.0.10/32 dev eth0
    servers# ip address delete 10.0.0.10/32 dev lo
"""
# Without copies, the backup would know only the connections of its own server.
COPIED = """
    client# for i in {1..20}; do curl -sm 2 10.0.0.10; done >/dev/null
    nodes# ipvsadm -Lnc | grep -o '10.0.0.[12]:80' | sort -u
    10.0.0.1:80
    10.0.0.2:80
"""


def section(page, heading):
    text = (DOCS / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    assert "```" in text, heading
    return text


@pytest.mark.release  # too long for CI
@pytest.mark.real_clock  # the manual's commands expect the sync daemon to be quicker than a person
def test_each_example_has_its_output(tmp_path):
    steps = (
        START,
        section("forwarding.md", "Set up TUN").replace("modprobe ipip", "true"),  # it is built in
        DIRECT,
        section("services.md", "Join ports by a firewall mark"),
        section("services.md", "Serve IPv6"),
        PAIR,
        section("forwarding.md", "Let the nodes be their own servers"),
        section("replication.md", "The sync daemon of IPVS"),
        COPIED,
    )
    (page := tmp_path / "steps.md").write_text("".join(steps))

    assert "lvs_sync_daemon" in follow(page, tmp_path, "node1", "node2", "server1", "server2")
