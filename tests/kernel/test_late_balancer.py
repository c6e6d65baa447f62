"""A node that starts with VRRP alone, and opens IPVS at a reload."""

from lab.chain import Chain, service

from keepalive_py.lab.waiting import eventually

VRRP = (
    "vrrp_instance a {\ninterface up\nvirtual_router_id 1\npriority 255\n"
    "virtual_ipaddress {\n10.2.0.9\n}\n}\n"
)


def test_services_and_the_sync_daemon_of_a_master_start_at_a_reload(tmp_path):
    chain = Chain(tmp_path, "auto")
    try:
        chain.daemon.config.write_text(VRRP)
        chain.daemon.start_and_wait()
        eventually(
            lambda: "(a) Entering MASTER STATE" in chain.daemon.lines(), within=60, what=chain.daemon.tail
        )

        chain.run("global_defs {\nlvs_sync_daemon down inst a\n}\n", VRRP, service(4, 80))

        assert chain.shares(3) == {"a": 1, "b": 1, "c": 1}
        assert chain.node.output(["ipvsadm", "-L", "--daemon"]).split()[:3] == ["master", "sync", "daemon"]
    finally:
        chain.close()
