"""The commands of docs/teams.md as they are printed, and the runbook's tasks on that platform."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from lab.debian import ROOT
from lab.team_platform import GUIDE, LATER_NODE, NODES, PATIENCE, SECTIONS, Platform

from keepalive_py.lab.waiting import equal, eventually

pytestmark = pytest.mark.release  # each rollout watches three nodes for ten seconds

SHOP, SHOP6, BLOG, NEW_SHOP, WIKI = "192.0.2.10", "2001:db8:a::10", "192.0.2.11", "192.0.2.20", "192.0.2.12"
# Most settings of sysctl.d would act on the whole host, so only those of forwarding are applied.
REBOOT = """systemctl stop keepalive-py frr
sysctl net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0
cat /etc/sysctl.d/*.conf | grep '^net.*forward' | sysctl -p -
systemctl start frr keepalive-py
"""


def wait_routes(site, count, *addresses):
    equal(lambda: list(map(site.routes, addresses)), [count] * len(addresses), within=PATIENCE, what="routes")


def build(site):
    site.build()
    for number in NODES:
        site.set_up(number)


def set_up_the_pipeline(site):
    script, *blocks = site.blocks("Set up the pipeline")
    assert len(script.splitlines()) <= 5
    for block in blocks:
        site.run(block)


def write_the_services(site):
    site.follow("Name and limit the services")


def onboard(site):
    """The tests of the merge request come first."""
    settings = (ROOT / "examples/platform/pytest.ini").read_text()
    site.node[1].write("/root/lb/pytest.ini", settings)
    site.node[1].write("/root/lb/test_teams.py", re.search(r"(?s)```python\n(.*?)```", GUIDE)[1])
    assert "1 passed" in site.shell("python3 -B -m pytest -p no:cacheprovider")
    site.follow("Ship a change")
    wait_routes(site, 3, SHOP, SHOP6, BLOG)
    site.visited |= {SHOP, SHOP6}
    assert list(site.answers(BLOG, 10)) == ["server2"]
    for node in site.node.values():
        assert node.shell("ls /etc/keepalived/teams").split() == ["blog.conf", "shop.conf"]
        assert node.shell("grep -rl 'name shop' /etc/keepalived") == "/etc/keepalived/teams/shop.conf\n"
    # Neither lint nor a reload has anything to say about these files.
    assert json.loads(site.node[1].shell("keepalive-ctl config status --json"))["warnings"] == []
    assert "warning" not in site.node[1].shell(
        "keepalive-ctl config lint /etc/keepalived/keepalived.conf 2>&1"
    )


def give_and_replace_a_token(site):
    node = site.node[1]

    def create():
        [block] = site.blocks("Give each team a token")
        return re.search(r"token of shop: (\S+)", node.shell(f"exec 2>&1\n{block}"))[1]

    def services(token):
        reply = json.loads(
            node.shell(f"curl -s -H 'Authorization: Bearer {token}' 127.0.0.1:9443/v1/services")
        )
        return [row["service_name"] for row in reply.get("services", ())]

    first = create()
    assert services(first) == ["shop", "shop"]
    node.shell("sed -i /^shop/d /etc/keepalive_py/tokens")
    assert (services(create()), services(first)) == (["shop", "shop"], [])


def set_weight(team, weight):
    """Return the commands with which a team pushes a commit."""
    edit = f"keepalive-ctl config set weight {weight} --service {team} --server 10.3.0.12 -f keepalived.conf"
    return f"{edit}; git commit -qam {team}; git push -q"


def refusal(site):
    return site.shell("! publish 2>&1")


def wait_for_newest_commit(site, numbers=NODES):
    def files(number, directory):
        return site.shell(f"cd {directory} && tail -n +1 keepalived.conf teams/*", number)

    wanted = [files(1, "~/lb")] * len(numbers)
    equal(lambda: [files(each, "/etc/keepalived") for each in numbers], wanted, within=PATIENCE, what="files")
    check = "keepalive-ctl cluster status --check >/dev/null && echo fine || true"
    eventually(lambda: site.shell(check), within=PATIENCE, every=1, what="a clean status")
    assert (
        site.shell("git rev-parse HEAD")[:10]
        in site.shell("keepalive-ctl cluster config history").split("\n")[0]
    )


def take_back(site):
    fix_forward, undo = site.blocks("Take a bad commit back")
    site.run(fix_forward)
    assert "helth" not in site.node[2].shell("cat /var/lib/keepalive_py/config/*.files.json")
    wait_routes(site, 3, BLOG)
    site.visited.add(BLOG)

    site.shell("keepalive-ctl config add-server 10.3.0.13 --service blog -f keepalived.conf")
    site.ship()
    wrong = site.shell("git rev-parse HEAD")[:10]
    site.run(undo)
    site.shell(set_weight("192.0.2.10:80", 20))
    assert f"(commit {wrong})" in refusal(site)
    assert list(site.answers(BLOG, 20)) == ["server2"]
    site.shell(f"git revert --no-edit {wrong}; git push -q")
    word = re.search(r"--confirm (\S+)`", refusal(site))[1]  # git has the new weight too
    site.shell(f"publish --confirm {word}")
    wait_for_newest_commit(site)


def fix_in_an_emergency(site):
    fix, into_git = site.blocks("Fix something in an emergency")
    site.run(fix)
    assert "delay_loop" in refusal(site)
    site.run(into_git)
    site.ship()
    wait_for_newest_commit(site)


def run_two_pipelines(site):
    """The second commit arrives while the first is on trial."""
    site.shell(set_weight("wiki", 7))
    newest = "keepalive-ctl cluster config history | head -1"
    before = site.shell(newest)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(site.shell, "publish 2>&1 || true", 2)
        eventually(lambda: site.shell(newest) != before, within=PATIENCE, what="the first version")
        site.shell(f"{set_weight(f'{NEW_SHOP}:80', 19)}; publish")
        assert "was published meanwhile" in first.result()
    wait_for_newest_commit(site)


def deploy(site):
    site.visited.discard(BLOG)  # its only server restarts
    site.follow("Deploy without losing a request")
    assert site.restarts == ["server1"]


def replace_a_server(site):
    site.visited.add(BLOG)
    canary, full_weight, removal, end = site.blocks("Replace a server")
    site.run(canary)
    site.ship()
    for address in (SHOP, SHOP6):
        assert 10 <= site.answers(address, 600)["server3"] <= 55  # 30 are expected
    for block in (full_weight, removal):
        site.run(block)
        site.ship()
    site.run(end)
    assert [sorted(site.answers(each, 60)) for each in (SHOP, SHOP6)] == [["server2", "server3"]] * 2


def move(site):
    add, remove = site.blocks("Move to a new address")
    site.run(add)
    site.ship()
    wait_routes(site, 3, NEW_SHOP)
    site.visited ^= {SHOP, NEW_SHOP}  # as DNS does
    site.run(remove)
    site.ship()
    wait_routes(site, 0, SHOP)


def offboard(site):
    site.visited.discard(BLOG)
    site.follow("Offboard a team")
    site.ship()
    wait_routes(site, 0, BLOG)
    assert site.node[3].shell("ls /etc/keepalived/teams").split() == ["shop.conf"]


def serve_themselves(site):
    node = site.node[1]
    node.shell("mv /etc/keepalived/teams/shop.conf /root")
    assert "lacks teams/shop.conf" in node.shell(
        f"python3 /root/portal.py create wiki {WIKI} 10.3.0.12 2>&1 || true"
    )
    node.shell("mv /root/shop.conf /etc/keepalived/teams")
    site.follow("Let teams serve themselves")
    wait_routes(site, 3, WIKI)
    assert list(site.answers(WIKI, 10)) == ["server2"]
    site.shell("git pull -q")
    wait_for_newest_commit(site)


def find_a_client(site):
    """The log would be in the journal, which these machines lack."""
    node = site.node[1]
    assert node.shell("systemctl is-active keepalive-py-connections").strip() == "active"
    assert re.search(
        r"10\.1\.0\.2:\d+ .* shop", node.shell("timeout 10 keepalive-ctl sessions --follow || true")
    )


def take_a_node_out(site):
    site.node[2].shell("keepalive-ctl drain --node --reason kernel --wait 60s")
    wait_routes(site, 2, NEW_SHOP, SHOP6)
    site.node[2].shell(REBOOT)
    site.node[2].shell("keepalive-ctl undrain --node --reason kernel")
    wait_routes(site, 3, NEW_SHOP, SHOP6)


def miss_three_rollouts(site):
    site.node[2].shell("systemctl stop keepalive-py")
    for weight in (3, 4, 5):
        site.shell(f"{set_weight('wiki', weight)}; publish")
    site.node[2].shell("systemctl start keepalive-py")
    wait_for_newest_commit(site)


def rebuild_a_node(site):
    site.lose_machine(3)
    missing = "keepalive-ctl cluster status | grep '^node3.*missing' || true"
    eventually(lambda: site.shell(missing), within=PATIENCE, every=1, what="the loss of node3")
    site.replace_member()
    site.set_up(3)
    wait_for_newest_commit(site)
    wait_routes(site, 3, NEW_SHOP, SHOP6, WIKI)
    assert site.etcdctl("etcdctl endpoint health --cluster 2>&1").count("is healthy") == 3
    site.shell(set_weight("wiki", 6))
    site.shell("publish", 3)
    wait_for_newest_commit(site)


def add_a_node(site):
    site.add_machine(LATER_NODE)
    site.set_up(LATER_NODE)
    wait_routes(site, 4, NEW_SHOP, SHOP6, WIKI)
    check = "keepalive-ctl cluster status --check >/dev/null && echo fine || true"
    eventually(lambda: site.node[1].shell(check), within=PATIENCE, every=1, what="a clean status")


# The tasks of the guide, in the order of its sections.
TASKS = (
    build, set_up_the_pipeline, write_the_services, onboard, give_and_replace_a_token, take_back,
    fix_in_an_emergency, deploy, replace_a_server, move, offboard, serve_themselves,
)  # fmt: skip


def test_the_guide_works_as_printed_and_no_client_of_another_team_fails(tmp_path):
    assert len(TASKS) == len(SECTIONS)
    with Platform(tmp_path) as site:
        for task in (*TASKS, find_a_client, run_two_pipelines):
            task(site)
            print(task.__name__, site.requests.total(), site.failures, flush=True)
            assert site.failures == [], task.__name__
        assert min(site.requests[address] for address in (SHOP, SHOP6, NEW_SHOP, BLOG)) > 50
        site.visited.clear()  # without replication, the router's new hash breaks requests that are under way
        for task in (take_a_node_out, miss_three_rollouts, rebuild_a_node, add_a_node):
            task(site)
            assert sorted(site.answers(NEW_SHOP, 60)) == ["server2", "server3"], task.__name__
            print(task.__name__, flush=True)
