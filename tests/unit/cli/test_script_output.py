"""`checks try` shows why a script has failed."""

import getpass

from keepalive_py.cli import ctl

CONFIG = """global_defs {;script_user %s;};virtual_server 192.0.2.1 80 {;protocol TCP;lb_kind NAT;lb_algo rr
real_server 10.0.0.1 80 {;MISC_CHECK {;misc_path "/bin/sh -c 'echo login denied && false'";};};};"""


def test_what_a_script_prints_goes_to_standard_error(tmp_path, capfd):
    file = tmp_path / "keepalived.conf"
    file.write_text(CONFIG.replace(";", "\n") % getpass.getuser())
    assert ctl.main(["checks", "try", "10.0.0.1", str(file), "--json"]) == 1
    assert "login denied" in capfd.readouterr().err.splitlines()
