"""Passing over the services that an edit leaves alone changes no verdict and no hold.

The oracle is the same code without a cache of blocks, which reads every line.
"""

import random
from dataclasses import replace
from functools import partial

import pytest

from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.holds import Holds
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.outlines import EditReader, outline_of
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system.state_directory import StateDirectory

SEEDS = 300
MAIN, SIDE, TEAM = "/k", "/keepalive_py.conf", "/team"


def service(host, protocol="TCP", lines="", port=80):
    servers = "".join(
        f"real_server 10.0.{host}.{number} 80 {{;weight {number};TCP_CHECK {{;connect_port 81;}};}};"
        for number in (1, 2)
    )
    return f"virtual_server 192.0.2.{host} {port} {{;lb_algo wrr;protocol {protocol};{lines}{servers}}};"


SITE = {
    MAIN: [
        "$LOOP=5;",
        "allow_address_group office {;10.7.0.0/16;};",
        "bgp_announcer {;prefix 192.0.2.0/24;};",
        "vrrp_instance pair {;interface lo;virtual_router_id 7;virtual_ipaddress {;192.0.2.1;192.0.2.2;};};",
        service(1, lines="name shop;"),
        service(2, lines="waddr_group_name office;"),
        service(3, lines="delay_loop $LOOP;"),
        service(8, lines="name mail;waddr_group_name office;"),
        service(4),
        service(4, "UDP"),
        service(1, port=443),
        f"include {TEAM};",
        service(5),
    ],
    TEAM: [service(6), service(7)],
    SIDE: [f"virtual_server 192.0.2.{host} 80 {{;protocol TCP;slow_start 5;}};" for host in (5, 6)],
}
CHANGES = (
    ("weight 1", "weight 9"),
    ("weight 9", "weight 1"),
    ("weight 2;", ""),
    ("connect_port 81", "connect_port 82"),
    ("connect_port 82", "connect_port 81"),
    ("lb_algo wrr", "lb_algo wrr;name shop"),
    ("protocol TCP", "protocol UDP"),
    (" 80 {;lb", " 88 {;lb"),
    ("192.0.2.", "192.0.2.1"),
    ("office", "branch"),
    ("LOOP=5", "LOOP=6"),
    ("slow_start 5", "slow_start 6"),
    ("virtual_server", "# a remark;virtual_server"),
)


def edited(site, chance):
    site = {path: list(blocks) for path, blocks in site.items()}
    for _ in range(chance.choice((1, 1, 2, 4))):
        blocks = site[chance.choice((MAIN, MAIN, MAIN, TEAM, SIDE))]
        if not blocks:
            continue
        at, kind = chance.randrange(len(blocks)), chance.random()
        if kind < 0.7:
            changes = [change for change in CHANGES if change[0] in blocks[at]]
            blocks[at] = blocks[at].replace(*chance.choice(changes or CHANGES), 1)
        elif kind < 0.8:
            del blocks[at]
        elif "include" not in blocks[at]:  # a copy or a move
            block = blocks[at] if kind < 0.85 else blocks.pop(at)
            target = site[chance.choice((MAIN, TEAM))]
            target.insert(chance.randint(0, len(target)), block)
    return site


def with_mistake(text, chance):
    lines = text.splitlines(keepends=True)
    at = chance.randrange(len(lines))
    line = lines[at]
    if chance.random() < 0.1:
        return "".join(lines[:at]) + line[: len(line) // 2]
    lines[at] = chance.choice(("", f"x{line}", f"{line}}}\n", line.rstrip() + " ", line[:-2] + "\n"))
    return "".join(lines)


def texts_of(site):
    return {path: "".join(blocks).replace(";", "\n") for path, blocks in site.items()}


def loaded(texts, before=None):
    matches = {path: (path,) for path in texts}
    capture = ConfigSnapshot(MAIN, SIDE, {path: text.encode() for path, text in texts.items()}, {}, matches)
    return load(Options(), capture, before.known if before and before.known else KnownBlocks())


def test_only_the_edited_service_and_its_namesake_are_read():
    texts = texts_of(SITE)
    running = loaded(texts)
    files = loaded({**texts, MAIN: texts[MAIN].replace("protocol UDP", "protocol UDP\nquorum 2")}, running)

    reader = EditReader(partial(outline_of, config_id=None), (running.capture, files.capture), files.known)

    for outline in (reader.old(), reader.new()):
        read = [line.key for line in outline.top if line.name == "virtual_server" and line.children]
        # The first two have the first use of a keyword of ours, and so are in no cache.
        assert [key[0].removeprefix("virtual_server 192.0.2.") for key in read] == [
            "1 80 TCP",
            "2 80 TCP",
            "4 80 TCP",
            "4 80 UDP",
        ]


@pytest.mark.slow
def test_the_verdict_on_a_mistake_is_that_of_the_whole_files():
    running, verdicts = loaded(texts_of(SITE)), set()
    for seed in range(SEEDS):
        chance = random.Random(seed)
        texts = texts_of(edited(SITE, chance))
        path = chance.choice([path for path in (MAIN, MAIN, TEAM, SIDE) if texts[path]])
        files = loaded({**texts, path: with_mistake(texts[path], chance)}, running)

        validation = validate_reload(Options(), running, files)

        assert validation == validate_reload(Options(), running, replace(files, known=None)), seed
        verdicts.add("lesser evil" if validation.lesser_evil else validation.verdict)
    assert verdicts == {"fine", "doubtful", "damaged", "lesser evil"}


@pytest.mark.release  # too long for CI
@pytest.mark.slow
def test_files_mean_the_same_whether_or_not_unchanged_services_are_read():
    running, outcomes = loaded(texts_of(SITE)), set()
    for seed in range(SEEDS):
        chance = random.Random(seed)
        site = edited(SITE, chance)
        undone, later = (loaded(texts_of(each), running) for each in (site, edited(site, chance)))
        results = []
        for known in (None, chance.choice((running, undone, later)).known):
            holds = Holds(StateDirectory("/state", read_only=True))
            holds.known = lambda known=known: known
            holds.kept = undone.capture
            results.append([holds.is_kept(files.capture) for files in (running, later)])

        assert results[0] == results[1], seed
        outcomes.update(results[0])
    assert outcomes == {False, True}
