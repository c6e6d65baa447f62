"""`checks try` shows why a script has failed, and the library leaves a program's output alone."""

import getpass

import pytest

from keepalive_py.cli import ctl
from keepalive_py.library import load, run_checks

CONFIG = """global_defs {;script_user %s;};virtual_server 192.0.2.1 80 {;protocol TCP;lb_kind NAT;lb_algo rr
real_server 10.0.0.1 80 {;MISC_CHECK {
misc_path "/bin/sh -c 'echo login denied && test -p /dev/stderr && echo by a pipe && false'";};};};"""


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "keepalived.conf"
    path.write_text(CONFIG.replace(";", "\n") % getpass.getuser())
    return path


def test_what_a_script_prints_goes_to_standard_error(file, capfd):
    assert ctl.main(["checks", "try", "10.0.0.1", str(file), "--json"]) == 1
    assert capfd.readouterr().err.splitlines()[-2:] == ["login denied", "by a pipe"]


async def test_the_library_discards_what_a_script_prints(file, capfd):
    assert [each.reason for each in await run_checks(load(file))] == ["exit-status"]
    assert capfd.readouterr() == ("", "")
