"""`config lint` names a script that changes the table behind the daemon's back."""

import pytest

from keepalive_py.cli import ctl

CONFIG = """virtual_server 192.0.2.1 53 {;protocol TCP;lb_kind NAT;lb_algo rr;quorum_up "%s"
real_server 10.0.0.1 53 {;TCP_CHECK {;};};};"""


@pytest.mark.parametrize("is_in_file", [False, True])
@pytest.mark.parametrize(
    ("command", "is_named"),
    [
        ("/sbin/ipvsadm -E -u 192.0.2.1:53 --ops", True),
        ("ipvsadm --edit-server", True),
        ("ipvsadm -Ln", False),
    ],
)
def test_a_change_by_ipvsadm_is_a_note(tmp_path, capsys, command, is_named, is_in_file):
    (tmp_path / "script").write_text(f"#!/bin/sh\n{command}\n")
    (tmp_path / "file").write_text(
        CONFIG.replace(";", "\n") % (tmp_path / "script" if is_in_file else command)
    )
    assert ctl.main(["config", "lint", str(tmp_path / "file")]) == 0
    printed = capsys.readouterr().err
    assert ("script-runs-ipvsadm" in printed) == is_named
    assert "--ops" not in printed
