"""A few rollouts under real traffic. tests/lab/README.md has the command for many."""

import contextlib

from lab.rollouts import crowded_node
from lab.rollouts.changes import Change, ServerFailure, Service, SharedFile
from lab.rollouts.properties import roll_out
from lab.rollouts.site import Site
from lab.rollouts.typos import lost_digits

FILE = SharedFile()
NEW_PORT = Service("192.0.2.10", 443, server_ports=(8443, 8443))
HARMFUL = {
    "no return route": FILE.with_service(2, method="NAT"),  # a service without clients
    "`rule any`": SharedFile((*FILE.services, NEW_PORT), rule="all"),
    "recent clients": FILE.with_service(0, denied="10.0.0.0/8"),
}


def test_harmful_changes_stop_at_the_first_node_and_a_harmless_one_completes(tmp_path):
    with contextlib.closing(Site(tmp_path)) as site:
        site.start(FILE)
        for cause, edited in HARMFUL.items():
            outcome = roll_out(site, Change(cause, True, FILE, edited, first=2))
            assert outcome.is_right, outcome
            assert cause in outcome.message
        edited = FILE.with_service(0, local_nets=(200, 200))
        failure = ServerFailure("10.3.0.11", is_silent=False, delay=0.5)
        outcome = roll_out(site, Change("a local address more", False, FILE, edited, 2, failure))
        assert outcome.is_right, outcome


def test_a_crowd_hides_neither_a_quiet_service_nor_the_drops_of_a_limit(tmp_path):
    causes = {
        "virtual_server 192.0.2.2 5432 {": "(db): has clients",
        "max_connections 10": "(api): its lower `max_connections` turns clients away",
    }
    typos = list(lost_digits(crowded_node.FILE.splitlines()))
    with contextlib.closing(crowded_node.CrowdedNode(tmp_path)) as node:
        node.start(crowded_node.FILE)
        node.fill(15_000)
        with node.visited():
            for line, cause in causes.items():
                node.write(1, next(typo.text for typo in typos if line in typo.lines))
                result = node.ctl(1, "reload", "--trial", "60")
                assert cause in " ".join(result.stderr.split()), result
