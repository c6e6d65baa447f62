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
ANNOUNCER = "bgp_announcer {;prefix 10.0.0.0/8;prefix 192.0.2.0/24;state_directory HOME;%s;};"
WEB = service(method="NAT")
# A file, the harm that the check names, and the file after its remedy.
CASES = {
    "empty list": (EMPTY + service(4, 80, "waddr_group_name office", method="NAT"), "admit nobody", WEB),
    "missing key": (
        INSTANCE % HMAC % ("file:/nowhere", "enforce"), "vrrp_instance V would wait", INSTANCE % "",
    ),
    "short key": (INSTANCE % HMAC % ("short", "enforce"), "would wait in FAULT", INSTANCE % ""),
    "no default route": (WEB + ANNOUNCER % "learn_default_route", "withdraw", WEB + ANNOUNCER % ""),
    "learned route": (WEB + ANNOUNCER % "learn_default_route", "", ""),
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
        if name == "no default route":
            chain.node.output(["ip", "route", "del", "default"])
        chain.run(text.replace(";", "\n").replace("HOME", str(tmp_path)))
        if harm:
            status, message = check()
            assert (status, harm in message) == (1, True), message
            chain.run(cured.replace(";", "\n").replace("HOME", str(tmp_path)))
        assert check() == (0, "")
