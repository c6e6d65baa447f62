"""Ask promtool which of the shipped alerts would fire if the nodes' metrics went on as they are."""

from __future__ import annotations

import json
import re
import socket
import subprocess
from dataclasses import dataclass

from releases.installation import ROOT

from keepalive_py.lab.waiting import LabError
from lab.announcements.site import TIMEOUT

RULES = ROOT / "examples" / "monitoring" / "alerts.yml"
MINUTES = 20  # longer than each rule waits, except that for old overrides
SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.M)
COUNTER = re.compile(r"\w+_(total|bucket|sum|count)\{")
SCRAPE_INTERVAL = 15  # s


@dataclass(frozen=True)
class Period:
    """Two scrapes with their times, which stand for a state that lasts for `minutes`."""

    earlier: dict
    later: dict
    began: float
    ended: float
    minutes: int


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
    return alerts_found(
        {"interval": "1m", "input_series": series, "promql_expr_test": [expectation]}, directory
    )


def sampled_handshakes(values, number):
    prefix = f'keepalive_sampled_handshakes_total{{job="keepalive_py",instance="node{number}"'
    return sum(float(value) for name, value in values.items() if name.startswith(prefix))


def extended(name, periods):
    """Yield the values of a series. In each period a gauge has its later value, and a counter its rate."""
    total = float(periods[0].earlier.get(name, 0))
    for period in periods:
        for _ in range(period.minutes * 60 // SCRAPE_INTERVAL):
            if name not in period.later:
                yield "stale"
            elif COUNTER.match(name):
                growth = max(float(period.later[name]) - float(period.earlier.get(name, 0)), 0)
                total += growth * SCRAPE_INTERVAL / (period.ended - period.began)
                yield f"{total:.3f}"
            else:
                yield period.later[name]


def pages(periods, directory):
    """Return the alerts that page at any time in these periods, if one follows the other."""
    rules = RULES.read_text()
    names = {name for period in periods for name in period.later if name.partition("{")[0] in rules}
    series = [{"series": name, "values": " ".join(extended(name, periods))} for name in sorted(names)]
    seconds = 60 * sum(period.minutes for period in periods) - SCRAPE_INTERVAL
    query = f'group by (alertname) (max_over_time(ALERTS{{alertstate="firing",severity="page"}}[{seconds}s]))'
    expectation = {"expr": query, "eval_time": f"{seconds}s", "exp_samples": []}
    test = {"interval": f"{SCRAPE_INTERVAL}s", "input_series": series, "promql_expr_test": [expectation]}
    return alerts_found(test, directory)


def alerts_found(test, directory):
    """Run a test that expects no alert, and return those that promtool has found instead."""
    file = directory / "alerts_test.json"
    file.write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": test["interval"], "tests": [test]})
    )
    argv = ["promtool", "test", "rules", file]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    names = re.findall(r'alertname="(\w+)"', done.stdout + done.stderr)
    if done.returncode and not names:
        raise LabError(f"promtool: {done.stdout}{done.stderr}")
    return sorted(names)
