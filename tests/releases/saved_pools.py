"""Let a release save a pool from DNS: `python -m releases.saved_pools DIRECTORY` writes pools.json there.

Runs with the package of any release since 0.6.0.
"""

import asyncio
import shutil
import sys
import tempfile

from keepalive_py.testing import Options, Srv, run_daemon

NAME = "shop.service.consul"
CONFIG = f"""
virtual_server 192.0.2.10 80 {{
    protocol TCP
    lb_kind NAT
    lb_algo mh
    delay_loop 2
    dns_pool {NAME} {{
        allowed_network 10.3.0.0/16
        min_ttl 0.2
        max_removals 20
        TCP_CHECK {{
        }}
    }}
}}
"""
RECORDS = [
    *(Srv(f"10.3.0.{number}", 80 + number, 1, number) for number in range(1, 5)),
    Srv("10.3.0.5", 85, 2),
]
# DNS has dropped the first two. One is drained, and max_removals keeps the other. The last is a backup.
TABLE = {"10.3.0.1:81": 0, "10.3.0.2:82": 2, "10.3.0.3:83": 3, "10.3.0.4:84": 4, "10.3.0.5:85": 0}


async def save(target):
    with tempfile.TemporaryDirectory() as state:
        async with run_daemon(CONFIG, sockets=False, options=Options(state_directory=state)) as lb:
            lb.set_dns(NAME, *RECORDS)
            await lb.expect_service("192.0.2.10:80", {**TABLE, "10.3.0.1:81": 1}, within=60)
            lb.set_dns(NAME, *RECORDS[2:])
            await lb.expect_service("192.0.2.10:80", TABLE, within=60)
        shutil.copy(f"{state}/pools.json", target)


if __name__ == "__main__":
    asyncio.run(save(sys.argv[1]))
