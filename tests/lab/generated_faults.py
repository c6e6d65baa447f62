"""Put a random rule, route or setting on a node, and compare the doctor's verdict with that of real clients.

    PYTHONPATH=tests python -m lab.generated_faults CASES [--first SEED] [--dataplane ipvs] [--jobs N]

Whether a change is a fault is not generated: the clients decide. Some cases are those of `generated_setups`,
and some have scanners beside the clients. It needs root, nft and ip. With `--pairs` the cases are those of
`generated_pairs`.

A third of its cases are set-ups instead: a small MTU with filtered ICMP, a hung application, a withdrawn
address, UDP sockets on all addresses, or a healthy service. Scanners run beside two fifths of all cases. The
doctor must never exit 0 while a client fails, and never be critical while all succeed. Without scanners, it
must be critical for a fault that the node can see. It must name the place; `--first` chooses other seeds.
With `--pairs` it gives VRRP pairs dead applications, filters, and wrong peers, passwords and interfaces. If
the client fails or there are two masters, some doctor must not exit 0, and none may name a wrong cause. In
the test kernel, set TMPDIR=/run.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from lab import generated_pairs, generated_setups, scanners
from lab.chain import CLIENT, PORT, SERVERS, VIP, Chain, both, service
from lab.generated_pairs import Result
from lab.generated_setups import Trial
from lab.site import doctor
from lab.visitors import request, visiting

CASES_PER_NODE = 5  # which see the connections that the earlier ones have left
NAMED_SHARE = 0.95
NOISY_SHARE = 0.4
SETUP_SHARE = 0.35
HOOKS = ("prerouting", "prerouting", "input", "forward", "forward", "output", "postrouting", "postrouting")


class Change(NamedTuple):
    """`place` is the text by which the doctor names it."""

    command: str
    undo: str
    place: str


def _in_table(random: Random, family: str, head: str, rule: str) -> Change:
    table = f"t{random.randrange(10**6)}"
    chains = f"chain c {{ {head}; {rule}; }}"
    if random.random() < 0.3:
        chains = f"chain inner {{ {rule}; }}; chain c {{ {head}; counter; jump inner; }}"
    return Change(
        f"nft 'table {family} {table} {{ {chains}; }}'", f"nft delete table {family} {table}", table
    )


def _matches(version: int, protocol: str) -> list[list[str]]:
    """Return matches for requests and for answers, each before or after the translation."""
    ip, name = "ip" if version == 4 else "ip6", protocol.lower()
    servers = ", ".join(each[version] for each in SERVERS.values())
    requests = [f"{ip} daddr {VIP[version]}", f"{ip} daddr {{ {servers} }}", f"{ip} saddr {CLIENT[version]}"]
    requests += [f"{name} dport 80", f"{name} dport {PORT}", f"{ip} daddr {SERVERS['b'][version]}"]
    answers = [f"{ip} saddr {VIP[version]}", f"{ip} saddr {{ {servers} }}", f"{ip} daddr {CLIENT[version]}"]
    answers += [f"{name} sport 80", f"{name} sport {PORT}"]
    requests += [f"{name} dport {{ 80, {PORT} }}"] * 5  # wherever the rule stands
    answers += [f"{name} sport {{ 80, {PORT} }}"] * 5
    return [[f"meta l4proto {name} {each}" for each in side] for side in (requests, answers)]


def filter_rule(random: Random, version: int, protocol: str) -> Change:
    family = random.choice(("inet", "ip" if version == 4 else "ip6", "netdev"))
    hook, priority = random.choice(HOOKS), random.choice((-450, -300, -150, -100, -1, 0, 50, 100, 300, 5000))
    match = random.choice([each for side in _matches(version, protocol) for each in side])
    actions = [*["drop"] * 8, "counter", "accept", "meta mark set 9"]
    if family == "netdev":
        hook = f"{random.choice(('ingress', 'egress'))} device {random.choice(('up', 'down'))}"
    else:
        match += random.choice((*[""] * 6, " ct state new", " ct state established", " ct state invalid"))
        actions += ["reject"] * 5 * (hook != "postrouting")
    if protocol == "TCP":
        match += random.choice((*[""] * 6, " tcp flags syn", " tcp flags psh", " tcp flags urg"))
    head = f"type filter hook {hook} priority {priority}"
    if random.random() < 0.15:
        spared = (
            "meta l4proto ipv6-icmp accept; meta protocol arp accept"
            if family == "netdev"
            else ("meta l4proto ipv6-icmp accept")
        )
        return _in_table(random, family, f"{head}; policy drop", f"{spared}; {match} accept")
    return _in_table(random, family, head, f"{match} {random.choice(actions)}")


def notrack_rule(random: Random, version: int, protocol: str) -> Change:
    head = f"type filter hook {random.choice(('prerouting', 'prerouting', 'output'))} priority "
    head += str(random.choice((-400, -300, -201, -150)))
    match = random.choice(random.choice(_matches(version, protocol)))
    return _in_table(
        random,
        random.choice(("inet", "ip" if version == 4 else "ip6")),
        head,
        f"{match} {random.choice(('notrack', 'notrack', 'ct zone set 5'))}",
    )


def nat_rule(random: Random, version: int, protocol: str) -> Change:
    stranger = both(random.choice(("10.4.0.77", "10.3.0.77", "10.1.0.77")))[version]
    hook, action = random.choice((
        ("prerouting", f"dnat to {stranger}"), ("prerouting", "redirect to :81"),
        ("output", f"dnat to {stranger}"),
        ("postrouting", f"snat to {both('10.4.0.77')[version]}"), ("postrouting", "masquerade"),
    ))  # fmt: skip
    head = f"type nat hook {hook} priority {random.choice((-150, -100, -50, 0, 50, 100, 150))}"
    match = random.choice(_matches(version, protocol)[0])
    return _in_table(random, "ip" if version == 4 else "ip6", head, f"{match} {action}")


def route(random: Random, version: int, protocol: str) -> Change:
    ip = f"ip -{version}"
    address, beside, away = random.choice((
        (CLIENT, "10.2.0.77", "10.3.0.2"), (SERVERS["b"], "10.3.0.77", "10.2.0.1"),
        (both("10.4.0.99"), "10.3.0.77", "10.2.0.1"),
    ))  # fmt: skip
    target = address[version]
    entry = random.choice((
        f"blackhole {target}", f"unreachable {target}", f"prohibit {target}",
        f"{target} via {both(beside)[version]}", f"{target} via {both(away)[version]}",
    ))  # fmt: skip
    if random.random() < 0.5:
        return Change(f"{ip} route add {entry}", f"{ip} route del {entry}", "route")
    rule = f"{random.choice(('iif up', 'iif down', f'to {target}', 'fwmark 9'))} lookup 9"
    command = f"{ip} route add {entry} table 9; {ip} rule add {rule}"
    return Change(command, f"{ip} route flush table 9; {ip} rule del {rule}", "route")


def setting(random: Random, version: int, protocol: str) -> Change:
    link = random.choice(("all", "up", "down"))
    name = f"net.ipv{version}.conf.{link}.forwarding"
    if version == 6 or random.random() < 0.5:
        return Change(f"sysctl -w {name}=0", f"sysctl -w {name}=1", "forwarding")
    name = f"net.ipv4.conf.{link}.rp_filter"
    # The answers then have a second way to the client, as with two uplinks.
    detour = random.choice(("true", "ip route %s 10.1.0.1 via 10.3.0.2"))
    command = f"sysctl -w {name}={random.choice((1, 1, 2))}; {detour.replace('%s', 'add')}"
    return Change(command, f"sysctl -w {name}=0; {detour.replace('%s', 'del')}", "rp_filter")


KINDS = {
    "TCP": [filter_rule] * 5 + [notrack_rule, nat_rule, nat_rule, route, route, setting],
    # A datagram that leaves the node and gets no answer may need none.
    "UDP": [filter_rule],
}


def run_change(chain: Chain, seed: int, noise: str) -> Trial:
    random = Random(seed)
    version, method = random.choice((4, 4, 6)), random.choice(("NAT", "FNAT"))
    protocol = random.choice(("TCP",) * 5 + ("UDP",))
    change = random.choice(KINDS[protocol])(random, version, protocol)
    ask = partial(request, chain.client, VIP[version], 80, protocol)
    chain.run(service(version, 80, method=method, protocol=protocol))
    assert any(ask() for _ in range(3)), f"seed {seed}: the service does not work before the change"
    chain.node.output(["sh", "-ec", change.command])
    errors: list[str] = []
    with (
        scanners.scanning(chain.client, CLIENT[version], VIP[version], noise, random),
        visiting(partial(ask, errors=errors)) as served,
    ):
        result = doctor(chain.node, "--control", str(chain.daemon.control), "--wait", "10")
    if noise and all(served):
        # The scanner may have taken all turns of a server that is cut off, so a client tries each alone.
        served.append(all(ask(errors=errors) for _ in SERVERS))
    chain.node.output(["sh", "-ec", change.undo])
    text = "; ".join((f"{method} {protocol}: {change.command}", *sorted(set(errors))))
    return Trial(text, served, result, (change.place,), is_certain=True)


def evaluate(seed: int, noise: str, trial: Trial) -> Result:
    """The doctor must not exit with 0 while a client fails, nor be critical while all succeed. It must be
    critical for a fault that it can see, unless scanners make that doubtful."""
    state = trial.result["state"]
    cause = " ".join((trial.result["cause"] or {}).values()) or trial.result["summary"]
    cause = "; ".join((cause, *trial.result["gaps"]))
    clients_fail = not all(trial.served)
    # A filter that denies the clients with IPVS is critical where the nftables dataplane serves them.
    is_bypassed = cause.startswith("filter_bypassed") and "hook input" in trial.text
    is_critical = state == "critical" and not is_bypassed
    if not clients_fail:
        agrees = not is_critical
    elif trial.is_certain and not noise:
        agrees = is_critical
    else:
        agrees = state != "ok"
    is_named = agrees and (not clients_fail or any(word in cause for word in trial.words))
    text = f"seed {seed}, {trial.text}{f'; noise: {noise}' if noise else ''}\n"
    text += f"    {sum(trial.served)} of {len(trial.served)} served; {state}: {cause}"
    return Result(seed, clients_fail, agrees, is_named, text, is_exempt=is_bypassed and state == "critical")


def run_case(chain: Chain, dataplane: str, seed: int) -> Result:
    random = Random(f"surroundings {seed}")
    noise = scanners.choose(random) if random.random() < NOISY_SHARE else scanners.QUIET
    if random.random() < SETUP_SHARE:
        return evaluate(seed, noise, generated_setups.run_random(dataplane, noise, random))
    return evaluate(seed, noise, run_change(chain, seed, noise))


def run_cases(dataplane: str, seeds: range) -> list[Result]:
    with tempfile.TemporaryDirectory() as directory, closing(Chain(Path(directory), dataplane)) as chain:
        # A router that has a second way to the client, which `setting` uses.
        chain.back.connect("side", chain.front, "side")
        chain.back.ip(
            "route add 10.1.0.0/24 via inet6 fe80::1 dev side table 7", "rule add from 192.0.2.1 lookup 7"
        )
        chain.front.ip("address add fe80::1/64 dev side nodad")
        return [run_case(chain, dataplane, seed) for seed in seeds]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", type=int)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--dataplane", default="nftables")
    parser.add_argument("--jobs", type=int, default=4)
    parser.add_argument("--pairs", action="store_true")
    args = parser.parse_args()
    run = generated_pairs.run_cases if args.pairs else partial(run_cases, args.dataplane)
    seeds = range(args.first, args.first + args.cases)
    batches = [seeds[start : start + CASES_PER_NODE] for start in range(0, len(seeds), CASES_PER_NODE)]
    results = []
    with ProcessPoolExecutor(args.jobs) as pool:
        for batch in pool.map(run, batches):
            results += batch
            for each in (each for each in batch if not each.is_named):
                print("NOT NAMED" if each.agrees else "DISAGREES", each.text, flush=True)
    faults = [each for each in results if each.clients_fail]
    agreeing, named = sum(each.agrees for each in results), sum(each.is_named for each in faults)
    print(f"{agreeing} of {len(results)} verdicts agree; {named} of {len(faults)} faults are named")
    exempt = sum(each.is_exempt for each in results)
    print(f"{exempt} are critical because the clients are served past a filter that denies them")
    return int(agreeing < len(results) or named < NAMED_SHARE * len(faults))


if __name__ == "__main__":
    sys.exit(main())
