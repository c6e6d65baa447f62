"""Neither the unit's reload nor its restart ends a rollback, and an operator's confirmation does."""

import contextlib
import json

from lab.debian import Machine

FILE = "/etc/keepalived/keepalived.conf"
CONFIG = "virtual_server 192.0.2.10 80 {\n lb_kind NAT\n protocol TCP\n real_server 10.0.0.1 80 {\n }\n}\n"


def test_a_rollback_outlasts_the_reload_and_the_restart_of_the_unit(tmp_path):
    with contextlib.closing(Machine("node", tmp_path)) as node:

        def state():
            return json.loads(node.shell("keepalive-ctl config status --json || true"))["state"]

        node.write("/etc/default/keepalive-py", "DAEMON_ARGS=--dataplane=memory\n")
        node.write(FILE, CONFIG)
        node.shell("systemctl start keepalive-py")
        node.write(FILE, CONFIG.replace("10.0.0.1", "10.0.0.2"))
        node.shell("systemctl reload keepalive-py; keepalive-ctl config rollback 1")

        node.shell("! systemctl reload keepalive-py")
        assert "an operator went back to generation 1" in node.shell("systemctl status keepalive-py")
        node.shell("systemctl restart keepalive-py")
        assert state() == "rolled_back"
        assert "held by a rollback" in node.shell("keepalive-ctl status || true")

        node.shell("! keepalive-ctl reload")
        node.shell("! keepalive-ctl reload --confirm")
        (hold,) = json.loads(node.shell("keepalive-ctl config status --json || true"))["holds"]
        node.shell(f"keepalive-ctl reload --confirm {hold['word']}")
        assert state() == "accepted"
