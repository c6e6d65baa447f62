"""The states that a notify FIFO's script gets when it has been replaced."""

import contextlib
import os
import signal
from pathlib import Path

import pytest
from lab.chain import Chain

from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.system import upgrade

CONFIG = """global_defs {;script_user root;fifo_write_vrrp_states_on_reload
vrrp_notify_fifo HOME/fifo;vrrp_notify_fifo_script "HOME/reader HOME/NAME";}
vrrp_instance V {;interface up;virtual_router_id 7;version 3;advert_int 0.1;virtual_ipaddress {;10.2.0.77;};}
""".replace(";", "\n")
OTHERS = """vrrp_sync_group G {;group {;V;W;};};vrrp_script broken {;script /usr/bin/false;}
vrrp_instance W {;interface up;virtual_router_id 8;version 3;advert_int 0.1;virtual_ipaddress {;10.2.0.78;};}
vrrp_instance F {;interface up;virtual_router_id 9;virtual_ipaddress {;10.2.0.79;};track_script {;broken;};}
""".replace(";", "\n")


def test_a_script_that_was_replaced_learns_that_the_node_is_master(tmp_path):
    (tmp_path / "reader").touch(0o700)
    (tmp_path / "reader").write_text('#!/bin/sh\nexec cat "$2" >>"$1"\n')
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:
        for lines in (tmp_path / "first", tmp_path / "second"):
            lines.touch()
            chain.run(CONFIG.replace("HOME", str(tmp_path)).replace("NAME", lines.name))
            eventually(
                lambda lines=lines: '"V" MASTER' in lines.read_text(), within=20, what=chain.daemon.tail
            )


@pytest.mark.release(only=["upgrade"])  # CI has other cases
@pytest.mark.parametrize("cause", ["upgrade", "crash"])
def test_a_script_that_starts_again_without_a_reload_learns_every_state(tmp_path, cause):
    def states():
        return sorted(line.rpartition(" ")[0] for line in lines.read_text().splitlines())

    (tmp_path / "reader").touch(0o700)
    (tmp_path / "reader").write_text('#!/bin/sh\necho $$ >"$1.pid"\nexec cat "$2" >>"$1"\n')
    (lines := tmp_path / "lines").touch()
    expected = ['GROUP "G" MASTER', 'INSTANCE "F" FAULT', 'INSTANCE "V" MASTER', 'INSTANCE "W" MASTER']
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:
        chain.run((CONFIG + OTHERS).replace("HOME", str(tmp_path)).replace("NAME", lines.name))
        eventually(lambda: set(states()) >= set(expected), within=20, what=lines.read_text)
        lines.write_text("")
        if cause == "upgrade":
            chain.daemon.send(upgrade.SIGNAL)
        else:
            os.kill(int((tmp_path / "lines.pid").read_text()), signal.SIGKILL)
        equal(states, expected, within=60, what=chain.daemon.tail)


def test_a_script_that_ignores_sigterm_does_not_outlive_a_stop(tmp_path):
    (tmp_path / "reader").touch(0o700)
    (tmp_path / "reader").write_text("#!/bin/sh\ntrap '' TERM\necho $$ >$1\nexec sleep 60 <$2\n")
    pid = tmp_path / "pid"
    pid.touch()
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:
        chain.run(CONFIG.replace("HOME", str(tmp_path)).replace("NAME", pid.name))
        process = Path("/proc", eventually(pid.read_text, within=20, what=chain.daemon.tail).strip())
        chain.daemon.stop()
        eventually(lambda: not (process / "cwd").exists(), within=20, what="the end of the script")
