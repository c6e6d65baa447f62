"""A firewall that is saved while a service is at its limit can be loaded again."""

import contextlib

import pytest
from lab import firewall
from lab.chain import VIP, Chain, ask, service
from lab.limit_cases import PATIENCE, count_places, fill, has_limits, send_syns

from keepalive_py.errors import KernelError
from keepalive_py.lab.waiting import eventually


def has_own_table(node):
    """The loaded copy has rules too. The daemon replaces it, gives the one open connection its place, and
    writes the rules last."""
    try:
        return count_places(node) == 1 and has_limits(node)
    except KernelError:  # it was replaced while it was read
        return False


@pytest.mark.parametrize("nft", [firewall.NFT_12, firewall.NFT_13], ids=["debian12", "debian13"])
def test_saved_places_load_and_do_not_stay(tmp_path, nft):
    saved = tmp_path / "nftables.conf"
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:
        chain.run(
            service(4, 80, "max_connections 3"),
            service(4, 81, "max_connections 3"),
            service(4, 82, "syn_proxy", "max_connections 300"),
        )
        staying, *leaving = fill(chain, 3)
        send_syns(chain, 3, 81)
        send_syns(chain, 3, 82)
        saved.write_text("flush ruleset\n" + chain.node.output([nft, "list", "ruleset"]))
        assert f"{VIP[4]} . 80 timeout" in saved.read_text()
        for connection in leaving:
            connection.close()

        chain.node.output([nft, "-f", str(saved)])

        eventually(lambda: has_own_table(chain.node), within=PATIENCE, what="the daemon's table")
        fill(chain, 2)
        assert ask(staying)
