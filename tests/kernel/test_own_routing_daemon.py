"""The main job: a keepalived.conf, FULLNAT on IPVS, and an address on `lo` that the host's FRR exports."""

import pytest
from lab.announcements.site import PORTS, Setup, Site, answers


@pytest.mark.release(only=["6"])  # CI has generated histories, and a case of this kind
@pytest.mark.parametrize("family", [4, 6])
def test_the_route_follows_health_and_drains(family):
    with Site(Setup("frr-network", family, is_preset=True, nodes=1), dataplane="ipvs") as site:
        site.start()
        assert site.serves_all(80)

        site.set_dead_pools({(1, port) for port in PORTS})
        site.wait_next_hops()
        assert site.next_hops(site.bystander) == {1}
        site.set_dead_pools(())
        site.wait_next_hops(1)

        with site.connect(80) as connection:
            assert site.drain(1).stdout.endswith("\nno longer announced\n")
            site.wait_next_hops()
            site.switch.ip(f"route add {site.vip} via {site.address(1)}")  # as a switch that is late
            assert answers(connection)
        assert site.serves_all(80)
