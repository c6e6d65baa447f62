"""A node that changes between IPVS and nftables leaves no old rules."""

import contextlib

from lab.chain import LOCAL, VIP2, Chain, ask, service

FOREIGN = f"-A -t {VIP2[4]}:99 -s rr"


def test_from_ipvs_to_nftables_and_back(tmp_path):
    with contextlib.closing(Chain(tmp_path, "auto")) as chain:
        chain.node.output(["ipvsadm", *FOREIGN.split()])
        chain.run(service(weights={"a": 1}), service(4, 81))
        assert chain.daemon.status()["table"]["dataplane"] == "ipvs"
        chain.daemon.kill()

        chain.use("nftables")
        chain.run(service(weights={"b": 1}), service(4, 82))
        assert ask(chain.connect())[:2] == ["b", LOCAL[4]]
        assert chain.node.output(["ipvsadm", "-Sn"]).splitlines() == [FOREIGN]
        assert " . 81" not in chain.node.output(["nft", "list ruleset"])
        chain.daemon.kill()

        chain.use("ipvs")
        chain.run(service(weights={"c": 1}))
        assert ask(chain.connect())[:2] == ["c", LOCAL[4]]
        rules = chain.node.output(["nft", "list ruleset"])
        assert "keepalive_py_services" not in rules
        assert " . 82" not in rules
        chain.daemon.stop()
        assert chain.node.output(["nft", "list ruleset"]) == ""
