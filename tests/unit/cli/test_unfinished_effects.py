"""A command that has only written or read a record says what has not happened yet."""

import socket

import pytest

from keepalive_py.announcer.status_file import STATUS_FILE
from keepalive_py.cli import ctl
from keepalive_py.cli.commands import clean_up
from keepalive_py.cli.commands.announcer import vips
from keepalive_py.daemon import clean_up as removal
from keepalive_py.daemon.stored_data import OWNER
from keepalive_py.kernel.address_placement import Outcome
from keepalive_py.system.state_directory import StateDirectory


@pytest.mark.parametrize(
    ("options", "note"), [([], "loads no module before the next boot"), (["--remove"], "module stays")]
)
def test_toa_persist_changes_only_the_next_boot(tmp_path, capsys, options, note):
    assert ctl.main(["toa", "persist", "toa", f"--etc={tmp_path}", *options]) == 0
    assert note in capsys.readouterr().err


def test_the_status_of_a_killed_announcer_is_only_a_record(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(vips.Client, "get", lambda *_: {"problems": []})
    state = StateDirectory(str(tmp_path))
    state.save(STATUS_FILE, {"running": True})
    state.save(OWNER, {"control": f"{tmp_path}/control", "state_directory": ""})
    words = ["announcer", "status", f"--state-directory={tmp_path}"]
    with socket.socket(socket.AF_UNIX) as daemon:
        daemon.bind(f"{tmp_path}/control")
        daemon.listen()
        assert ctl.main(words) == 0
        assert capsys.readouterr().err == ""
    assert ctl.main(words) == 0
    assert "the daemon does not answer" in capsys.readouterr().err


def test_a_withdrawal_without_the_records_is_not_verified(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(vips, "find_managers", list)
    monkeypatch.setattr(vips.LeftAddresses, "withdraw", lambda _: (Outcome(), False))
    assert ctl.main(["announcer", "withdraw", f"--state-directory={tmp_path}/none"]) == 0
    assert f"not verified: {tmp_path}/none is missing" in capsys.readouterr().err


def test_a_clean_up_without_the_records_is_not_verified(tmp_path, capsys, monkeypatch):
    async def find_nothing(*_):
        return []

    monkeypatch.setattr(removal, "clean_up", find_nothing)
    monkeypatch.setattr(clean_up, "STATE_DIRECTORY", f"{tmp_path}/none")
    assert ctl.main(["clean-up"]) == 0
    assert f"not verified: {tmp_path}/none is missing" in capsys.readouterr().err
