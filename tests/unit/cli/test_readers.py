"""A token that may only read gets no argument of a command and no query of a URL, from any resource.

Nor has the log, except in the changes of a reload.
"""

import contextlib
import http.client
import json
import shutil
import signal
import socket
import socketserver
import threading

import pytest
from test_daemon_process import Daemon, until

from keepalive_py.control.http.caller import Role
from keepalive_py.control.resources import RESOURCES

SECRET = "s3cret"
READER, OPERATOR = "the-token-of-a-reader", "the-token-of-an-operator"
CONFIG = """global_defs {;script_user root;startup_script "/bin/false SECRET"
notify_fifo HOME/fifo;notify_fifo_script "/bin/false SECRET";}
vrrp_track_process P {;process nginx SECRET;}
control {;listen 127.0.0.1:API;tokens HOME/tokens;}
vrrp_script S {;script "/bin/false SECRET";}
virtual_server 10.0.0.1 80 {;lb_algo rr;lb_kind NAT;protocol TCP;delay_loop 0.2;retry 0;warm_up 0
quorum_up "/bin/false a: SECRET";quorum_down "/bin/false SECRET"
failover_up "/bin/false SECRET";failover_down "/bin/false SECRET"
real_server 127.0.0.1 API {;notify_down "/bin/false SECRET";weight WEIGHT
MISC_CHECK {;misc_path "/bin/false SECRET";}
MISC_CHECK {;misc_path "HOME/program -p SECRET";}
AGENT_CHECK {;connect_port ECHO;agent_send "SECRET\\n";agent_required;}
HTTP_GET {;connect_port ECHO;url {;path page?key=SECRET;};}
PYTHON_CHECK {;call HOME/check.py:fails;option key SECRET;}
MYSQL_CHECK {;connect_port 1;username monitor;query "SELECT 'SECRET'";}
HTTP_GET {;url {;path /v1/live?key=SECRET;status_code 299;};}
};real_server 127.0.0.2 API {;HTTP_GET {;connect_ip 127.0.0.1;alpha
url {;path /v1/live?key=SECRET;status_code 200-499;};url {;path /?key=SECRET;status_code 200-499;};}
};}
"""


MISTAKES = """notfy_down "/bin/false SECRET";notify_down "/bin/false SECRET";"/bin/false SECRET"
virtual_server 10.0.0.2 80 {;protocol TCP;quorum_up "/bin/echo SECRET | cat";quorum_down "KEY=SECRET true"
real_server 127.0.0.1 1 {;notify_up /bin/true root root SECRET;MISC_CHECK {;misc_path "KEY=/SECRET true";}
MISC_CHECK {;misc_path "/nowhere/check SECRET";};HTTP_GET {;url {;path /a?b SECRET;/a?SECRET;};};};}
"""


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError):
            self.request.sendall(self.request.recv(1000))


@pytest.fixture
def echo():
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server.server_address[1]
        server.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["mistake", "hold", "lost program"])
def test_no_resource_shows_them(tmp_path, echo, cause):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    daemon = Daemon(tmp_path)
    (tmp_path / "check.py").write_text("def fails(target):\n    raise KeyError(target.options['key'])\n")
    shutil.copy("/bin/true", tmp_path / "program")
    (tmp_path / "tokens").touch(0o600)
    (tmp_path / "tokens").write_text(f"grafana read-only {READER}\nalice operator {OPERATOR}\n")

    def write(number, more=""):
        text = (CONFIG + more).replace("SECRET", f"{SECRET}{number}").replace("WEIGHT", str(number))
        text = text.replace("API", str(port)).replace("HOME", str(tmp_path)).replace("ECHO", str(echo))
        daemon.config.write_text(text.replace(";", "\n"))

    def get(path, token=READER, body=None):
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        connection.request("POST" if body else "GET", path, body, headers)
        return connection.getresponse().read().decode()

    write(1)
    daemon.start("--state-directory", str(tmp_path / "state"))
    try:
        until(lambda: "script_failed" in get("/v1/status"), "a failed script")
        until(lambda: "part_passed" in get("/v1/events?follow=false"), "the event of a URL")
        for detail in ("KeyError", "invalid reply"):
            until(lambda detail=detail: detail in get("/v1/snapshot"), detail)
        write(2)
        daemon.send(signal.SIGHUP)
        daemon.says("Reload complete")
        if cause == "hold":
            assert get("/v1/config/rollback", OPERATOR, '{"generation": 1}')
            daemon.says("Reload complete", 2)
        elif cause == "mistake":
            write(3, MISTAKES)
        else:
            (tmp_path / "program").unlink()
            write(3)
        daemon.send(signal.SIGHUP)
        until(lambda: any("configuration stays" in line for line in daemon.lines()), "the refusal")
        paths = [each.path for each in RESOURCES if each.method == "GET" and each.role is Role.READER]
        paths = [path.replace("/events", "/events?follow=false") for path in paths if "{" not in path]
        answers = {path: get(path) for path in paths}
        answers["log"] = "\n".join(daemon.lines())
        leaks = {path: text.split(SECRET)[:-1] for path, text in answers.items() if SECRET in text}
        assert not leaks, "\n".join(f"{path} {part[-90:]}" for path in leaks for part in leaks[path])
        change = "weight 1 -> 2" if cause == "hold" else "weight 2 -> 3"
        assert any(change in line for line in json.loads(answers["/v1/config/preview"])["changes"])
        assert SECRET in get("/v1/config/preview", OPERATOR)
        assert SECRET in get("/v1/config", OPERATOR)
    finally:
        assert daemon.stop() == 0
