"""The runbook's deployment job as it is printed, on three nodes under traffic."""

import asyncio
import contextlib
import random
import re
import textwrap

import pytest
from lab.debian import ROOT
from lab.team_platform import NODES, PATIENCE, Platform

from keepalive_py.lab.waiting import equal, eventually

pytestmark = pytest.mark.release  # it builds the platform of the guide

SHOP = "192.0.2.10"
JOB = textwrap.dedent(
    re.search(r"(?m)^    #!/bin/sh\n(    .*\n)+", (ROOT / "docs/runbook.md").read_text())[0]
)
HOSTS = "10.3.0.11 10.3.0.12 10.3.0.13"
CHECK = "HTTP_GET {\nretry 0\nurl {\npath /\n}\n}\n"
SERVICE = (
    f"virtual_server {SHOP} 80 {{\nprotocol TCP\nlvs_sched rr\nlvs_method FNAT\nladdr_group_name local\n"
    "delay_loop 8\n" + "".join(f"real_server {host} 80 {{\n{CHECK}}}\n" for host in HOSTS.split()) + "}\n"
)
CUT = "nft 'add table inet cut; add chain inet cut out { type filter hook output priority 0; };"
CUT += "add rule inet cut out tcp dport 2379 drop'"


class OutOfPhase(Platform):
    """The application returns only after `ssh`, and node2 checks it while it is away."""

    async def _restart(self, name, reader, writer):
        with contextlib.closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            self.restarts.append(name)
            if not self._listeners[name].is_serving():  # a killed job has begun that already
                writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
                return
            self._listeners[name].close()
            await asyncio.to_thread(self.node[2].shell, f"keepalive-ctl checks run 10.3.0.1{name[-1]}")
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
        await asyncio.sleep(1)
        await self._listen(name)


def test_the_job_loses_no_request(tmp_path):
    assert len(JOB.splitlines()) <= 10
    with OutOfPhase(tmp_path) as site:
        site.build()
        for number in NODES:
            site.set_up(number)
            site.node[number].write("/etc/keepalived/teams/shop.conf", SERVICE)
            site.node[number].shell("keepalive-ctl reload")
        node = site.node[1]
        node.write("/usr/local/bin/ssh", '#!/bin/sh\ncurl -sf "http://${1#root@}:22/"\n', 0o755)
        node.write("/root/deploy", JOB, 0o755)
        equal(lambda: site.routes(SHOP), 3, within=PATIENCE, what="routes")
        site.visited.add(SHOP)

        # Beside a host in repair only one other server is left, so the job must wait for each node's check.
        node.shell("keepalive-ctl disable 10.3.0.13:80 --service 192.0.2.10:80 --reason repair")
        node.shell(f"/root/deploy {HOSTS}")
        assert site.restarts == ["server1", "server2"]

        chance = random.Random(0)
        for _ in range(3):
            node.shell(f"timeout -s KILL {chance.uniform(1, 12):.1f} /root/deploy {HOSTS} || true")
            node.shell(f"/root/deploy {HOSTS}")
        assert "deployment" not in node.shell("keepalive-ctl overrides")

        site.node[3].shell(CUT)
        eventually(
            lambda: "missing" in node.shell("keepalive-ctl cluster status"), within=PATIENCE, what="node3"
        )
        site.restarts.clear()
        node.write("/root/deploy", JOB.replace("5m", "5s"), 0o755)
        assert "cluster forget node3" in node.shell(f"! /root/deploy {HOSTS} 2>&1")
        assert site.restarts == []

        print(site.requests.total(), "requests")
        assert (site.requests[SHOP] > 100, site.failures) == (True, [])
