"""A pool from DNS in a daemon of the test kit."""

import re

from keepalive_py.daemon.status.snapshot import SnapshotContext, virtual_server
from keepalive_py.dataplane.interface import Counters
from keepalive_py.net import Endpoint, parse_address

NAME = "shop.service.consul"
SERVICE = "TCP 192.0.2.10:80"


def config(service="", pool="", head=f"{NAME} 8080", scheduler="wrr", method="NAT"):
    return f"""
virtual_server 192.0.2.10 80 {{
    protocol TCP
    lb_kind {method}
    lb_algo {scheduler}
    delay_loop 2
    {service}
    dns_pool {head} {{
        allowed_network 10.3.0.0/16
        min_ttl 1
        {pool}
        TCP_CHECK {{
            retry 0
        }}
    }}
}}
"""


def addresses(*numbers):
    return [f"10.3.0.{number}" for number in numbers]


async def weights(lb):
    """Return the weights in the table by the last number of the address."""
    servers = (await lb.table())[SERVICE]
    return {int(re.search(r"(\d+):", name)[1]): weight for name, weight in servers.items()}


def problems(lb):
    return {each.kind: each for each in lb.runtime.components.problems()}


def rows(lb):
    context = SnapshotContext(lb.balancer, lb.runtime.components, 0.0)
    servers = virtual_server(lb.balancer.services[0], context)["real_servers"]
    return {int(row["address"].rpartition(".")[2]): row for row in servers}


def set_connections(lb, number, count):
    (key,) = lb.dataplane.table()
    endpoint = Endpoint(parse_address(f"10.3.0.{number}"), 8080)
    lb.dataplane.set_counters(key, Counters(active_connections=count), endpoint)


async def publish(lb, *numbers, seconds=1.6):
    lb.set_dns(NAME, *addresses(*numbers))
    await lb.advance(seconds)
