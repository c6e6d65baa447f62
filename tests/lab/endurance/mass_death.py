"""python -m lab.endurance.mass_death [STEP...]: time the collections while 10,000 servers die together.

A collection stops its process, so the longest one is the most by which it delays a check. The steps are
`refuse`, `drop` and `serve`. A collection walks the latest events of each server, so further steps make it
longer, up to eight events for each. VRRP and BFD must keep their states. Run it as root.
"""

import os
import re
import sys
from ipaddress import ip_address
from pathlib import Path

from keepalive_py.lab.waiting import eventually
from lab.endurance.node import PLAIN, WatchedSite, run_alone
from lab.endurance.vitals import family
from lab.outages.site import PATIENCE, Program, shell

LONGEST_PAUSE = 0.1  # s
SERVERS = 10_000
RULES = {"refuse": "reject with tcp reset", "drop": "drop", "serve": "accept"}
PORT = 7000
NGINX = f"""daemon off; pid nginx.pid; error_log stderr; worker_rlimit_nofile 20000;
events {{ worker_connections 19000; }}
http {{ access_log off; server {{ listen {PORT} backlog=4096; return 200; }} }}"""
CHECK = "HTTP_GET {\nurl {\npath /\n}\nconnect_timeout 3\n}\n"


def service(number):
    addresses = (ip_address("127.1.0.1") + 100 * number + each for each in range(100))
    servers = "".join(f"real_server {address} {PORT} {{\n{CHECK}}}\n" for address in addresses)
    head = "lvs_sched wrr\nlvs_method NAT\nprotocol TCP\ndelay_loop 5\n"
    return f"virtual_server 192.0.2.10 {1000 + number} {{\n{head}{servers}}}\n"


def run_inside(steps):
    site = WatchedSite(PLAIN + "".join(map(service, range(SERVERS // 100))))
    Path("nginx.conf").write_text(NGINX)
    Path("/var/lib/nginx").mkdir()  # the site has an empty /var/lib
    Program("nginx -p . -c nginx.conf").start()
    shell("nft 'table ip dead { chain c { type filter hook input priority 0; }; }'")
    eventually(lambda: shell(f"ss -Hltn sport {PORT}"), within=PATIENCE / 10, what="nginx")
    site.start()
    site.wait_state("MASTER")
    pids = family(site.daemon.process.pid)

    def alive():
        return site.api.get("/v1/status")["servers"]["alive"]

    def changes():
        return re.findall(".*(?:Entering|BFD).*", site.log())

    eventually(lambda: alive() >= SERVERS, within=PATIENCE, every=1, what=lambda: f"{alive()} servers")
    before, longest = changes(), 0.0
    for pid in pids.values():
        site.installation.vitals(pid)  # forgets the collections of the start
    for step in steps:
        shell(f"nft flush chain ip dead c; nft add rule ip dead c tcp dport {PORT} {RULES[step]}")
        counts = range(SERVERS, 2 * SERVERS) if step == "serve" else range(10)  # `PLAIN` has a few servers
        eventually(lambda counts=counts: alive() in counts, within=PATIENCE, every=1, what=step)
        pauses = {name: site.installation.vitals(pid).get("longest_pause") for name, pid in pids.items()}
        pauses = {name: round(seconds, 3) for name, seconds in pauses.items() if seconds is not None}
        print(f"{step}: the longest collections took {pauses} s")
        longest = max(longest, *pauses.values())
    assert before
    assert changes() == before
    return longest > LONGEST_PAUSE


if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit(run_alone("lab.endurance.mass_death", *sys.argv[1:]))
    sys.exit(run_inside(sys.argv[1:] or ["refuse"]))
