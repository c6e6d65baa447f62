"""A VRRP instance whose key of `auth_hmac` is not there at the start."""

import contextlib

import pytest
from lab.chain import Chain

from keepalive_py.lab.waiting import eventually

ADDRESS = "10.2.0.77"
INSTANCE = """vrrp_instance V {;interface up;virtual_router_id 7;advert_int 0.1;version 3
virtual_ipaddress {;%s;};auth_hmac {;key 1 file:%s;active_key 1;mode %s;};}
""".replace(";", "\n")


@pytest.mark.parametrize("mode", ["enforce", "permissive"])
def test_only_an_instance_that_enforces_waits_for_its_key(tmp_path, mode):
    key = tmp_path / "key"
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:

        def has_address():
            return ADDRESS in chain.node.output(["ip", "address"])

        chain.run(INSTANCE % (ADDRESS, key, mode))
        if mode == "enforce":
            eventually(lambda: "FAULT" in chain.ctl("vrrp"), within=20, what=chain.daemon.tail)
            assert "key of auth_hmac is missing" in chain.ctl("vrrp")
            assert not has_address()
            key.touch(0o600)
            key.write_text("k" * 32)
        eventually(has_address, within=60, what=chain.daemon.tail)
        assert ("key_missing" in chain.problems()) == (mode == "permissive")
