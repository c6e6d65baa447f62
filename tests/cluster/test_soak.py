"""The guide of the reference system works, and everyday operations cost it no connection."""

import pytest
from lab.soak.run import soak
from lab.stalls import WrongState

# No server dies and no connection moves in these, so no client depends on how soon a node reacts.
CHANGES = ("reload", "roll_out_weights", "roll_out_a_mistake", "restart_a_member_of_etcd", "restart_an_agent")


def check(directory, capsys, **operations):
    with capsys.disabled():
        wrong = soak(directory, "nftables", seed=1, **operations)
    report = "\n".join(wrong)
    if "would send" in report or "Traceback" in report:
        raise WrongState(report)
    assert not wrong, report


def test_changes_of_the_reference_system(tmp_path, capsys):
    check(tmp_path, capsys, count=len(CHANGES), names=CHANGES)


@pytest.mark.release  # measures how soon something happens
def test_the_reference_system_in_operation(tmp_path, capsys):
    """Servers, links and nodes fail. A node that reacts a second late loses clients."""
    check(tmp_path, capsys, seconds=60)
