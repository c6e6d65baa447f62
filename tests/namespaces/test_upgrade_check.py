"""The package's check before it unpacks, beside a daemon of 0.10.0."""

import contextlib
import subprocess
from pathlib import Path

import pytest
from lab.chain import Chain, service
from releases.installation import Installation

PREINST = Path(__file__).parents[2] / "packaging/DEBIAN/preinst"
EMPTY = "allow_address_group office {;};"
INSTANCE = "vrrp_instance V {;interface up;virtual_router_id 7;virtual_ipaddress {;10.2.0.77;};%s};"
HMAC = "auth_hmac {;key 1 %s;active_key 1;mode %s;};"
ANNOUNCER = "bgp_announcer {;prefix 192.0.2.0/24;state_directory HOME;%s;};"
WEB = service(method="NAT")
POOL = (
    service(4, 80, "dns_pool web.example 80 {;allowed_network 10.4.0.0/16;}", method="NAT").partition(
        "real_"
    )[0]
    + "};"
)
LEARNS = (
    ANNOUNCER % "learn_default_route;vip 192.0.2.9 {;};local_as 1;peer a {;address 10.2.0.1;remote_as 2;}"
)
# A file, the harm that the check names, and the file after its remedy.
CASES = {
    "empty list": (EMPTY + service(4, 80, "waddr_group_name office", method="NAT"), "admit nobody", WEB),
    "missing key": (
        INSTANCE % HMAC % ("file:/nowhere", "enforce"), "vrrp_instance V would wait", INSTANCE % "",
    ),
    "short key": (INSTANCE % HMAC % ("short", "enforce"), "would wait in FAULT", INSTANCE % ""),
    "no default route": (WEB + ANNOUNCER % "learn_default_route", "withdraw", WEB + ANNOUNCER % ""),
    "no default route for a pool": (POOL + LEARNS, "withdraw", POOL + ANNOUNCER % ""),
    "no default route, not announced": (service(method="NAT", head="10.2.0.2 80") + LEARNS, "", ""),
    "no default route but in another table": (WEB + LEARNS, "", ""),
    "learned route": (WEB + LEARNS, "", ""),
    "short key that is not enforced": (INSTANCE % HMAC % ("short", "permissive"), "", ""),
    "key that is not enforced": (INSTANCE % HMAC % ("file:/nowhere", "permissive"), "", ""),
}  # fmt: skip


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return Installation(tmp_path_factory.mktemp("released"), "389cb729").bin


@pytest.mark.parametrize("name", CASES)
def test_it_refuses_until_the_remedy_is_applied(tmp_path, released, name):
    text, harm, cured = CASES[name]
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:

        def check():
            variables = {"KEEPALIVE_PY_BIN": str(released), "KEEPALIVE_CONTROL": str(chain.daemon.control)}
            command = ["env", *map("=".join, variables.items()), PREINST, "upgrade"]
            done = chain.node.call(subprocess.run, command, capture_output=True, text=True)
            return done.returncode, done.stderr

        chain.daemon.program = str(released / "keepalive-py")
        if name.startswith("no default route"):
            chain.node.output(["ip", "route", "del", "default"])
        if name.endswith("another table"):
            chain.node.output(["ip", "route", "add", "default", "via", "10.2.0.1", "table", "7"])
            chain.node.output(["ip", "rule", "add", "priority", "40000", "table", "7"])
        chain.run(text.replace(";", "\n").replace("HOME", str(tmp_path)))
        if harm:
            status, message = check()
            assert (status, harm in message) == (1, True), message
            chain.run(cured.replace(";", "\n").replace("HOME", str(tmp_path)))
        assert check() == (0, "")
