"""The guide of the reference system works, and a minute of everyday operations costs it no connection."""

from lab.soak.run import soak
from lab.stalls import WrongState


def test_the_reference_system_in_operation(tmp_path, capsys):
    with capsys.disabled():
        wrong = soak(tmp_path, "nftables", seed=1, seconds=60)
    if any("would send" in line or "Traceback" in line for line in wrong):
        raise WrongState(wrong)
    assert wrong == []
