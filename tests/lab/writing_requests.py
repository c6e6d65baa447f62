"""Each request that changes something, on a cluster of the kit, with the steps that lead to its start."""

import json
from collections.abc import Callable
from typing import NamedTuple

VIP = "192.0.2.10"
A, B = "10.0.0.1:80", "10.0.0.2:80"
NODES = ("lb1", "lb2")
ANNOUNCER = """\
bgp_announcer {
    prefix 192.0.2.0/24
    routing_daemon bird
    local_as 65001
    router_id 10.1.1.2
    drain_time 1
    confirm_time 0.5
    peer switch {
        address 10.1.1.1
        remote_as 65000
    }
}
"""
MAIN = f"""\
include /etc/keepalived/web.conf
include /etc/keepalived/own.conf
{ANNOUNCER}
cluster {{
    endpoint https://10.9.0.1:2379
    config_file /etc/keepalived/web.conf
    settle_time 1
}}
"""


def service(weight=1, port=80):
    real = "real_server {} {{\nweight {}\nTCP_CHECK {{\nretry 0\n}}\n}}\n"
    servers = "".join(real.format(server.replace(":", " "), weight) for server in (A, B))
    return (
        f"virtual_server {VIP} {port} {{\nprotocol TCP\nlb_kind NAT\nlb_algo wrr\ndelay_loop 2\n{servers}}}\n"
    )


async def start_cluster(mock_cluster, directory):
    (directory / "keepalived.conf").write_text(MAIN)
    (directory / "web.conf").write_text(service())
    (directory / "own.conf").write_text(service(port=81))
    cluster = await mock_cluster(directory / "keepalived.conf", *NODES, "lb3", start=False)
    for name in NODES:
        await cluster[name].start()
    await cluster.expect_holder(VIP, *NODES, within=30)
    await run(cluster, "cluster config put")
    return cluster


async def run(cluster, command):
    result = await cluster["lb1"].ctl(*command.split())
    assert result.status == 0, result


def edit(cluster, name, text):
    cluster["lb1"].config_file.with_name(name).write_text(text)


async def effects(cluster):
    """Return what the nodes do with clients, and what they say about the cluster."""
    found = {}
    for node in map(cluster.__getitem__, NODES):
        status = json.loads((await node.ctl("cluster", "status", "--json")).stdout)
        out_of_service = status["maintenance"] and status["maintenance"]["node"]
        found[node.name] = (
            await node.table(),
            await node.announcements(),
            out_of_service,
            status["missing_nodes"],
        )
    return found


def after(*commands):
    async def prepare(cluster):
        for command in commands:
            await cluster["lb1"].ctl(*command.split())  # an end of nothing fails

    return prepare


async def with_an_edit(cluster):
    edit(cluster, "own.conf", service(port=81))
    await run(cluster, "reload")
    edit(cluster, "own.conf", service(2, port=81))


async def with_a_reloaded_edit(cluster):
    """Generation 1 lacks the edit."""
    await with_an_edit(cluster)
    await run(cluster, "reload")


async def with_a_shared_edit(cluster):
    edit(cluster, "web.conf", service())
    await run(cluster, "cluster config put")
    edit(cluster, "web.conf", service(2))


async def with_a_version(cluster):
    await with_a_shared_edit(cluster)
    result = await cluster["lb1"].ctl("cluster", "config", "put")
    if result.status:  # an earlier undo has paused the cluster
        word = result.stderr.rpartition("--confirm ")[2].partition("`")[0]
        await run(cluster, f"cluster config put --confirm {word}")


async def with_a_missing_node(cluster):
    await cluster["lb3"].start()
    await cluster.advance(5)
    await cluster["lb3"].kill()
    await cluster.advance(30)


class Request(NamedTuple):
    command: str
    resource: str
    prepare: Callable  # brings the cluster into the same state, whether or not the command has had its effect


CREATE, DELETE = "POST /v1/overrides", "DELETE /v1/overrides"
REQUESTS = [
    Request(f"disable {A}", CREATE, after(f"enable {A}")),
    Request(f"drain {A} --local", CREATE, after(f"undrain {A} --local")),
    Request(f"weight {A} 5", CREATE, after(f"enable {A}")),
    Request("drain --node", CREATE, after("undrain --node")),
    Request(f"drain --vip {VIP}", CREATE, after(f"undrain --vip {VIP}")),
    Request(f"enable {A}", DELETE, after(f"disable {A}")),
    Request(f"undrain {A} --local", DELETE, after(f"drain {A} --local")),
    Request("undrain --node", DELETE, after("drain --node")),
    Request("reload", "POST /v1/config/apply", with_an_edit),
    Request("reload --trial 1", "POST /v1/config/apply", with_an_edit),
    Request("config rollback 1", "POST /v1/config/rollback", with_a_reloaded_edit),
    Request("cluster config put", "POST /v1/cluster/versions", with_a_shared_edit),
    Request("cluster config undo", "POST /v1/cluster/undo", with_a_version),
    Request("cluster forget lb3", "DELETE /v1/cluster/nodes", with_a_missing_node),
]
# These leave nothing behind in the daemon: they run checks, fill the file of the caller, or only compare.
WITHOUT_STATE = {"POST /v1/checks/run", "POST /v1/config/copy", "POST /v1/cluster/preview"}
