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
WEB = service(method="NAT")
# A file, the harm that the check names, and the file after its remedy.
CASES = {
    "empty list": (EMPTY + service(4, 80, "waddr_group_name office", method="NAT"), "admit nobody", WEB),
    "missing key": (
        INSTANCE % HMAC % ("file:/nowhere", "enforce"), "vrrp_instance V would wait", INSTANCE % "",
    ),
    "short key": (INSTANCE % HMAC % ("short", "enforce"), "would wait in FAULT", INSTANCE % ""),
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
        chain.run(text.replace(";", "\n"))
        if harm:
            status, message = check()
            assert (status, harm in message) == (1, True), message
            chain.run(cured.replace(";", "\n"))
        assert check() == (0, "")
