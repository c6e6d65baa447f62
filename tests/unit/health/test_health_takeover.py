"""The health that a table of another program stands for."""

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.health.decision import decide
from keepalive_py.health.lifecycle import start
from keepalive_py.health.takeover import continue_from_table

TCP, DYNAMIC = "TCP_CHECK {\n}", "MISC_CHECK {\nmisc_path /x\nmisc_dynamic\n}"


@pytest.mark.parametrize("alpha", ["", "alpha"])
@pytest.mark.parametrize(
    ("lines", "check", "weights"),
    [
        ("", TCP, [5, None]),
        ("inhibit_on_failure", TCP, [0, 5]),
        ("", DYNAMIC, [9, 0]),
        ("quorum 6\nhysteresis 2\nsorry_server 10.0.0.9 80", TCP, [5, None]),
        ("sorry_server 10.0.0.9 80", TCP, [None, None]),
    ],
)
def test_the_pool_stays_as_it_is(alpha, lines, check, weights):
    servers = "".join(f"real_server 10.0.0.{number} 80 {{\nweight 5\n{check}\n}}\n" for number in (0, 1))
    text = f"virtual_server 192.0.2.1 80 {{\n{alpha}\n{lines}\n{servers}}}\n"
    config = load("/c", Documents({"/c": text}), ReadOptions(), REGISTRY).config

    def recall(service, now):
        continue_from_table(service, lambda rs: weights[rs.endpoint.address.packed[3]])

    (service,), _ = start(config, 0.0, recall=recall)
    assert decide(service).weights == weights
    assert not any(checker.has_run for checker in service.checkers())
