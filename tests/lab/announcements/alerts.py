"""Ask promtool which of the shipped alerts would fire if the nodes' metrics stayed as they are."""

from __future__ import annotations

import json
import re
import socket
import subprocess

from releases.installation import ROOT

from keepalive_py.lab.waiting import LabError
from lab.announcements.site import TIMEOUT

RULES = ROOT / "examples" / "monitoring" / "alerts.yml"
MINUTES = 20  # longer than each rule waits, except that for old overrides
SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.M)


def scrape(daemons):
    """Return the value of each series, with the labels that Prometheus adds."""
    values = {}
    for number, daemon in daemons.items():
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT)
            connection.connect(str(daemon.control))
            connection.sendall(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
            with connection.makefile("rb") as response:
                text = response.read().partition(b"\r\n\r\n")[2].decode()
        if "keepalive_vip_state" not in text:
            raise LabError(f"node {number} has no metrics of its addresses: {text[:200]}")
        for name, labels, value in SAMPLE.findall(f"{text}\nup 1"):
            values[f'{name}{{job="keepalive_py",instance="node{number}",{labels}}}'] = value
    return values


def firing_alerts(earlier, later, directory):
    """Take two scrapes for those of the first two minutes, so that the rules also see counters grow."""
    series = [
        {"series": name, "values": f"{earlier.get(name, '_')} {value}+0x{MINUTES}"}
        for name, value in later.items()
    ]
    query = f'group by (alertname) (max_over_time(ALERTS{{alertstate="firing"}}[{MINUTES}m]))'
    expectation = {"expr": query, "eval_time": f"{MINUTES}m", "exp_samples": []}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [expectation]}
    file = directory / "alerts_test.json"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    argv = ["promtool", "test", "rules", file]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    names = re.findall(r'alertname="(\w+)"', done.stdout + done.stderr)
    if done.returncode and not names:
        raise LabError(f"promtool: {done.stdout}{done.stderr}")
    return sorted(names)
