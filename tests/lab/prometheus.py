"""A real Prometheus on loopback, which scrapes whatever functions return."""

import contextlib
import http.server
import json
import re
import subprocess
import threading
import urllib.parse
import urllib.request
from pathlib import Path

from keepalive_py.lab.waiting import eventually

RULES = Path(__file__).parents[2] / "examples/monitoring/alerts.yml"
PATIENCE = 60.0  # s
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Prometheus:
    """Scrapes `sources` each second, as the job keepalive_py. Their names become the label `instance`."""

    def __init__(self, directory, sources):
        self._directory = directory
        self._sources = sources
        self._stack = contextlib.ExitStack()
        self._address = ""

    def close(self):
        self._stack.close()

    def start(self):
        address = f"127.0.0.1:{self._serve_sources()}"
        targets = [
            {"targets": [address], "labels": {"instance": name, "__metrics_path__": f"/{name}"}}
            for name in self._sources
        ]
        job = {"job_name": "keepalive_py", "scrape_interval": "1s", "static_configs": targets}
        config = self._directory / "prometheus.yml"
        config.write_text(
            json.dumps(
                {"global": {"evaluation_interval": "1s"}, "scrape_configs": [job], "rule_files": [str(RULES)]}
            )
        )
        log = self._directory / "prometheus.log"
        options = [f"--config.file={config}", f"--storage.tsdb.path={self._directory}/prometheus"]
        with log.open("w") as file:
            process = subprocess.Popen(
                ["prometheus", *options, "--web.listen-address=127.0.0.1:0"], stderr=file
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        eventually(lambda: "Server is ready" in log.read_text(), within=PATIENCE, what=log.read_text)
        listening = eventually(
            lambda: re.search(r'"Listening on" address=(\S+)', log.read_text()),
            within=PATIENCE,
            what=log.read_text,
        )
        self._address = listening[1]

    def _serve_sources(self):
        sources = self._sources

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                with contextlib.suppress(OSError):  # a scrape without an answer fails
                    body = sources[self.path[1:]]()
                    self.send_response(200)
                    self.send_header("Content-Type", "text/plain; version=0.0.4")
                    self.end_headers()
                    self.wfile.write(body)

            def log_message(self, *_):
                pass

        server = self._stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._stack.callback(server.shutdown)
        return server.server_port

    def query(self, expression, at=None):
        """Return the labels and the value of each series, now or at a Unix time."""
        form = {"query": expression} if at is None else {"query": expression, "time": at}
        url = f"http://{self._address}/api/v1/query?{urllib.parse.urlencode(form)}"
        with DIRECT.open(url, timeout=PATIENCE) as response:
            rows = json.load(response)["data"]["result"]
        return [(row["metric"], float(row["value"][1])) for row in rows]
