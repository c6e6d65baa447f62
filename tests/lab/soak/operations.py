"""What an operator or a failure does. Each operation ends with all machines at work again.

It raises AssertionError if a command, the status or the routes are not as the manual says meanwhile.
"""

import contextlib
import random
import time
from dataclasses import dataclass, field

from keepalive_py.kernel_resources import REPLICATION_TABLE
from lab.soak.guide import NODES, SERVERS, SWITCHES
from lab.soak.site import INTERFACES, OWN, RANGE, SHARED, SHOP, VIP, Site

OPERATIONS = []
WITNESS = 1  # the node whose processes never end, so that a leak can show


@dataclass
class Turn:
    """One operation on node `n` or server `r`. `lost_servers`: their connections end. `died_at`: from then
    on nobody could ask the node, which got packets until `withdrawn_at`. `misses_ends`: it could not report
    them for a while. `loses_table`: nor can it find them in its kernel afterwards."""

    site: Site
    chance: random.Random
    name: str
    n: int
    r: int
    began: float
    ended: float = 0.0
    lost_servers: set = field(default_factory=set)
    died_at: float = 0.0
    withdrawn_at: float = 0.0
    misses_ends: bool = False
    loses_table: bool = False

    @property
    def node(self):
        return self.site.node[self.n]

    def ctl(self, words, expected=0):
        return self.site.ctl(self.n, words, expected)

    def wait_problem(self, kind):
        self.site.wait(lambda: kind in self.site.problems(self.n), f"the problem {kind}")

    def wait_attracting(self, *prefixes):
        """Wait until the switches send only these of the addresses that all nodes announce to this one."""
        site = self.site
        site.wait(
            lambda: site.attracted(self.n) & {VIP, SHOP, RANGE} == set(prefixes),
            lambda: f"only {prefixes} for node{self.n}, but {site.attracted(self.n)}",
        )
        self.withdrawn_at = site.last_move()
        time.sleep(1)  # for the connections to move

    @contextlib.contextmanager
    def new_daemon(self):
        """Wait afterwards until another daemon answers on a node that is not the witness."""
        self.n = self.chance.choice([each for each in NODES if each != WITNESS])
        before, self.misses_ends = self.site.status(self.n)["started_at"], True
        yield
        self.site.wait(lambda: self.site.status(self.n).get("started_at", before) != before, "a new daemon")


def operation(function):
    OPERATIONS.append(function)
    return function


# ------------------------------------------------------------ configuration


@operation
def reload(turn):
    turn.node.shell("systemctl reload keepalive-py")


@operation
def roll_out_weights(turn):
    turn.site.weights = {server: turn.chance.randint(1, 5) for server in turn.site.weights}
    turn.site.publish(turn.n, turn.chance.choice(("", "--at-once")))


@operation
def roll_out_servers(turn):
    site, absent = turn.site, set(SERVERS) - set(turn.site.weights)
    turn.lost_servers = set() if absent else {turn.r}
    site.weights = {each: site.weights.get(each, 2) for each in SERVERS if each not in turn.lost_servers}
    site.publish(turn.n, "--at-once")


@operation
def roll_out_a_service(turn):
    turn.site.extra_port = 0 if turn.site.extra_port else turn.chance.randint(8000, 8999)
    turn.site.publish(turn.n, turn.chance.choice(("", "--at-once")))


@operation
def roll_out_a_mistake(turn):
    turn.node.write(SHARED, turn.site.shared_file().replace("lvs_sched", "lvs_shed", 1))
    turn.ctl("cluster config put", expected=1)
    turn.node.write(SHARED, turn.site.shared_file())
    turn.ctl("reload")


@operation
def roll_back(turn):
    generation = turn.site.status(turn.n)["configuration"]["generation"]
    turn.node.write(SHARED, turn.site.shared_file().replace("weight ", "weight 1"))
    turn.ctl("reload", expected=1)  # the text is not published
    turn.ctl("reload --confirm")
    turn.ctl(f"config rollback {generation}")
    assert turn.site.kernel_services(turn.n) == turn.site.services()
    turn.node.write(SHARED, turn.site.shared_file())
    turn.ctl("reload")


@operation
def change_local_addresses(turn):
    """Until the routing daemon has its new file, the answers to added addresses may go to any node. The
    witness changes them back, so that its kernel objects can be compared."""
    for is_back in (False, True) if turn.n == WITNESS else (False,):
        if is_back:
            turn.site.wait(lambda: not turn.site.problems(turn.n), "the new routes")
        text, usual, more = turn.node.path(OWN).read_text(), f"-10.200.{turn.n}.15", f"-10.200.{turn.n}.19"
        edited = text.replace(usual, more) if usual in text else text.replace(more, usual)
        assert edited != text, "docs/first-cluster.md has other local addresses"
        turn.node.write(OWN, edited)
        turn.ctl("reload")
        turn.wait_problem("export_mismatch")
        turn.node.shell("keepalive-ctl render bird >/etc/bird/bird.conf && birdc configure")


# ------------------------------------------------------------ real servers


@operation
def change_a_registration(turn):
    absent = set(SERVERS) - turn.site.registered
    turn.lost_servers = set() if absent else {turn.r}
    turn.site.register(min(absent, default=turn.r), is_member=bool(absent))


@operation
def override_a_weight(turn):
    turn.ctl(f"weight 10.3.0.1{turn.r} 7 --for 1s")
    time.sleep(1)


@operation
def drain_a_server(turn):
    site, turn.lost_servers = turn.site, {(turn.r, "udp")}
    turn.ctl(f"drain 10.3.0.1{turn.r}")
    for n in NODES:
        site.wait(lambda n=n: not site.kernel_services(n)[VIP, 80].get(turn.r), f"the drain on node{n}")
    site.ctl(turn.chance.choice(NODES), f"undrain 10.3.0.1{turn.r}")


@operation
def kill_a_server(turn):
    site, turn.lost_servers = turn.site, {turn.r}
    site.server[turn.r].shell("systemctl kill --signal=KILL nginx; systemctl stop nginx")
    site.wait(lambda: turn.r not in site.kernel_services(turn.n)[VIP, 80], "the removal of the server")
    site.server[turn.r].shell("systemctl start nginx")


@operation
def restart_each_server(turn):
    """Without a drain. The next one follows when the last one passes its checks."""
    site, turn.lost_servers = turn.site, set(SERVERS)
    for server in site.server.values():
        server.shell("systemctl stop nginx; sleep 0.5; systemctl start nginx; sleep 1")
        for n in NODES:
            site.wait(
                lambda n=n: (count := site.status(n)["servers"])["alive"] == count["total"], "the checks"
            )


@operation
def restart_an_agent(turn):
    turn.site.server[turn.r].shell("systemctl restart keepalive-py-realserver")


# ------------------------------------------------------------ the daemon


@operation
def restart(turn):
    with turn.new_daemon():
        turn.node.shell("systemctl restart keepalive-py")


@operation
def crash(turn):
    with turn.new_daemon():
        turn.node.shell("systemctl kill --kill-who=main --signal=KILL keepalive-py")
        time.sleep(0.8)
        assert {VIP, SHOP, RANGE} <= turn.site.attracted(turn.n)


@operation
def upgrade(turn):
    with turn.new_daemon():
        turn.node.shell("systemctl kill --kill-who=main --signal=RTMIN+10 keepalive-py")


@operation
def kill_the_replication(turn):
    turn.n = turn.chance.choice([each for each in NODES if each != WITNESS])
    pid, turn.misses_ends = turn.site.status(turn.n)["session_replication"]["pid"], True
    turn.node.shell(f"kill -KILL {pid}")
    turn.site.wait(lambda: turn.site.status(turn.n)["session_replication"]["pid"] != pid, "a new process")


@operation
def stop_and_withdraw(turn):
    """As when systemd gives up. The others fetch what they lack from the buddy."""
    with turn.new_daemon():
        stopped_at = time.time()
        turn.node.shell("systemctl stop keepalive-py")
        turn.node.shell("keepalive-ctl announcer withdraw")  # after a stop, the unit only lowers the routes
        turn.wait_attracting()
        turn.died_at = stopped_at
        turn.node.shell("systemctl start keepalive-py")


# ------------------------------------------------------------ nodes


@operation
def drain_a_node(turn):
    turn.ctl("drain --node --wait 60s")
    turn.wait_attracting(RANGE)
    turn.site.ctl(turn.n % len(NODES) + 1, "cluster may-stop", expected=1)
    turn.ctl("undrain --node")


@operation
def drain_and_stop_a_node(turn):
    with turn.new_daemon():
        turn.ctl("drain --node --wait 60s")
        turn.node.shell("systemctl stop keepalive-py")
        turn.wait_attracting()
        turn.node.shell("systemctl start keepalive-py")
    turn.ctl("undrain --node")


@operation
def lose_a_node(turn):
    """It falls silent, and comes back with an empty kernel."""
    with turn.new_daemon():
        turn.died_at, turn.loses_table = time.time(), True
        turn.node.shell("printf 'qdisc add dev eth%d root pfifo limit 0\\n' 1 2 3 | tc -batch -")
        turn.node.shell(
            "systemctl kill --signal=KILL keepalive-py bird etcd; systemctl stop keepalive-py bird etcd"
        )
        turn.wait_attracting()
        turn.node.shell("nft flush ruleset; conntrack -F" + "; ipvsadm -C" * (turn.site.dataplane == "ipvs"))
        turn.node.namespace.ip(*(f"address flush dev {name}\nlink set {name} down" for name in INTERFACES))
        turn.node.shell("printf 'qdisc del dev eth%d root\\n' 1 2 3 | tc -batch -")
        turn.node.shell("systemctl start --no-block etcd bird keepalive-py")


@operation
def switch_forwarding_off(turn):
    """A reset that the node does not forward is reported only when its entry expires."""
    turn.misses_ends = True
    turn.node.namespace.sysctl("net.ipv4.ip_forward", 0)
    turn.wait_attracting()
    turn.wait_problem("forwarding_off")
    turn.node.namespace.sysctl("net.ipv4.ip_forward", 1)


@operation
def lose_the_way_to_the_servers(turn):
    """Replication and etcd take the same way. The node removes the servers one by one, and meanwhile gives
    their flows of UDP to those that are left."""
    turn.lost_servers = {(server, "udp") for server in SERVERS}
    turn.died_at, turn.misses_ends, turn.loses_table = time.time(), True, True
    turn.site.bridge.ip(f"link set node{turn.n} down")
    turn.wait_attracting()
    assert not turn.site.status(turn.n)["session_replication"]["can_stop"]
    turn.site.bridge.ip(f"link set node{turn.n} up")


@operation
def lose_an_uplink(turn):
    switch = turn.site.switch[turn.chance.choice(SWITCHES)]
    switch.namespace.ip(f"link set eth{turn.n} down")
    turn.wait_problem("uplink_not_up")
    time.sleep(1)
    switch.namespace.ip(f"link set eth{turn.n} up")


@operation
def restart_bird(turn):
    turn.node.shell("systemctl stop bird")
    turn.wait_attracting()
    turn.node.shell("systemctl start bird")


@operation
def flush_the_firewall(turn):
    """The status cannot tell when it is over: a table is missed only when it is put back."""

    turn.misses_ends = True
    turn.node.shell("nft flush ruleset")
    turn.site.wait(
        lambda: REPLICATION_TABLE in turn.node.shell("nft list tables"), "the rules of replication"
    )


# ------------------------------------------------------------ etcd


@operation
def restart_a_member_of_etcd(turn):
    turn.node.shell("systemctl restart etcd")


@operation
def lose_etcd(turn):
    for node in turn.site.node.values():
        node.shell("systemctl kill --signal=KILL etcd; systemctl stop etcd")
    turn.wait_problem("etcd_unreachable")
    turn.ctl("cluster may-stop", expected=1)
    for node in turn.site.node.values():
        node.shell("systemctl start --no-block etcd")
