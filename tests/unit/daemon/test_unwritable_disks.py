"""On a full or read-only disk, each request has its whole effect or none, and each route moves as usual."""

import json

import pytest
from lab.writing_requests import ANNOUNCER, REQUESTS, VIP, A, B, effects, service, start_cluster

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("fault", ["fill_disk", "make_disk_read_only"])]

SETTLE = 8  # s
UNSAVED = {"state_not_saved", "drains_not_saved", "overrides_not_saved", "announcer_failing"}
# These have to replace the shared file, which is on the same disk.
NEED_THE_DISK = {"cluster config undo"}


async def kinds(node):
    return {problem.kind for problem in await node.control.problems()}


@pytest.mark.release(only=["*-make_disk_read_only"])  # CI has other cases
@pytest.mark.parametrize("change", REQUESTS, ids=lambda each: each.command)
async def test_a_request_has_its_whole_effect(mock_cluster, tmp_path, fault, change):
    """The node is one before Linux 5.18. The same request on a working disk shows the whole effect."""
    cluster = await start_cluster(mock_cluster, tmp_path)
    node = cluster["lb1"]
    node.network.marks = False
    seen = {}
    for is_broken in (False, True):
        await change.prepare(cluster)
        await cluster.advance(SETTLE)
        before = await effects(cluster)
        if is_broken:
            getattr(node, fault)()
        result = await node.ctl(*change.command.split())
        await cluster.advance(SETTLE)
        seen[is_broken] = await effects(cluster)

    assert seen[False] != before
    if change.command in NEED_THE_DISK:
        assert (result.status, "version_failed" in await kinds(node)) == (1, True)
        assert seen[True] == {"lb1": before["lb1"], "lb2": seen[False]["lb2"]}
    else:
        assert (result.status, seen[True]) == (0, seen[False]), result
    if change.resource != "DELETE /v1/cluster/nodes":  # that one changes only etcd
        assert await kinds(node) & UNSAVED
    if "--local" in change.command or "--node" in change.command or "--vip" in change.command:
        assert "not saved" in result.stdout + result.stderr

    node.recover_disk()
    await cluster.advance(20)
    assert not await kinds(node) & UNSAVED
    await node.stop()
    await node.start()
    await cluster.advance(SETTLE)
    assert await effects(cluster) == seen[False]


@pytest.mark.parametrize("marks", [False, True], ids=["before 5.18", "5.18"])
async def test_each_route_changes(mock_daemon, fault, marks):
    async def interfaces(seconds=SETTLE, address=VIP):
        await lb.advance(seconds)
        return "".join(lb.network.links_with(address))

    async def run(*words):
        assert (await lb.ctl(*words)).status == 0

    async def shown():
        [state] = json.loads((await lb.ctl("status", "--json")).stdout)["announcer"]["vips"]
        return state

    lb = await mock_daemon(ANNOUNCER + service() + service(port=81))
    lb.network.marks = marks
    assert await interfaces() == "kavip"
    getattr(lb, fault)()

    for server in (A, B):
        lb.fail(server, service=f"{VIP}:80")
    assert (await interfaces(), await shown()) == ("kadrain", "last_resort")
    lb.fail(A), lb.fail(B)
    assert (await interfaces(), await shown()) == ("kahold", "not_announced")
    assert "state_not_saved" in await kinds(lb)
    assert "address_update_failed" not in await kinds(lb)
    lb.recover(A), lb.recover(B)
    assert await interfaces() == "kavip"
    await run("drain", "--node")
    assert await interfaces() == "kahold"
    await run("undrain", "--node")
    assert await interfaces() == "kavip"

    lb.config_file.write_text(ANNOUNCER + service() + service().replace(VIP, "192.0.2.11"))
    await run("reload")
    assert await interfaces(address="192.0.2.11") == "kavip"
    lb.config_file.write_text(ANNOUNCER + service())
    await run("reload")
    assert await interfaces(address="192.0.2.11") == ""

    await lb.stop()
    assert await interfaces(0) == "kadrain"
    await lb.start()
    assert await interfaces() == "kavip"
    lb.fail(A), lb.fail(B)
    assert await interfaces() == "kahold"
    lb.recover_disk()
    await lb.advance(20)
    assert not await kinds(lb) & UNSAVED
