"""An address that the kernel does not have is not shown as announced."""

import errno

import pytest

from keepalive_py.node.addresses import AddressState

KEPT, LOST = "192.0.2.10", "192.0.2.11"
CONFIG = "bgp_announcer {\nprefix 192.0.2.0/24\n}\n" + "".join(
    f"virtual_server {vip} 80 {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\nreal_server 10.0.0.1 80 {{\n}}\n}}\n"
    for vip in (KEPT, LOST)
)


def shown(lb):
    return {vip: row["state"] for vip, row in lb.announcer.status()["vips"].items()}


def for_guards(lb):
    return {str(held.address): held.state for held in lb.announcer.addresses()}


@pytest.fixture
async def lb(mock_daemon, monkeypatch):
    """A node whose kernel has lost one address, and refuses to take it back."""
    lb = await mock_daemon(CONFIG)
    await lb.advance(30)
    assert set(shown(lb).values()) == {"announced"}
    refuse = lambda changes, **_: dict.fromkeys(range(len(changes)), errno.EPERM)  # noqa: E731
    monkeypatch.setattr(lb.network, "change_addresses", refuse)
    lb.network.remove_address(LOST)
    await lb.advance(3)
    return lb


async def test_each_address_is_judged_alone_until_it_is_back(lb, monkeypatch):
    assert shown(lb) == {KEPT: "announced", LOST: "not_announced"}
    assert "not permitted" in lb.announcer.status()["vips"][LOST]["why"]
    assert for_guards(lb) == {KEPT: AddressState.SERVING, LOST: AddressState.UNFIT}
    monkeypatch.undo()
    await lb.advance(3)
    assert set(shown(lb).values()) == {"announced"}
    assert set(for_guards(lb).values()) == {AddressState.SERVING}


async def test_an_unknown_address_counts_as_announced_only_for_guards(lb, monkeypatch):
    def fail():
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(lb.network, "addresses", fail)
        await lb.advance(3)
        assert shown(lb) == {KEPT: "announced", LOST: "not_announced"}
        assert set(for_guards(lb).values()) == {AddressState.SERVING}
