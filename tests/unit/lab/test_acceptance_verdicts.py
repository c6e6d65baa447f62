"""What the acceptance test refuses. tests/traffic and tests/kernel run it."""

from unittest.mock import Mock

import pytest

from keepalive_py.cli import ctl
from keepalive_py.cli.takeover import programs
from keepalive_py.lab import acceptance, command_server
from keepalive_py.lab.acceptance import Acceptance
from keepalive_py.lab.acceptance_network import SERVERS, Reply
from keepalive_py.lab.waiting import LabError


@pytest.mark.parametrize(
    ("dataplane", "shares", "is_accepted"),
    [
        ("ipvs", (20, 0, 40), True),
        ("ipvs", (21, 0, 39), False),
        ("dpvs", (108, 0, 192), True),
        ("dpvs", (150, 0, 150), False),
        ("dpvs", (100, 1, 199), False),
    ],
)
def test_connections_must_follow_the_weights(dataplane, shares, is_accepted):
    node = Mock(dataplane=dataplane)
    node.network.request.side_effect = [
        Reply(server, "", 0) for server, share in zip(SERVERS, shares, strict=True) for _ in range(share)
    ]
    text = "{}:{}:{} connections for the weights 1:0:2".format(*shares)
    if is_accepted:
        assert Acceptance(node).count((1, 0, 2)) == text
    else:
        with pytest.raises(LabError, match=text):
            Acceptance(node).count((1, 0, 2))


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--dataplane dpvs", "needs --agent and --interface"),
        ("--interface eth1", "need --dataplane dpvs"),
        ("--dataplane dpvs --agent unix:/none --interface eth1 --stop-dpvs true", "give both"),
        ("--services 0", "1 to 10000"),
        ("--keepalived keepalived", "would disable runner.service"),
    ],
)
def test_options_that_do_not_fit_are_refused(words, error, capsys, monkeypatch):
    monkeypatch.setattr(programs, "unit_of", lambda _: "runner.service")
    assert ctl.main(["lab", "accept", *words.split()]) == 1
    assert error in capsys.readouterr().err


def test_the_verdict_comes_before_the_slow_removal_of_the_network(monkeypatch):
    said = []
    node = Mock(has_fullnat_patches=True)
    node.network.close.side_effect = lambda: said.append("removed")
    monkeypatch.setattr(acceptance, "Node", lambda *_: node)
    monkeypatch.setattr(Acceptance, "steps", lambda _: {"stop": lambda: "done"})
    assert acceptance.run(acceptance.Subject(), said.append)
    assert said[2:] == [
        "The test has passed. Removing its network, which can take two minutes on this kernel.",
        "removed",
    ]


def test_other_namespaces_are_not_taken_for_those_of_a_lab(tmp_path, monkeypatch):
    """The removal of a lab kills the processes in its namespaces."""
    ours = ["lab-bridge", "lab-client", "lab-node3", "lab-rs1", "lab-switch2"]
    for name in (*ours, "lab-router", "lab-node1-old", "node1"):
        (tmp_path / name).touch()
    monkeypatch.setattr(command_server, "NAMESPACES", tmp_path)
    assert command_server.published_names() == ours


@pytest.mark.parametrize("error", ["no answer", "not within 60 s: `Startup complete`\nInitializing ipvs"])
def test_a_failed_step_shows_the_log_once(error):
    node, said = Mock(), []
    node.daemon.tail.return_value = "Initializing ipvs"
    assert not acceptance._run_step("start", Mock(side_effect=LabError(error)), node, said.append)
    assert said[0] == f"FAILED    start           {error}"
    assert "\n".join(said).count("Initializing ipvs") == 1
