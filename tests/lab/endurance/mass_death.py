"""python -m lab.endurance.mass_death [SERVERS]: time the garbage collections while all servers die together.

A collection stops its process, so the longest one is the most by which it delays a check. The servers first
refuse their checks, then serve again, and then fall silent, which keeps the most checks in flight. VRRP and
BFD must keep their states. Run it as root.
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


def run_inside(count):
    site = WatchedSite(PLAIN + "".join(map(service, range(count // 100))))
    Path("nginx.conf").write_text(NGINX)
    Program("nginx -p . -c nginx.conf").start()
    shell("nft 'table ip dead { chain c { type filter hook input priority 0; }; }'")
    site.start()
    site.wait_state("MASTER")
    pids = family(site.daemon.process.pid)

    def alive():
        return site.api.get("/v1/status")["servers"]["alive"]

    def changes():
        return re.findall(".*(?:Entering|BFD).*", site.log())

    eventually(lambda: alive() >= count, within=PATIENCE, every=1, what="the servers")
    before, longest = changes(), 0.0
    for pid in pids.values():
        site.installation.vitals(pid)  # forgets the collections of the start
    for rule in ("reject with tcp reset", "", "drop"):
        shell("nft flush chain ip dead c" + f"; nft add rule ip dead c tcp dport {PORT} {rule}" * bool(rule))
        eventually(
            lambda dies=rule: alive() < 10 if dies else alive() >= count, within=PATIENCE, every=1, what=rule
        )
        pauses = {name: site.installation.vitals(pid).get("longest_pause") for name, pid in pids.items()}
        pauses = {name: round(seconds, 3) for name, seconds in pauses.items() if seconds is not None}
        print(f"{rule or 'serve'}: the longest collections took {pauses} s")
        longest = max(longest, *pauses.values())
    assert before
    assert changes() == before
    return longest > LONGEST_PAUSE


if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit(run_alone("lab.endurance.mass_death", *sys.argv[1:]))
    sys.exit(run_inside(int(sys.argv[1]) if sys.argv[1:] else 10_000))
