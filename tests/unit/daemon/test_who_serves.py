"""Who serves, after any history of checks, agents, overrides, guards and reloads.

KEEPALIVE_HISTORIES sets the number of seeded histories."""

import json
import os
import random
import re

import pytest

from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.metrics import Exposition, service_metrics
from keepalive_py.daemon.overrides.end_requests import EndRequests
from keepalive_py.daemon.overrides.requests import OverrideRequests
from keepalive_py.errors import ConfigError
from keepalive_py.health.verdict import Passed

WEB, SORRY = "TCP 192.0.2.1:80", "10.0.0.9:80"
A, B, C, D, E, F = SERVERS = [f"10.0.0.{number}:80" for number in range(1, 7)]
CHECK = "TCP_CHECK {\nretry 0\n}"


def pool(primaries, backups=(), *lines):
    blocks = [
        f"{'backup_' * (name in backups)}real_server {name.replace(':', ' ')} {{\n{CHECK}\n}}"
        for name in (*primaries, *backups)
    ]
    head = ["virtual_server 192.0.2.1 80 {", "lvs_sched wrr", "lvs_method NAT", "protocol TCP"]
    return "\n".join([*head, *lines, *blocks, "}\n"])


async def serving(lb):
    return {name for name, weight in (await lb.table())[WEB].items() if weight}


async def results(lb, result, *servers):
    for server in servers:
        lb.set_results(server, result)
        await lb.check_now(server)


async def override(lb, server, action, weight=None, *, force=False):
    request = {"server": server, "service": "", "action": action, "weight": weight, "force": force}
    request |= {"seconds": 0, "reason": "", "local": False}
    handler = OverrideRequests(lb.balancer, None).create if action else EndRequests(lb.balancer, None).delete
    await lb.clock.run(handler(request, "the test"))


async def listing(lb, name):
    await lb.advance(2)  # readers share a response for a moment
    return json.loads(b"".join(await lb.runtime.backend.listing(name, {})))[name]


def problems(lb):
    return {each.kind: each.severity.value for each in lb.runtime.components.problems()}


def random_pool(chance):
    names = chance.sample(SERVERS, chance.randint(1, 6))
    cut = chance.randint(1, len(names))
    lines = ["depool_threshold 50%", "slow_start 20", "damping_half_life 500", "inhibit_on_failure"]
    lines += ["sorry_server 10.0.0.9 80", *["failover_threshold 50"] * (cut < len(names))]
    return names[:cut], names[cut:], "weight 10", *(line for line in lines if chance.random() < 0.5)


@pytest.mark.release(but=["[0-4]"])  # CI has other cases
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(int(os.environ.get("KEEPALIVE_HISTORIES", 25))))
async def test_laws_of_any_history(mock_daemon, seed):
    chance, verdicts, orders = random.Random(seed), {}, {}
    primaries, backups, *lines = random_pool(chance)
    lb = await mock_daemon(pool(primaries, backups, *lines))
    for _ in range(60):
        name, dice, before = chance.choice(primaries + backups), chance.random(), await serving(lb)
        if dice < 0.6:
            verdicts[name] = chance.choice(
                ["refused", "refused", "passed", Passed(weight=0), Passed(weight=3)]
            )
            await results(lb, verdicts[name], name)
            if verdicts[name] == "refused" and "depool_threshold 50%" in lines and before & set(primaries):
                assert await serving(lb) - {SORRY} or before & orders.keys()
        elif dice < 0.85 and orders.pop(name, None):
            await override(lb, name, None)
        elif dice < 0.85:
            orders[name] = chance.choice([("drain", None), ("disable", None), ("weight", 0), ("weight", 5)])
            await override(lb, name, *orders[name], force=True)
        elif dice < 0.9:
            await lb.advance(400)
        else:
            primaries, backups, *lines = random_pool(chance)
            assert await lb.reload(pool(primaries, backups, *lines))
            for each in primaries + backups:
                await results(lb, verdicts.get(each, "passed"), each)

        failed = {each for each, verdict in verdicts.items() if verdict == "refused"}
        idle = {each for each, verdict in verdicts.items() if verdict == Passed(weight=0)}
        taken_out = {each for each, (_, weight) in orders.items() if not weight}
        able = set(primaries + backups) - failed - idle - taken_out
        (row,) = await listing(lb, "services")
        table, used = (await lb.table())[WEB], await serving(lb)
        assert not used & taken_out
        assert used or not (able or "sorry_server 10.0.0.9 80" in lines)
        assert ("no_server" in problems(lb)) == (not used - {SORRY})
        if "damping_half_life 500" not in lines:
            assert used - failed - {SORRY} or not able
            assert not (used & failed and able & set(backups))
            assert not (used & set(backups) and able >= set(primaries))

        real = {each: table.get(each) for each in primaries + backups}
        assert {f"{each['address']}:80": each["effective_weight"] for each in row["real_servers"]} == real
        assert all(
            each["state"] in ("up", "kept") for each in row["real_servers"] if each["effective_weight"]
        )
        assert (row["served"], row["tier"] == "sorry") == (bool(used), SORRY in used)
        assert (row["tier"] in ("backup", "both")) == bool(used & set(backups))
        changes = [event.kind for event in lb.events if event.kind in ("failover", "failback")]
        assert changes == (["failover", "failback"] * 60)[: len(changes)]
        assert len(changes) % 2 == bool(used & set(backups))
        service_metrics(metrics := Exposition(), row)
        weights = re.findall(
            r'server_weight\{.*server="\[(.*?)\].*\} (\d+)', "".join(metrics.rows["server_weight"])
        )
        assert {f"{each}:80": int(weight) for each, weight in weights}.items() == real.items() & table.items()
        (row,) = await listing(lb, "overview")
        table = (await lb.table())[WEB]
        assert [each[2] for each in row["servers"]] == [table.get(each) for each in real]


@pytest.mark.parametrize("order", [("drain",), ("disable",), ("weight", 0)])
@pytest.mark.parametrize(
    ("line", "left"), [("depool_threshold 50%", {C, D}), ("sorry_server 10.0.0.9 80", {SORRY}), ("", set())]
)
async def test_one_half_is_taken_out_and_the_other_fails(mock_daemon, order, line, left):
    lb = await mock_daemon(pool([A, B, C, D], [], line))
    for server in (A, B):
        await override(lb, server, *order)
    await results(lb, "refused", C, D)
    assert await serving(lb) == left
    assert (await lb.table())[WEB].get(A) == (None if order == ("disable",) else 0)
    assert (problems(lb).get("no_server") == "critical") == (not left)
    for server in (A, B):
        await override(lb, server, None)
    assert await serving(lb) == {A, B}
    assert "quorum_lost" not in [event.kind for event in lb.events]


async def test_backups_come_before_the_sorry_server_and_notify(mock_daemon):
    scripts = 'failover_up "/bin/true up"', 'failover_down "/bin/true down"'
    text = pool([A, B], [C], "sorry_server 10.0.0.9 80", *scripts)
    lb = await mock_daemon("global_defs {\nenable_script_security\nlvs_notify_fifo /run/f\n}\n" + text)
    for result, server, left in (
        ("refused", A, B), ("refused", B, C), ("refused", C, SORRY), ("passed", C, C), ("passed", A, A),
    ):  # fmt: skip
        await results(lb, result, server)
        assert await serving(lb) == {left}
    states = [line.split()[-1] for line in lb.fifo_lines["/run/f"] if line.startswith("VS")]
    assert states == ["UP", "DOWN", "FAILOVER", "FAILBACK", "FAILOVER", "UP", "FAILBACK"]
    assert lb.scripts == ["/bin/true up", "/bin/true down"] * 2


async def test_a_drain_needs_no_force_while_a_backup_can_serve(mock_daemon):
    lb = await mock_daemon(pool([A, B], [C], "failover_threshold 50"))
    await override(lb, A, "drain")
    assert await serving(lb) == {C}
    await override(lb, B, "drain")
    with pytest.raises(ApiError, match="no server would be left"):
        await override(lb, C, "drain")


async def test_a_drained_server_is_no_sorry_server(mock_daemon):
    lb = await mock_daemon(pool([A, B], [], "sorry_server 10.0.0.1 80"))
    await override(lb, A, "drain")
    await results(lb, "refused", A, B)
    assert await serving(lb) == set()


async def test_the_only_server_is_never_suppressed(mock_daemon):
    lb = await mock_daemon(pool([A], [], "damping_half_life 500"))
    for _ in range(6):
        await results(lb, "refused", A)
        await results(lb, "passed", A)
        assert await serving(lb) == {A}


async def test_a_closed_service_shows_no_weights(mock_daemon):
    lb = await mock_daemon(pool([A], [], "waddr_group_name missing"), strict=False)
    (row,) = await listing(lb, "servers")
    assert (row["state"], row["effective_weight"], await lb.table()) == ("closed", None, {WEB: {}})


@pytest.mark.slow
async def test_addresses_stay_while_backups_serve(mock_daemon):
    announcer = "bgp_announcer {\nprefix 192.0.2.0/24\n}\n"
    router = "vrrp_instance v {\ninterface eth0\nvirtual_router_id 7\nvirtual_ipaddress {\n10.9.0.1\n}\n"
    router += "track_service {\n192.0.2.1:80\n}\n}\n"
    lb = await mock_daemon(pool([A], [B], "delay_loop 1") + announcer + router)
    for server, address, state in ((A, "announced", "MASTER"), (B, "not_announced", "FAULT")):
        await results(lb, "refused", server)
        await lb.advance(90)
        assert (await lb.announcements(), await lb.states()) == ({"192.0.2.1": address}, {"v": state})


async def test_the_side_file_adds_backups(mock_daemon, tmp_path):
    (tmp_path / "keepalived.conf").write_text(pool([A]))
    side = f"virtual_server 192.0.2.1 80 {{\nbackup_real_server 10.0.0.2 {{\n{CHECK}\n}}\n}}\n"
    (tmp_path / "keepalive_py.conf").write_text(side)
    lb = await mock_daemon(tmp_path / "keepalived.conf")
    await results(lb, "refused", A)
    assert await serving(lb) == {B}
    assert str(lb.checks(B)[0].config.target) == B


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (pool([], [A]), "has no real servers"),
        (pool([A], [B]).replace("10.0.0.2", "10.0.0.1"), "is already a server here"),
        (pool([A], [B], "sorry_server 10.0.0.2 80"), "is a backup_real_server"),
        (pool([A], [B], "failover_threshold 0"), "1..100"),
        (pool([A], [B]).replace("10.0.0.2", "fd00::2"), "family"),
    ],
)
async def test_mistakes_with_backups_are_refused(mock_daemon, text, message):
    with pytest.raises(ConfigError, match=message):
        await mock_daemon(text)


@pytest.mark.parametrize(
    "edited", [pool([A]).replace("retry 0", "retry 0\nconnect_port 8"), pool([B])], ids=["check", "server"]
)
@pytest.mark.parametrize(
    "before", [pool([A]), pool([A]).replace(CHECK, "weight 1")], ids=["checked", "unchecked"]
)
async def test_an_outage_by_a_reload_is_critical(mock_daemon, before, edited):
    lb = await mock_daemon(before)
    await lb.advance(200)
    assert await lb.reload(edited)
    await results(lb, "refused", *await serving(lb))
    assert problems(lb)["no_server"] == "critical"


async def test_a_service_that_has_never_worked_stays_a_warning_after_a_reload(mock_daemon):
    lb = await mock_daemon(pool([A]))
    await results(lb, "refused", A)
    assert await lb.reload(pool([A], [], "delay_loop 5"))
    assert problems(lb)["no_server"] == "warning"


@pytest.mark.parametrize("weight", [0, 1])
async def test_an_agents_drain_prevails_over_a_weight_by_command(mock_daemon, weight):
    lb = await mock_daemon(pool([A, B]).replace("TCP_CHECK", f"weight {weight}\nTCP_CHECK", 1))
    await override(lb, A, "weight", 2)
    await results(lb, Passed("drain", weight=0, percent=0), A)
    assert await serving(lb) == {B}
    with pytest.raises(ApiError, match="no server would be left"):
        await override(lb, B, "drain")
    await results(lb, Passed("up"), A)
    assert (await lb.table())[WEB][A] == 2


async def test_a_reload_says_that_an_override_hides_a_changed_weight(mock_daemon):
    lb = await mock_daemon(pool([A, B]))
    await override(lb, A, "weight", 2)
    lb.config_file.write_text(pool([A, B]).replace("TCP_CHECK", "weight 0\nTCP_CHECK"))
    result = await lb.ctl("reload")
    assert (result.stdout + result.stderr).count("has no effect under an override") == 1
    assert f"to end it: keepalive-ctl enable {A}" in result.stdout + result.stderr
    assert await serving(lb) == {A}
