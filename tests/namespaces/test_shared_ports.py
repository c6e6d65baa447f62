"""Without replication, one port's application must not cost the other ports of its address a connection."""

import contextlib

from lab.announcements.site import CLIENTS, NEW_PORT, TIMEOUT, Setup, Site, answers

from keepalive_py.lab.waiting import equal

OTHER_PORT = 443


@contextlib.contextmanager
def undisturbed_clients(site):
    """Require that the switch's route never changes, and that open connections to port 80 go on."""
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(site.connect(80)) for _ in range(CLIENTS)]

        def require_all_served():
            assert site.next_hops() == set(site.numbers), site.tails()
            assert sum(map(answers, connections)) == CLIENTS, site.tails()

        require_all_served()
        moves = count_moves(site)
        yield require_all_served
        require_all_served()
        assert count_moves(site) == moves, site.tails()


def count_moves(site):
    return [daemon.log.read_text().count(f"VIP {site.vip} announced ->") for daemon in site.daemons.values()]


def wait_failed_services(site, number, count):
    def failed():
        return [each["kind"] for each in site.daemons[number].status()["problems"]].count("no_server")

    equal(failed, count, within=TIMEOUT, what=site.tails)


def test_a_new_port_that_is_not_ready_costs_no_connection_by_default():
    with Site(Setup("bird-rendered")) as site:
        site.start()
        site.set_dead_pools({(number, NEW_PORT) for number in site.numbers})
        with undisturbed_clients(site) as require_all_served:
            for number in site.numbers:
                site.add_port(number)
                wait_failed_services(site, number, 1)
                require_all_served()
            site.set_dead_pools(())
            for number in site.numbers:
                wait_failed_services(site, number, 0)
            assert site.serves_all(NEW_PORT)
        site.set_dead_pools({(1, NEW_PORT)})  # it has worked, so it counts now
        site.wait_next_hops(2)


def test_ten_restarts_of_an_application_cost_no_connection_with_rule_any():
    with Site(Setup("bird-rendered", rule="any")) as site:
        site.start()
        with undisturbed_clients(site) as require_all_served:
            for _ in range(10):
                for is_down in (True, False):
                    site.set_dead_pools({(number, OTHER_PORT) for number in site.numbers if is_down})
                    for number in site.numbers:
                        wait_failed_services(site, number, int(is_down))
                    require_all_served()
