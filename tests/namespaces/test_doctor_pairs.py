"""The doctor's verdicts on VRRP instances against a real client."""

from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context

import pytest
from lab.generated_pairs import dead_application, filtered_adverts, run_fault, wrong_peer
from lab.site import doctor

from keepalive_py.lab.namespace import Namespace, link

pytestmark = pytest.mark.release  # a sample of a long run

INSTANCE = "vrrp_instance V {\ninterface eth0\nvirtual_router_id 7\nadvert_int 0.1\nversion 3\n%s\n}\n"


def test_the_verdict_on_a_generated_pair_is_that_of_the_client():
    """The cases mostly wait, so they run side by side."""
    seed_of_fault = {dead_application: 0, filtered_adverts: 10, wrong_peer: 11}
    with ProcessPoolExecutor(3, get_context("spawn")) as pool:
        results = list(pool.map(run_fault, seed_of_fault.keys(), seed_of_fault.values()))
    assert [each.text for each in results if not (each.is_named and each.clients_fail)] == []


def test_it_is_never_content_with_nothing(tmp_path):
    def examine(text):
        (tmp_path / "a.conf").write_text(text)
        result = doctor(
            node, "-f", str(tmp_path / "a.conf"), "--control", str(tmp_path / "no"), "--wait", "1"
        )
        return result["state"], result["cause"] and result["cause"]["kind"]

    with closing(Namespace("node")) as node, closing(Namespace("other")) as other:
        link(node, "eth0", other, "eth0")
        node.ip("address add 10.0.0.1/24 dev eth0")
        instance = INSTANCE % "virtual_ipaddress {\n10.0.0.100/24\n}"
        assert examine("global_defs {\n}\n") == ("unknown", None)
        assert examine(instance) == ("critical", "vrrp_no_master")
        other.ip("address add 10.0.0.100/24 dev eth0")
        assert examine(instance) == ("unknown", None)
