"""Faults under which clients could fail without end. If over a tenth of them do, an alert must page.

An incident begins in a healthy cluster while clients keep arriving. Each is a generator that yields what is
wrong, and repairs its fault at the end. `Witness.pages` watches the fault for some seconds. promtool then
gets three minutes in which the gauges stay as they were, and the counters grow as fast as they did.
"""

from __future__ import annotations

import contextlib
import shlex
import time
from functools import partial

from lab.announcements.alerts import Period, pages, sampled_handshakes, scrape
from lab.announcements.clients import SENDERS, Clients, running, sending_syns
from lab.announcements.fabric_files import end_of_uplink
from lab.announcements.site import PORTS
from lab.announcements.violations import Violation, becomes_true

TOLERATED_SHARE = 0.1  # of new connections
PAGE_MINUTES = 3
HEALTHY_MINUTES = 2  # before the fault
SETTLE_TIME = 2.0  # s for the checks to notice a fault that they can see, apart from their timeout
CHECK_TIMEOUT = 5.0  # s; the default of `connect_timeout`
WATCH_TIME = 3.0  # s at least
SAMPLE_TIME = 20.0  # s for a node to take its next sample of connections
PROBLEM_TIME = 30.0  # s for a problem to begin or end
BLINKS = 3
BLINK_TIME = 1.3  # s
PROMISED_GAP = 3.0  # s


class Witness:
    """Watches the clients and the metrics. `counts` is that of the history's record."""

    def __init__(self, site, clients, counts):
        self.site = site
        self.clients = clients
        self.counts = counts
        self._healthy = self._watch(HEALTHY_MINUTES)

    def _next_sample(self):
        """Wait until each node that gets clients has counted further handshakes, and return that scrape.

        A busy node samples rarely, so that its counters grow in steps. A rate needs whole steps.
        """
        nodes = self.site.next_hops()
        first = latest = scrape(self.site.daemons)

        def has_sampled():
            nonlocal latest
            latest = scrape(self.site.daemons)
            return all(sampled_handshakes(latest, n) > sampled_handshakes(first, n) for n in nodes)

        becomes_true(has_sampled, SAMPLE_TIME)
        return latest, time.monotonic()

    def _watch(self, minutes):
        earlier, began = self._next_sample()
        time.sleep(WATCH_TIME)
        later, ended = self._next_sample()
        return Period(earlier, later, began, ended, minutes)

    def pages(self):
        """Return the share of the clients that fail at present, and the alerts that would page."""
        time.sleep(SETTLE_TIME)
        if self.site.fabric.checks_via_service:
            time.sleep(CHECK_TIMEOUT)  # the checks may end the fault, which then must not count as lasting
        self._next_sample()  # it may still count handshakes from before the fault
        period = self._watch(PAGE_MINUTES)
        names = pages([self._healthy, period], self.site.directory)
        return self.clients.failed_share(period.began, period.ended), names

    def judge(self, name):
        share, names = self.pages()
        if share <= TOLERATED_SHARE:
            self.counts[f"checked: {name} fails at most a tenth of the clients"] += 1
        elif names:
            self.counts[f"checked: {name} fails clients, and pages as {' and '.join(names)}"] += 1
        else:
            yield Violation("no page", f"{share:.0%} of the clients fail")

    def problems(self, node, kind):
        return [each for each in self.site.daemons[node].status()["problems"] if each["kind"] == kind]

    def expect(self, node, kind, *, is_present=True):
        if not becomes_true(lambda: bool(self.problems(node, kind)) == is_present, PROBLEM_TIME):
            yield Violation("missed problem" if is_present else "false problem", f"{kind} on node {node}")

    def expect_recovery(self):
        def is_whole():
            return self.site.next_hops() == set(self.site.numbers) and self.site.serves_all(PORTS[0])

        if not becomes_true(is_whole, PROBLEM_TIME):
            yield Violation("failed client", f"the cluster does not recover{self.site.tails()}")


@contextlib.contextmanager
def edited(site, nodes, change):
    """Have these nodes run with a changed keepalive_py.conf."""

    def load(texts):
        for number, text in texts.items():
            site.daemons[number].config.with_name("keepalive_py.conf").write_text(text)
            site.daemons[number].reload_and_wait()

    usual = {n: site.daemons[n].config.with_name("keepalive_py.conf").read_text() for n in nodes}
    load({number: change(text) for number, text in usual.items()})
    yield
    load(usual)


def blinking_default(witness):
    """The switches withdraw their default route from all nodes, several times."""
    site = witness.site

    def have_routes():
        return all(site.has_default_route(number) for number in site.numbers)

    began, began_at, gaps = time.monotonic(), time.time(), []
    for _ in range(BLINKS):
        withdrawn_at = time.monotonic()
        site.set_nodes_without_default(frozenset(site.numbers))
        time.sleep(BLINK_TIME)
        site.set_nodes_without_default(frozenset())
        becomes_true(have_routes, PROBLEM_TIME, every=0.1)
        gaps.append(time.monotonic() - withdrawn_at)
        time.sleep(2 * BLINK_TIME)
    if max(gaps) > PROMISED_GAP:
        witness.counts["exempt: blinks after which the default route took over 3 s to return"] += 1
        return
    witness.counts["checked: blinks of the default route"] += 1
    if changes := site.route_changes(site.vip, began_at):
        yield Violation("flap", f"the route to {site.vip} has changed: {changes}")
    if (share := witness.clients.failed_share(began, time.monotonic())) > TOLERATED_SHARE:
        yield Violation("failed client", f"{share:.0%} of the clients fail")


def static_route(witness, *, switches):
    """Node 1 has a default route over these switches beside the learned one, and one uplink falls silent.
    The remedy must then bring its clients back."""
    site, kind = witness.site, "default_route_not_learned"
    node, family = site.daemons[1].namespace, site.setup.family
    hops = ""
    for switch in switches:
        is_unnumbered = site.fabric.sessions == "unnumbered"
        gateway = "inet6 fe80::1" if is_unnumbered else end_of_uplink(family, switch, 1, 1)
        hops += f" nexthop via {gateway} dev eth{switch}"
    # On a node with FRR, it is the route that BIRD leaves behind.
    is_left_over = site.setup.file.kind == "frr" and site.setup.is_asked and len(switches) > 1
    origin = "proto bird metric 32" if is_left_over else "metric 1"
    keyword = "bgp_announcer {\nlearn_default_route\n"
    with edited(
        site, [1], lambda text: text.replace("learn_default_route", "").replace("bgp_announcer {\n", keyword)
    ):
        node.output(shlex.split(f"ip -{family} route add default {origin}{hops}"))
        yield from witness.expect(1, kind)
        site.set_silent_uplinks({(1, 1)})
        site.wait_sessions({(1, 1)})
        yield from witness.judge("a static route over a silent uplink")
        for problem in witness.problems(1, kind):
            node.output(shlex.split(problem["remedy"].rpartition("run: ")[2]))
        yield from witness.expect(1, kind, is_present=False)
        yield from witness.expect_recovery()
        site.set_silent_uplinks(frozenset())
        site.wait_sessions()


def same_local_addresses(witness):
    """Node 2 gets the local addresses of node 1. With replication, both must name the other."""
    site, kind = witness.site, "local_addresses_shared"

    def as_node_1(text):
        for own, other in zip(site.local_addresses(2), site.local_addresses(1), strict=True):
            text = text.replace(own, other)
        return text

    with edited(site, [2], as_node_1):
        for node, other in ((1, 2), (2, 1)) if site.fabric.replicates else ():
            yield from witness.expect(node, kind)
            for problem in witness.problems(node, kind):
                if (problem["where"], problem["severity"]) != (f"member {site.address(other)}", "critical"):
                    yield Violation("wrong problem", str(problem))
        yield from witness.judge("sharing local addresses")
        if not site.fabric.checks_via_service and site.next_hops() != set(site.numbers):
            yield Violation("wrong route", "a node has withdrawn the address")
    if (
        not site.fabric.replicates
    ):  # node 2 answers ARP for such an address until its last session has expired
        site.pin_local_addresses()
    for node in site.numbers:
        yield from witness.expect(node, kind, is_present=False)


def failing_server(witness, *, fault, keyword=""):
    """The second server of the first port fails the local addresses, and answers the nodes' own."""
    site = witness.site

    def with_keyword(text):
        return text.replace("global_defs {", f"global_defs {{\n{keyword}")

    with edited(site, site.numbers if keyword else (), with_keyword), site.failing_second_server(fault):
        yield from witness.judge(f"a server that {fault}{keyword and f', with {keyword},'}")


def new_groups(witness):
    """Node 1 gets a first group of the other family, and another node's group of its own family."""
    site = witness.site
    ranges = {4: "10.200.0.0/16", 6: "fd00:200::/32"}
    addresses = {4: "10.200.9.1", 6: "fd00:200:9::1"}
    own_family, new_family = site.setup.family, 10 - site.setup.family

    def with_groups(text):
        groups = "".join(f"local_address_group new{n} {{\n{each}\n}}\n" for n, each in addresses.items())
        return text.replace("local_range", f"local_range {ranges[new_family]}\nlocal_range") + groups

    def render():
        done = site.ctl(1, f"render bird -f {site.daemons[1].config}")
        site.routers[1].config.write_text(done.stdout)
        site.routers[1].query("configure")
        return done

    with edited(site, [1], with_groups):
        done = render()
        if addresses[new_family] not in done.stdout or addresses[own_family] in done.stdout:
            yield Violation("wrong route", f"the rendered file is:\n{done.stdout}")
        if f"new{own_family}" not in done.stderr:
            yield Violation("missed problem", "`render` does not name the group that it leaves out")
        yield from harmless(witness, "a new group")
    render()


def stray_syns(witness, *, kind):
    with sending_syns(witness.site, kind):
        yield from harmless(witness, f"a {kind}")


def harmless(witness, name):
    share, names = witness.pages()
    witness.counts[f"checked: {name} in a healthy cluster"] += 1
    if share:
        yield Violation("failed client", f"{share:.0%} of the clients fail")
    for alert in names:
        yield Violation("false alert", alert)


INCIDENTS = {
    "blinking_default": blinking_default,
    "static_route": partial(static_route, switches=(1,)),
    "static_route_over_both_uplinks": partial(static_route, switches=(1, 2)),
    "same_local_addresses": same_local_addresses,
    "no_route_back": partial(failing_server, fault="has no route back"),
    "no_route_back_with_redispatch": partial(failing_server, fault="has no route back", keyword="redispatch"),
    "server_drops": partial(failing_server, fault="drops"),
    "server_refuses": partial(failing_server, fault="refuses"),
    "new_groups": new_groups,
    **{kind: partial(stray_syns, kind=kind) for kind in SENDERS},
}


def play_incidents(site, names, record):
    clients = Clients(site)
    with running(site.client, clients.arrive()):
        witness = Witness(site, clients, record.counts)
        for name in names:
            record.add(name, INCIDENTS[name](witness))
            record.add(f"after {name}", witness.expect_recovery())
    clients.failed_share(0, time.monotonic())  # waits for the last ones
