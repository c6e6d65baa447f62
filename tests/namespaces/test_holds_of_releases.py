"""The holds and pins that earlier releases have stored follow today's rules."""

import contextlib
import json

import pytest
from lab import pair_histories
from lab.daemons import KeepalivePy
from releases import LAST_RELEASE
from releases.installation import Installation, source_of

from keepalive_py.client.blocking import Client
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually

WAYS_BACK = ("rollback", "kernel")


def service(port, weight, line=""):
    server = f"real_server 10.0.0.1 80 {{\nweight {weight}\n}}\n"
    return f"virtual_server 192.0.2.10 {port} {{\nprotocol TCP\nlb_kind NAT\n{line}\n{server}}}\n"


class Node:
    def __init__(self, host, directory, release):
        self.installation = Installation(directory / "venv", release)
        self.state = directory / "state"
        options = ("-G", "--dataplane=memory", "--rollback", f"--state-directory={self.state}")
        self.daemon = KeepalivePy(host, directory, options=options)
        self.daemon.program = str(self.installation.bin / "keepalive-py")
        self.daemon.config.write_text("include team-*.conf\n")
        self.control = Client(str(self.daemon.control), 120)
        self.blog, self.shop = directory / "team-blog.conf", directory / "team-shop.conf"
        self.blog.write_text(service(81, 1))
        self.shop.write_text(service(80, 1))

    def start(self):
        self.daemon.start_and_wait()
        eventually(self.daemon.control.exists, within=120, what="the control socket")

    def reload(self, shop):
        self.shop.write_text(shop)
        return self.control.post("/v1/config/apply")

    def weights_at_start(self, **how):
        options = Options(config_file=str(self.daemon.config), state_directory=str(self.state))
        services = load_at_start(options, read_only=True, **how).config.virtual_servers
        return [server.weight for vs in services for server in vs.real_servers]


@pytest.fixture
def node(release, tmp_path):
    with contextlib.closing(Namespace("node")) as host:
        node = Node(host, tmp_path, release)
        try:
            node.start()
            yield node
        finally:
            node.daemon.stop()


@pytest.mark.release(only=["6e4e183"])  # CI has other cases
@pytest.mark.parametrize("release", ["6e4e183", "7f074a8"])
def test_a_pin_becomes_a_hold_on_the_files_that_the_rollback_has_undone(node):
    node.reload(service(80, 2))
    node.control.post("/v1/config/rollback", generation=1)
    node.daemon.stop()
    node.blog.write_text(service(81, 3))
    node.installation.upgrade()
    node.start()

    holds = node.control.get("/v1/config")["holds"]
    assert [(hold["cause"], hold["files"]) for hold in holds] == [("rolled_back", [str(node.shop)])]
    assert (node.weights_at_start(), (node.state / "config/pin.json").exists()) == ([1, 1], False)
    node.shop.write_text(service(80, 4))
    assert node.weights_at_start() == [1, 1]
    node.control.post("/v1/config/apply", confirm=True, hold=holds[0]["word"])
    assert node.weights_at_start() == [3, 4]


@pytest.mark.release(but=["rollback"])  # CI has the other case
@pytest.mark.parametrize(("release", "way_back"), [(LAST_RELEASE, way) for way in WAYS_BACK], ids=WAYS_BACK)
def test_a_hold_outlasts_an_upgrade_and_a_downgrade(node, release, way_back):
    def holds_after(change):
        node.daemon.stop()
        change()
        node.start()
        status = node.control.get("/v1/config")
        assert status["origin"] == "generation 1"
        return [(hold["cause"], hold["word"]) for hold in status["holds"]]

    node.reload(service(80, 2, "lb_algo conhash" if way_back == "kernel" else ""))
    if way_back == "rollback":
        node.control.post("/v1/config/rollback", generation=1)
    holds = holds_after(lambda: node.blog.write_text(service(81, 3)))
    assert len(holds) == 1
    assert holds_after(node.installation.upgrade) == holds
    assert holds_after(lambda: node.installation.upgrade(source_of(release))) == holds
    node.blog.write_text(service(81, 1))
    assert node.reload(service(80, 1))["state"] == "accepted"


@pytest.mark.release(but=["0"])  # CI has other cases
@pytest.mark.parametrize("first", range(0, 12, 2))
def test_no_start_of_a_pair_has_more_fights_than_with_the_last_release(first):
    worse, counts = pair_histories.compare(range(first, first + 2))
    assert (worse, counts["deployments"] > 0) == ([], True)


@pytest.mark.parametrize("release", ["7f074a8"])
def test_of_the_stored_refusals_only_damaged_and_undone_ones_hold_a_start(node):
    assert node.reload(service(80, 2, "delay_lop 5"))["refused"]
    assert (node.weights_at_start(), node.weights_at_start(is_upgrade=True)) == ([1, 2], [1, 1])
    assert node.reload(service(80, 3)[:-2])["refused"]
    assert node.weights_at_start() == [1, 1]

    assert node.reload(service(80, 4, "lb_algo conhash"))["state"] == "refused_by_host"
    assert node.weights_at_start() == [1, 1]

    # A refusal by a component differs only in its words. The start after it writes a pin.
    node.daemon.stop()
    file = node.state / "config/held.json"
    saved = json.loads(file.read_text())
    saved["edits"][0]["why"] = "the check cannot run"
    file.write_text(json.dumps(saved))
    node.start()
    assert (node.state / "config/pin.json").exists()
    assert (node.weights_at_start(), node.weights_at_start(is_upgrade=True)) == ([1, 4], [1, 4])
