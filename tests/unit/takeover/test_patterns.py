"""A dry run names the patterns that match only a header."""

import http.server
import threading

from keepalive_py.cli.takeover.patterns import failing_patterns
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load

SERVICE = """virtual_server 192.0.2.1 %d {;protocol TCP;lb_kind NAT;lb_algo rr
real_server 127.0.0.1 %d {;HTTP_GET {;url {;path /;regex "%s";};};};};""".replace(";", "\n")


class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"welcome")


def test_only_the_pattern_for_a_header_is_named(tmp_path):
    with http.server.HTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            file = tmp_path / "keepalived.conf"
            port = server.server_port
            file.write_text(SERVICE % (80, port, "welcome") + SERVICE % (81, port, "Server: "))
            (warning,) = failing_patterns(load(Options(config_file=str(file))).config)
        finally:
            server.shutdown()
    assert ":81 fails the `regex` of its HTTP_GET" in warning
