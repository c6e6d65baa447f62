"""A drain does not hand an address to a backup on which a tracker has failed. A failover does."""

import pytest

pytestmark = pytest.mark.slow

VIP = "192.0.2.10"
TRACKERS = {
    "script": ("vrrp_script app {\nscript /bin/true\n}", "track_script {\napp weight -20\n}", "fail_script"),
    "bonus": ("vrrp_script app {\nscript /bin/true\n}", "track_script {\napp weight 2\n}", "fail_script"),
    "process": (
        "vrrp_track_process app {\nprocess app\n}",
        "track_process {\napp weight -20\n}",
        "fail_process",
    ),
    "interface": ("", "track_interface {\napp weight -20\n}", "fail_link"),
}


def instance(name, number, priority, more=""):
    return (
        f"vrrp_instance {name} {{\ninterface eth0\nvirtual_router_id {number}\n@lb1 priority {priority}\n"
        f"@^lb1 priority 100\nvirtual_ipaddress {{\n192.0.2.{number}\n}}\n{more}\n}}\n"
    )


async def impaired_pair(mock_pair, kind="script", priority=150, defs="", rest="", names=("lb1", "lb2")):
    block, tracking, fail = TRACKERS[kind]
    head = f"global_defs {{\nscript_user root\nenable_script_security\n{defs}\n}}\n{block}\n"
    pair = await mock_pair(head + instance("web", 10, priority, tracking) + rest, *names)
    await pair.expect_holder(VIP, "lb1", within=10)
    getattr(pair["lb2"], fail)("app")
    await pair.advance(5)
    return pair


@pytest.mark.parametrize(
    ("kind", "priority", "target"),
    [
        *((kind, 150, ["--node"]) for kind in TRACKERS),
        ("script", 254, ["--node"]),
        ("script", 150, ["--vip", VIP]),
    ],
)
async def test_the_drain_is_refused_unless_it_is_forced(mock_pair, kind, priority, target):
    pair = await impaired_pair(mock_pair, kind, priority)
    mark = pair.mark()

    result = await pair["lb1"].ctl("drain", *target)

    assert (result.status, "--force" in result.stderr) == (1, True)
    await pair["lb2"].expect_no_event("address_added", since=mark)
    assert (await pair["lb1"].ctl("drain", *target, "--force")).status == 0
    await pair.expect_holder(VIP, "lb2", within=1)


async def test_a_tracker_of_another_member_of_the_group_counts(mock_pair):
    group = "vrrp_sync_group both {\ngroup {\nweb\nmail\n}\nsync_group_tracking_weight\n}\n"
    pair = await impaired_pair(mock_pair, rest=instance("mail", 11, 150) + group)
    assert (await pair["lb1"].ctl("drain", "--vip", "192.0.2.11")).status == 1
    assert await pair.holders(VIP) == await pair.holders("192.0.2.11") == ["lb1"]


@pytest.mark.parametrize(("place", "status"), [("", 0), ("web", 0), ("mail", 1)])
async def test_an_expected_failure_does_not_count(mock_pair, place, status):
    pair = await impaired_pair(mock_pair, defs=f"expected_problem vrrp_tracker_failed {place}")
    assert (await pair["lb1"].ctl("drain", "--node")).status == status
    await pair.expect_holder(VIP, "lb1" if status else "lb2", within=1)


async def test_a_healthy_third_node_takes_over(mock_pair):
    pair = await impaired_pair(mock_pair, names=("lb1", "lb2", "lb3"))
    assert (await pair["lb1"].ctl("drain", "--node")).status == 0
    await pair.expect_holder(VIP, "lb3", within=1, lasting=10)


async def test_the_drain_succeeds_after_the_repair(mock_pair):
    pair = await impaired_pair(mock_pair)
    pair["lb2"].recover_script("app")
    await pair.advance(3)
    assert (await pair["lb1"].ctl("drain", "--node")).status == 0


@pytest.mark.parametrize("priority", [150, 254])
async def test_a_stop_hands_over_within_the_skew_time(mock_pair, priority):
    pair = await impaired_pair(mock_pair, priority=priority)
    await pair["lb1"].stop()
    await pair.expect_holder(VIP, "lb2", within=0.8)
