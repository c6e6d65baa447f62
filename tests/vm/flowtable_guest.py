"""Runs in a kernel with flowtables: ours carries connections, and one of the operator is reported."""

import contextlib
import tempfile
from pathlib import Path

from lab import firewall
from lab.chain import VIP, Chain, ask, service

from keepalive_py.kernel_resources import FLOW_TABLE
from keepalive_py.lab import daemons
from keepalive_py.lab.waiting import equal, eventually

daemons.LIMIT = 300  # seconds; the processor is emulated, and a start takes 20 when it has a core for itself
FOREIGN = """table ip office { flowtable fast { hook ingress priority 0; devices = { up, down }; };
    chain forward { type filter hook forward priority 0; %s flow add @fast; }; }"""

with tempfile.TemporaryDirectory() as home, contextlib.closing(Chain(Path(home), "nftables")) as chain:
    chain.run("flowtable {\n}\n", service(4), service(6))
    for vip in VIP.values():
        connection = chain.connect(vip)
        assert len({tuple(ask(connection)) for _ in range(5)}) == 1
    assert chain.node.output(["cat", "/proc/net/nf_conntrack"]).count("[OFFLOAD]") == 2
    firewall.flush_ruleset(chain.node)
    eventually(lambda: FLOW_TABLE in firewall.tables(chain.node), within=60, what="the flowtable")
    print("offloaded", flush=True)
    assert chain.daemon.stop() == 0

    chain.use("ipvs")
    chain.run(service())
    print(chain.node.output(["head", "-1", "/proc/net/ip_vs"]), flush=True)
    chain.node.output(["nft", FOREIGN % "ct state established"])
    problem = eventually(lambda: chain.problems().get("foreign_flowtable"), within=60, what="the problem")
    assert "flowtable fast of the table office" in problem
    chain.node.output(["nft", "delete table ip office;" + FOREIGN % "ct status & snat == 0"])
    connection = chain.connect()
    assert len({tuple(ask(connection)) for _ in range(5)}) == 1
    equal(lambda: "foreign_flowtable" in chain.problems(), False, within=60, what="the problem")
    print("reported", flush=True)
