"""docs/python-checks.md, from the empty file to the reader's test."""

import re
import subprocess
import sys
from pathlib import Path

from lab.check_site import LIMIT

from keepalive_py.lab.waiting import eventually

PAGE = (Path(__file__).parents[2] / "docs/python-checks.md").read_text()
SERVER = """
import http.server, pathlib, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b"HTTP/1.0 200 OK\\r\\nContent-Type: application/json\\r\\n\\r\\n")
        self.wfile.write(pathlib.Path(sys.argv[1]).read_bytes())

http.server.HTTPServer(("127.0.0.11", 8080), Handler).serve_forever()
"""


def assert_shows(output, example):
    """Compare all lines but the command and `…`, with any times."""
    for line in example.splitlines()[1:]:
        pattern = re.sub(r"[\d\\.]+(\\ ms|s)\b", r"[\\d.]+\1", re.escape(line))
        assert line == "…" or re.search(f"(?m)^{pattern}$", output), output


def test_the_guide(site, node):
    text = PAGE.replace("/etc/keepalived", str(site.directory)).replace("10.0.0.11", "127.0.0.11")
    can_enter = ["test", "-x", f"{sys.prefix}/lib", "-a", "-x", f"{sys.base_prefix}/lib"]
    if subprocess.run(can_enter, user="nobody", group="nogroup").returncode:
        text = text.replace("user nobody", "user root")  # aiohttp or Python is in a private home
    page, function, config, tried, why, test, *_ = re.findall(r"(?ms)^```\w*\n(.*?)^```", text)
    status = site.write("status", page)
    site.start(8080, sys.executable, "-c", SERVER, status)

    site.write("checks.py", function)
    site.write("keepalived.conf", config)
    done = site.run_ctl(*tried.splitlines()[0].split()[2:])
    assert (done.returncode, done.stderr) == (0, "")
    assert_shows(done.stdout, tried)

    status.write_text(page.replace("primary", "replica"))
    node.run(config)
    node.wait_for("127.0.0.11", "failed")
    assert_shows(node.ctl(*why.splitlines()[0].split()[2:]), why)
    eventually(
        lambda: "failed: the server is a replica" in node.log.read_text(),
        within=LIMIT,
        what=node.log.read_text,
    )

    site.write("test_checks.py", test)
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=site.directory, capture_output=True, text=True, timeout=LIMIT)
    assert "1 passed" in done.stdout, done.stdout
