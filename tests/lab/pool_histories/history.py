"""What happens to a pool, and the generator of it."""

import random
from typing import NamedTuple

from lab.deaths import PORT
from lab.topology import VIP

TIMEOUT = 5  # s for a whole request; a client repeats its SYN after 1 and 3 s
CLIENTS = 2000


class Fault(NamedTuple):
    """With "crash" the servers refuse SYNs, with "silent" they drop them, with "bars" they refuse only those
    of clients, and with "stall" they stop working, so that their backlog fills. With "slow" they answer each
    SYN after 1.5 s."""

    at: float
    lasts: float
    kind: str
    servers: tuple[int, ...]


class History(NamedTuple):
    """`order` has the servers as the file lists them. Each serves `capacity` connections a second, and has a
    backlog of half as many. `half_open` clients a second never finish their handshake. `stops` has the start
    and the end of each time in which the daemon is stopped."""

    order: tuple[int, ...]
    rate: float
    seconds: float
    faults: tuple[Fault, ...]
    capacity: float = 1000
    reloads: tuple[float, ...] = ()
    is_persistent: bool = False
    half_open: float = 0
    ports: int = 1
    seed: int = 0
    stops: tuple[tuple[float, float], ...] = ()

    @property
    def backlog(self):
        return int(self.capacity / 2)

    def arrivals(self):
        """Return the time, the client and the port of each connection."""
        chance = random.Random(self.seed)
        times = (number / self.rate for number in range(int(self.rate * self.seconds)))
        return [(at, chance.randrange(CLIENTS), PORT + chance.randrange(self.ports)) for at in times]

    def fault_of(self, server, now):
        faults = (each for each in self.faults if each.at <= now < each.at + each.lasts)
        return next((each.kind for each in faults if server in each.servers), None)

    def text(self, keyword, generation=0):
        lines = []
        for port in range(PORT, PORT + self.ports):
            lines += [f"virtual_server {VIP[4]} {port} {{", "protocol TCP", "lvs_method NAT", "lvs_sched rr"]
            lines += ["delay_loop 5", keyword, "persistence_timeout 600" * self.is_persistent]
            for server in self.order:
                lines += [f"real_server {address_of(server)} {port} {{", f"weight {1 + generation}"]
                lines += ["TCP_CHECK {", "connect_timeout 2", "}", "}"]
            lines.append("}\n")
        return "\n".join(lines)


def address_of(server):
    return f"10.2.0.{11 + server}"


def generate(seed, max_rate=100):
    """The servers that survive a rack can carry the load. Those beside a stall or a restart may not."""
    chance = random.Random(seed)
    count = chance.choice((2, 2, 3, 4, chance.randint(5, 20), chance.randint(5, 20)))
    rate, faults, at, survivors = max_rate * chance.choice((0.1, 0.4, 1)), [], chance.uniform(2, 4), count
    while at < 13:
        event, one = (
            chance.choice(("stall", "stall", "silent", "rack", "rolling", "bars")),
            chance.randrange(count),
        )
        if event == "rolling":
            lasts = chance.choice((0.3, 1))
            for number in range(min(count, 5)):
                faults.append(Fault(at + number * lasts, lasts, "crash", ((one + number) % count,)))
        elif event in ("rack", "bars"):
            dead = tuple(range(chance.randint(1, count - 1))) if event == "rack" else (one,)
            kind = chance.choice(("crash", "silent")) if event == "rack" else event
            faults.append(Fault(at, chance.uniform(2, 8), kind, dead))
            survivors = min(survivors, count - len(dead))
        else:
            faults.append(Fault(at, chance.uniform(0.3, 2.5), event, (one,)))
        at = faults[-1].at + faults[-1].lasts + chance.uniform(1, 6)
    return History(
        tuple(range(count)), rate, at + 2, tuple(faults),
        capacity=max(10, rate / survivors / chance.choice((0.3, 0.7))),
        reloads=tuple(sorted(chance.uniform(1, at) for _ in range(chance.choice((0, 0, 1, 3))))),
        is_persistent=chance.random() < 0.3, half_open=chance.choice((0, 0, 5)), seed=seed,
    )  # fmt: skip


def with_slow_servers_and_stops(history):
    """Add what only real packets can play: a pool that answers late, or a stopped daemon, or both."""
    chance = random.Random(f"slow {history.seed}")
    is_slow, is_stopped = chance.choice(((True, False), (False, True), (True, True)))
    if is_slow:
        at = chance.uniform(0, history.seconds - 3)
        # It comes last, so the other faults go before it.
        slow = Fault(at, chance.uniform(3, 10), "slow", history.order)
        history = history._replace(faults=(*history.faults, slow))
    if is_stopped:
        at = chance.uniform(0, history.seconds - 3)
        history = history._replace(stops=((at, min(at + chance.uniform(3, 12), history.seconds)),))
    return history
