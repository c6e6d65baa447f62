"""A drain of an address or the node in a VRRP pair succeeds only if the clients have another node."""

import asyncio
import contextlib
import time

import pytest
from lab.jobs.site import SERVERS, VIPS, Site

from keepalive_py.lab.waiting import eventually
from keepalive_py.library import Control, KeepaliveError

DRAIN = "drain --node --wait 30s --reason job"


@pytest.fixture
def pair(tmp_path):
    with contextlib.closing(Site(tmp_path, "pair")) as site:
        yield site


def reasons(pair, node):
    return [
        row["reason"]
        for row in asyncio.run(Control(pair.daemons[node].control).get("/v1/overrides"))["addresses"]
    ]


def drain_the_peer(pair):
    done = pair.command(1, DRAIN)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "no longer announced"), done


def serves_throughout(pair, line, services=tuple(VIPS)):
    """Run a command on the first node, and require that every client is served meanwhile."""
    with pair.start_command(0, line) as process:
        while process.poll() is None:
            assert all(map(pair.request, services))
            time.sleep(0.05)
        return process.returncode, process.stderr.read()


@pytest.mark.release(only=["--vip*"])  # CI has other cases
@pytest.mark.parametrize("target", ["--node", f"--vip {VIPS['shop']}"])
def test_without_a_successor_a_plain_drain_is_refused_and_loses_no_client(pair, target):
    drain_the_peer(pair)
    pair.wait_served(dict.fromkeys(VIPS, 0))
    status, errors = serves_throughout(pair, f"drain {target}")
    assert (status, "no other node has taken over" in errors, reasons(pair, 0)) == (1, True, [])
    assert errors.index("repair the peer") < errors.index("lone node use --force")

    assert pair.command(1, "undrain --node --reason job").returncode == 0
    pair.wait_served(pair.masters)  # no offer is left
    assert pair.command(0, f"drain {target}").returncode == 0
    pair.wait_served({"shop": 1})
    assert pair.get(0, "/v1/vrrp")["instances"][0]["state"] == "FAULT"


def test_force_needs_no_successor_and_nor_does_a_node_that_serves_nothing(pair):
    drain_the_peer(pair)
    assert pair.command(0, f"{DRAIN} --force").returncode == 0
    pair.forget_neighbours()
    assert [pair.request(service) for service in VIPS] == [None, None]
    assert pair.command(0, f"{DRAIN}2").returncode == 0
    assert reasons(pair, 0) == ["job", "job2"]


@pytest.mark.release  # too long for CI
def test_a_refusal_names_the_instances_that_have_moved(tmp_path):
    with contextlib.closing(Site(tmp_path, "new-pair")) as pair:
        assert pair.command(1, f"drain --vip {VIPS['blog']}").returncode == 0
        status, errors = serves_throughout(pair, DRAIN, ["blog"])
        assert (status, "vrrp_instance blog within" in errors, "shop has moved" in errors) == (1, True, True)
        pair.wait_served(pair.masters)


def test_of_two_nodes_that_are_drained_at_once_one_stays(pair):
    with pair.start_command(0, DRAIN) as first, pair.start_command(1, DRAIN) as second:
        statuses = [first.wait(60), second.wait(60)]
    assert 1 in statuses
    assert [bool(reasons(pair, node)) for node in pair.nodes] == [not status for status in statuses]
    for service in VIPS:
        assert statuses[pair.observe(service)[0]] == 1


def test_a_cancelled_drain_leaves_nothing_pending(pair):
    drain_the_peer(pair)

    async def patch():
        async with asyncio.timeout(1), Control(pair.daemons[0].control).drained(node=True):
            pytest.fail("the block must not run")

    with pytest.raises(TimeoutError):
        asyncio.run(patch())
    assert pair.command(1, "undrain --node --reason job").returncode == 0
    pair.wait_served(pair.masters)
    assert reasons(pair, 0) == []


def test_a_backup_cannot_wait_for_the_connections_of_a_server(pair):
    line = f"drain {SERVERS[0]} --wait 30s --service"
    assert pair.command(0, f"{line} shop").returncode == 0
    done = pair.command(0, f"{line} blog")
    assert (done.returncode, "the master of vrrp_instance blog" in done.stderr) == (1, True), done
    assert pair.command(0, f"{line} blog --local").returncode == 0


def test_a_later_failure_of_the_successor_leaves_the_drain(pair):
    drain_the_peer(pair)
    pair.daemons[0].stop()
    daemon = pair.daemons[1]

    def knows_silence():
        return all(
            row["other_master"] is False
            for row in asyncio.run(Control(daemon.control).get("/v1/vrrp"))["instances"]
        )

    eventually(knows_silence, within=60, what=daemon.tail)
    assert reasons(pair, 1) == ["job"]


@pytest.mark.release  # too long for CI
def test_a_master_that_has_never_heard_its_peer_needs_a_successor_too(tmp_path):
    with contextlib.closing(Site(tmp_path, "new-pair")) as pair:
        drain_the_peer(pair)
        assert [row["has_heard_peer"] for row in pair.get(0, "/v1/vrrp")["instances"]] == [False, False]
        done = pair.command(0, DRAIN)
        assert (done.returncode, reasons(pair, 0)) == (1, []), done
        pair.wait_served(pair.masters)

        assert pair.command(1, "undrain --node --reason job").returncode == 0
        assert pair.command(0, DRAIN).returncode == 0
        pair.wait_served(dict.fromkeys(VIPS, 1))


@pytest.mark.release  # too long for CI
def test_an_instance_that_is_still_starting_needs_a_successor(pair):
    pair.daemons[1].stop()
    daemon = pair.daemons[0]
    daemon.stop()
    daemon.config.write_text("global_defs {\nvrrp_startup_delay 4\n}\n" + daemon.config.read_text())
    daemon.start_and_wait()
    assert pair.command(0, DRAIN).returncode == 1
    pair.wait_served(dict.fromkeys(VIPS, 0))


def test_a_sync_group_has_a_successor_once_any_member_hears_one(pair):
    """As with a second cable that has failed, the adverts of one instance do not arrive."""
    own, peer = pair.daemons
    peer.config.write_text(peer.config.read_text().replace("virtual_router_id 2", "virtual_router_id 3"))
    peer.reload_and_wait()
    done = pair.command(0, DRAIN)
    assert (done.returncode, "vrrp_instance blog" in done.stderr) == (1, True), done

    own.config.write_text(own.config.read_text() + "vrrp_sync_group all {\ngroup {\nshop\nblog\n}\n}\n")
    own.reload_and_wait()
    done = pair.command(0, DRAIN)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "no longer announced"), done
    pair.wait_served(dict.fromkeys(VIPS, 1))


def test_an_address_that_is_drained_on_both_nodes_needs_no_successor(pair):
    for node in pair.nodes:
        assert pair.command(node, f"drain --vip {VIPS['blog']} --wait 30s --force").returncode == 0
    assert pair.command(0, DRAIN).returncode == 0
    pair.wait_served({"shop": 1})
    assert pair.command(0, "undrain --node --reason job").returncode == 0
    pair.wait_served({"shop": 0})


def test_a_program_waits_until_its_node_is_master(pair):
    daemon = Control(pair.daemons[0].control)
    asyncio.run(daemon.wait_master("shop"))
    with pytest.raises(TimeoutError, match="blog is BACKUP"):
        asyncio.run(daemon.wait_master(timeout=0))
    with pytest.raises(KeepaliveError, match="did you mean `blog`"):
        asyncio.run(daemon.wait_master("blgo"))
    pair.daemons[1].drain()
    asyncio.run(daemon.wait_master())
    assert pair.observe("blog")[0] == 0


def test_a_restart_during_the_offers_leaves_no_drain(pair):
    drain_the_peer(pair)

    def offers():
        return pair.get(0, "/v1/vrrp")["instances"][0]["statistics"]["pri_zero_sent"]

    before = offers()
    with pair.start_command(0, DRAIN) as process:
        eventually(lambda: offers() > before, within=60, what="an offer")
        pair.daemons[0].stop()
        assert process.wait(timeout=60) != 0
    pair.daemons[0].start_and_wait()
    pair.wait_served(dict.fromkeys(VIPS, 0))


def test_undrain_fails_while_the_drain_of_another_address_keeps_the_sync_group_out(pair):
    daemon = pair.daemons[0]
    daemon.config.write_text(daemon.config.read_text() + "vrrp_sync_group all {\ngroup {\nshop\nblog\n}\n}\n")
    daemon.reload_and_wait()
    assert pair.command(0, f"drain --vip {VIPS['blog']} --reason operator").returncode == 0
    for target in (f"--vip {VIPS['shop']}", "--node"):
        assert pair.command(0, f"drain {target} --reason job").returncode == 0
        done = pair.command(0, f"undrain {target} --reason job")
        assert (done.returncode, f"undrain --vip {VIPS['blog']} --reason operator" in done.stderr) == (
            5,
            True,
        )
    assert pair.command(0, f"drain --vip {VIPS['shop']} --reason operator").returncode == 0
    for vip in VIPS.values():  # a script's loop gets to its end
        assert pair.command(0, f"undrain --vip {vip} --reason operator").returncode == 0
    assert reasons(pair, 0) == []
