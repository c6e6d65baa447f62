"""The example of the library, with real clients."""

import sys

from lab.chain import CHECK, service
from lab.rolling_deployment import WITHIN, check_no_request_is_lost, start

from keepalive_py.client.blocking import Client


def test_a_server_is_replaced_without_losing_a_request(chain):
    check_no_request_is_lost(chain, sys.executable)


def test_it_does_not_end_a_rollback_unless_confirmed(chain):
    for scheduler in ("wrr", "rr"):
        chain.run(service(weights={"a": 1, "b": 1}, each=CHECK, scheduler=scheduler))
    chain.ctl("config", "rollback", "1")
    text = chain.daemon.config.read_text()
    (hold,) = Client(str(chain.daemon.control)).get("/v1/config")["holds"]
    for options, status in (((), 1), (("--confirm", "hold-other"), 1), (("--confirm", hold["word"]), 0)):
        assert chain.daemon.config.read_text() == text
        with start(chain, sys.executable, *options) as example:
            output = example.communicate(timeout=WITHIN)[0]
        assert example.returncode == status, output
