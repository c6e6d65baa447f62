"""Jobs of several people in a seeded order. Each knows only what it has taken out itself."""

import random

from until import until

from lab.cluster_nodes import SERVERS

A = "10.0.0.1"
SERVICES = {"shop": "192.0.2.10", "blog": "192.0.2.11"}
CONFIG = "".join(
    SERVERS.replace("192.0.2.10", address).replace("lb_kind", f"name {name}\nlb_kind")
    for name, address in SERVICES.items()
)
REASONS = ("deployment", "disk", "kernel", "")  # one job for each
STEPS = 40


async def play(seed, nodes):
    """`nodes` are daemons that share their overrides."""
    chance = random.Random(seed)
    taken_out = {}  # the scope of each job, from its first step until its last
    for _ in range(STEPS):
        number = chance.randrange(len(nodes))
        if chance.random() < 0.05:
            await nodes[number].stop()
            await nodes[number].start()
        reason = chance.choice(REASONS)
        options = ("--reason", reason) if reason else ()
        service = chance.choice(["", "", *SERVICES])
        scope = taken_out.get(reason) or (
            chance.choice([A, f"{A}:80"]),
            *(("--service", service) * bool(service)),
        )
        if reason in taken_out and chance.random() < 0.6:  # otherwise it was cancelled, and begins again
            command = chance.choice(["undrain", "enable"]) if reason else "enable"
            status = (await nodes[number].ctl(command, *scope, *options)).status
            assert status == 0 or (status, reason) == (5, "")
            del taken_out[reason]
        elif reason not in taken_out and chance.random() < 0.4:  # a careless step, which takes nothing out
            words = chance.choice([("undrain", *scope), ("enable", *scope), ("weight", *scope, "5")])
            assert (await nodes[number].ctl(*words, *options)).status in (0, 1, 5)
        else:
            ways = [("drain", *scope), ("disable", *scope)] + [("weight", *scope, "0")] * bool(reason)
            assert (await nodes[number].ctl(*chance.choice(ways), *options)).status == 0
            taken_out[reason] = scope
        expected = [any(scope[2:] in ((), (name,)) for scope in taken_out.values()) for name in SERVICES]
        await until(lambda: len({frozenset(overrides_of(node)) for node in nodes}) == 1)
        for node in nodes:
            tables = (await node.table()).values()
            assert [not servers.get(f"{A}:80") for servers in tables] == expected, (seed, taken_out)


def overrides_of(node):
    return node.balancer.overrides.overrides
