"""Seeded edits, with and without a typo, given to every caller, also after crashes and undone changes.

Each object that ran, and that the intended file still has, works as in the old file or in the intended one. A
typo may only make a new setting miss its effect, and one that leaves a valid value, such as another
port or interface, is exempt. So is one that `-t` does not find, and one beside a removed address, which the
other nodes may have by now. A change that was undone never returns unasked.
"""

import random
import re
import sys
from dataclasses import replace
from itertools import zip_longest
from unittest import mock

import config_corpus
import pytest
from daemon_rig import config_of
from lab import hold_histories

from keepalive_py.config.language.diagnostics import Grade
from keepalive_py.config.tools.diff import ChangeKind, diff
from keepalive_py.control.reloads import ReloadRequest, TrialResult
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.daemon.trial.trial import NodeTrial
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.testing import run_daemon

OLD = """\
allow_address_group office {;10.7.0.0/16;10.8.0.1;}
virtual_server_group web {;192.0.2.20 80;192.0.2.21 80;}
vrrp_script app {;TCP_CHECK {;connect_ip 127.0.0.1;connect_port 9;};interval 3;}
vrrp_instance pair {;interface lo;virtual_router_id 7;priority 150;nopreempt;track_script {;app;}
virtual_ipaddress {;192.0.2.10;192.0.2.11;};}
virtual_server 192.0.2.10 80 {;name shop;lb_algo wrr;lb_kind DR;protocol TCP;delay_loop 5
waddr_group_name office
real_server 10.0.0.1 80 {;weight 3;HTTP_GET {;url {;path /up;status_code 204;};connect_timeout 2;};}
real_server 10.0.0.2 80 {;TCP_CHECK {;connect_port 8080;};weight 2;};}
virtual_server group web {;lb_algo rr;lb_kind NAT;protocol TCP;persistence_timeout 30;sorry_server 10.0.0.9 80
real_server 10.0.0.3 80 {;inhibit_on_failure;};}
""".replace(";", "\n")
EDITS = [
    (old.replace(";", "\n"), new.replace(";", "\n"))
    for old, new in (
        ("weight 3", "weight 4"),
        ("lb_algo wrr", "lb_algo wlc"),
        ("priority 150", "priority 120"),
        ("delay_loop 5", "delay_loop 5;quorum 2"),
        ("persistence_timeout 30;", ""),
        ("10.8.0.1", "10.8.0.1;10.9.0.1"),
        ("192.0.2.11;", ""),
        ("connect_timeout 2", "connect_timeout 4;retry 5"),
        ("real_server 10.0.0.3", "real_server 10.0.0.4 80 {;weight 2;};real_server 10.0.0.3"),
        ("inhibit_on_failure", "TCP_CHECK {;connect_port 81;};inhibit_on_failure"),
    )
]
FAULT = "connect_port 8080", "connect_port 8081"
LENIENT = ReloadRequest(is_unattended=True)


def with_typo(text, chance):
    lines = text.splitlines()
    number = chance.randrange(len(lines))
    words = lines[number].split()
    index = chance.randrange(len(words))
    word = words[index]
    at = chance.randrange(len(word))
    words[index] = chance.choice(
        (word[:at] + word[at + 1 :], word[:at] + "x" + word[at + 1 :], f"{word}O", f"{word} ms")
    )
    lines[number] = " ".join(words)
    return "\n".join(lines) + "\n"


def loaded(text):
    return load(Options(), ConfigSnapshot("/k", None, {"/k": text.encode()}, {}, {"/k": ("/k",)}))


def harm(config, intended):
    """Return what differs from the old file, and is not meant to. What is new may miss its effect."""
    old = config_of(OLD)
    meant = set(diff(old, config_of(intended)))
    return [
        str(change)
        for change in diff(old, config)
        if change not in meant and change.kind is not ChangeKind.ADDED
    ]


@pytest.mark.slow
def test_a_typo_that_a_start_applies_harms_nothing_that_ran():
    running, verdicts = loaded(OLD), set()
    for seed in range(600):
        chance = random.Random(seed)
        intended = OLD.replace(*chance.choice(EDITS))
        assert validate_reload(Options(), running, loaded(intended)).verdict == "fine"
        files = loaded(with_typo(intended, chance))
        validation = validate_reload(Options(), running, files)
        verdicts.add(validation.verdict)
        is_found = any(loss.grade is not Grade.USELESS and loss.exit_class for loss in files.losses)
        if validation.lesser_evil:
            assert "192.0.2.11\n" not in intended, (seed, validation.lesser_evil)
        elif validation.verdict == "doubtful" and is_found:
            assert harm(files.config, intended) == [], (seed, [loss.summary for loss in files.losses])
    assert verdicts == {"fine", "doubtful", "damaged"}


@pytest.mark.slow
def test_files_that_pass_the_test_run_at_a_start_and_at_a_lenient_reload():
    edits = 0
    for where in config_corpus.WHERE:
        passing = [
            each for each in (loaded(entry.text) for entry in config_corpus.entries(where)) if passes(each)
        ]
        chance = random.Random(where)
        for files in (each for each in passing if each.losses):
            for running in chance.choices(passing, k=5):
                validation = validate_reload(Options(), running, files, is_start=True)
                assert validation.is_tolerable, (
                    running.capture.texts,
                    files.capture.texts,
                    validation.refusal,
                )
                edits += 1
    assert edits > 200


def passes(files):
    """Tell whether the files pass `-t`, are whole, and have only keepalived's keywords."""
    codes = {diagnostic.code for diagnostic in files.diagnostics}
    is_blank = not files.capture.texts["/k"].strip()
    return files.config and not (
        files.exit_status_of_test or is_blank or codes & {"own-keyword", "unfinished-block"}
    )


PAIR = """\
vrrp_instance pair {;interface lo;virtual_router_id 7;priority 150;advert_int 2
authentication {;auth_type PASS;auth_pass first;};unicast_peer {;127.0.0.2;}
virtual_ipaddress {;192.0.2.10;192.0.2.11;};}
vrrp_instance mail {;interface lo;virtual_router_id 9;priority 120;virtual_ipaddress {;192.0.2.25;};}
virtual_server 192.0.2.10 80 {;lb_algo wrr;lb_kind DR;protocol TCP
real_server 10.0.0.1 80 {;weight 3;TCP_CHECK {;connect_port 8080;};};}
""".replace(";", "\n")
PAIR_EDITS = [
    ("auth_pass first", "auth_pass second"),
    ("auth_pass first", "auth_pass Spring!"),
    ("authentication {\nauth_type PASS\nauth_pass first\n}\n", ""),
    ("virtual_router_id 7", "virtual_router_id 8"),
    ("priority 120", "priority 120\nversion 3"),
    ("127.0.0.2", "127.0.0.3"),
    ("192.0.2.11\n", ""),
    ("192.0.2.25", "192.0.2.26"),
    (PAIR[PAIR.index("vrrp_instance mail") : PAIR.index("virtual_server")], ""),
    ("instance mail", "instance post"),
    ("weight 3", "weight 4"),
]


def routers(config):
    """Return, for each address, what its routers must agree on."""
    return {
        line.address: (each.virtual_router_id, each.version, each.authentication, each.unicast_peers)
        for each in (config.vrrp_instances.values() if config else ())
        for line in each.virtual_addresses
    }


# The edits that only make lines vanish, each with the other lines within the same braces.
ABSENCES = {
    PAIR_EDITS[2]: ("interface", "virtual_router_id", "priority", "advert_int"),
    PAIR_EDITS[6]: ("192.0.2.10",),
    PAIR_EDITS[7]: (),
    PAIR_EDITS[8]: (),
}
# A new peer in a misspelt block cannot be told from any other address.
NESTED = {PAIR_EDITS[5]: ("unicast_peer {",)}


def hides_edit(edit, intended, text):
    """Tell whether the typo could also have made those lines vanish, or leaves the new line unread."""
    pairs = zip_longest(intended.splitlines(), text.splitlines())
    number, line = next((number, one or other) for number, (one, other) in enumerate(pairs) if one != other)
    if edit not in ABSENCES:
        return line in NESTED.get(edit, ())
    is_of_pair = "vrrp_instance" not in "".join(intended.splitlines()[1:number])
    return line[-1] in "{}" or (is_of_pair and line.startswith(ABSENCES[edit]))


@pytest.mark.release(but=["0", "100"])  # CI has other cases
@pytest.mark.sampled
@pytest.mark.parametrize("first", range(0, 1000, 100))
def test_a_start_with_a_typo_fights_no_node_that_runs_the_intended_files(first):
    """The peer runs the intended text, and another node has the addresses that it lacks. keepalived would run
    the text with the typo. A typo in the very line that was edited leaves unknown what was meant. So
    does one that hides the edit."""
    kept = exempt = 0
    for seed in range(first, first + 100):
        chance, running, intended = random.Random(seed), loaded(PAIR), PAIR
        for _ in range(2):
            before = intended
            edit = chance.choice(PAIR_EDITS)
            intended = intended.replace(*edit)
            text = with_typo(intended, chance) if chance.random() < 0.85 else intended + chance.choice("{}")
            is_in_edit = not set(intended.splitlines()) - set(before.splitlines()) <= set(text.splitlines())
            files, peer = loaded(text), loaded(intended)
            if validate_reload(Options(), running, files, is_start=True).damage and not is_in_edit:
                kept += 1
                fights = [
                    not routers(each.config).items() <= routers(peer.config).items()
                    for each in (running, files)
                ]
                if fights == [True, False]:
                    assert hides_edit(edit, intended, text), (seed, text)
                    exempt += 1
            running = peer
    print(f"{kept} starts keep the last configuration; in {exempt} of them the typo hides the edit")
    assert kept > exempt


ANNOUNCED = (
    PAIR.replace("127.0.0.2", "127.0.0.2\n127.0.0.3").replace("2.11", "2.11/24 dev lo")
    + """\
virtual_server_group web {;192.0.2.30-32 80;}
virtual_server group web {;protocol TCP;vip_bind_dev lo;real_server 10.0.0.2 80 {;};}
virtual_server 192.0.2.40 80 {;protocol TCP;vip_bind_dev lo;real_server 10.0.0.3 80 {;};}
""".replace(";", "\n")
)


def typos_of(line):
    """Yield what a slip makes of a line, which ends with its line feed."""
    text = line.strip()
    yield from ("", line * 2, line + "}\n", line.partition(" ")[2], line.replace(" {", ""))
    yield from (start + line for start in 'i"@$#')
    yield from (text + end for end in (" ", " {\n", " }\n", ";\n", "O\n", " ms\n"))
    for at, character in enumerate(line):
        if at == 0 or not character.isalpha():
            slips = ("", "x", " ") if character.isalnum() else ("", "x", " ", ",", "=", "\xa0", "\n")
            yield from (line[:at] + slip + line[at + 1 :] for slip in slips)


@pytest.mark.release(but=["0"])  # CI has other cases
@pytest.mark.slow
@pytest.mark.parametrize("part", range(4))
def test_a_single_typo_is_never_a_fight(part):
    running, lines, fights = loaded(ANNOUNCED), ANNOUNCED.splitlines(keepends=True), []
    for number, line in list(enumerate(lines))[part::4]:
        generated = (with_typo(line, random.Random(seed)) for seed in range(10))
        for typo in sorted({*typos_of(line), *generated}):
            files = loaded("".join((*lines[:number], typo, *lines[number + 1 :])))
            validation = validate_reload(Options(), running, files, is_start=True)
            if validation.lesser_evil or (files.config is None and not validation.damage):
                fights.append((number, typo))
    assert not fights, str(fights)


TEMPLATE = """\
global_defs {;router_id <node>;vrrp_version <version>;}
vrrp_instance VI_<number> {;state <state>;interface <link>;virtual_router_id <number>;priority <priority>
authentication {;auth_type <method>;auth_pass <password>;};unicast_src_ip <own>;unicast_peer {;<peer>;}
virtual_ipaddress {;<vip>;<network>.11/<length> dev <link>;};virtual_ipaddress_excluded {;<network>.12;}
virtual_ipaddress_excluded {;<source>;};virtual_routes {;10.9.0.0/16 dev <link> src <source>;};}
virtual_server <vip> <port> {;lb_algo wrr;lb_kind <kind>;protocol TCP
real_server <server> <port> {;weight <weight>;TCP_CHECK {;connect_port <port>;};};}
virtual_server_group <group> {;<network>.30 <port>;}
virtual_server group <group> {;protocol TCP;vip_bind_dev <link>;real_server <server> <port> {;};}
""".replace(";", "\n")
SHARED_VALUES = {
    "version": 2, "number": 7, "link": "lo", "method": "PASS", "password": "first", "vip": "192.0.2.10",
    "network": "192.0.2", "length": 24, "port": 80, "kind": "DR", "server": "10.0.0.1", "weight": 3,
    "group": "web", "source": "192.0.2.13",
}  # fmt: skip
NODE_VALUES = [
    {"node": "lb1", "state": "MASTER", "priority": 150, "own": "127.0.0.1", "peer": "127.0.0.2"},
    {"node": "lb2", "state": "BACKUP", "priority": 100, "own": "127.0.0.2", "peer": "127.0.0.1"},
]
VARIABLE = re.compile(r"<(\w+)>")
# What Jinja, Go, a shell and ERB write for a variable that is unset, empty or null, or leave unrendered.
LOST_VALUES = ["", '""', "None", "<no value>", "{{ NAME }}", "{{NAME}}", "${NAME}", "$NAME", "<%= @NAME %>"]


def rendered(values, lost="", places=()):
    """Return the text of a node, with `lost` for the variables that begin at these places of the template."""

    def value_of(match):
        if match.start() in places:
            return lost.replace("NAME", match[1])
        return str({**SHARED_VALUES, **values}[match[1]])

    return VARIABLE.sub(value_of, TEMPLATE)


def places_of_variables():
    """Return each place of a variable alone, and all places of each variable together."""
    matches = list(VARIABLE.finditer(TEMPLATE))
    together = (tuple(other.start() for other in matches if other[1] == match[1]) for match in matches)
    return sorted({*together, *((match.start(),) for match in matches)})


@pytest.mark.slow
@pytest.mark.parametrize("lost", LOST_VALUES)
def test_a_lost_variable_of_a_template_lets_no_node_of_a_pair_run_damaged_files(lost):
    """Both nodes get the same mistake. If they ran it, neither might have the address after a restart."""
    kept = 0
    for values in NODE_VALUES:
        running = loaded(rendered(values))
        assert not running.losses
        for places in places_of_variables():
            files = loaded(rendered(values, lost, places))
            validation = validate_reload(Options(), running, files, is_start=True)
            assert not validation.lesser_evil, files.capture.texts
            assert validation.damage or files.config is not None, files.capture.texts
            kept += bool(validation.damage)
    assert kept


@pytest.mark.release(only=["??"])  # CI has the seeds below 10
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(40))
async def test_an_undone_change_returns_only_when_it_is_asked_for(seed, tmp_path):
    await hold_histories.play(seed, tmp_path)


@pytest.mark.release(only=["??"])  # CI has the seeds below 10
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(30))
async def test_every_caller_gets_the_same_verdict(seed, tmp_path, monkeypatch):
    chance = random.Random(seed)
    past = ("nothing", "rollback", "failed trial")[seed % 3]
    file = tmp_path / "keepalived.conf"
    file.write_text(OLD)
    monkeypatch.setattr(sys, "argv", ["/usr/sbin/keepalived"])
    monkeypatch.setattr(NodeTrial, "begin", mock.AsyncMock())
    monkeypatch.setattr(NodeTrial, "watch", mock.AsyncMock(return_value=TrialResult("clients fail")))
    async with run_daemon(file, sockets=False, options=Options(state_directory=f"{tmp_path}/state")) as lb:
        runtime, requests = lb.runtime, lb.runtime.backend.config_state()
        before = runtime.running.loaded.capture.digest
        base = OLD if past == "nothing" else OLD.replace(*FAULT)
        file.write_text(base)
        if past == "rollback":
            await requests.apply(confirm=False)
            await requests.rollback(1)
        elif past == "failed trial":
            await requests.try_files(1, confirm=False)

        intended = base.replace(*chance.choice(EDITS))
        file.write_text(with_typo(intended, chance) if chance.random() < 0.6 else intended)
        verdict = (await requests.preview())["verdict"]
        if past != "nothing" and FAULT[1] + "\n" in file.read_text() and not load(runtime.options).losses:
            assert verdict == "held"

        # Files without one of the addresses may run in spite of a hold, or the node would keep it.
        if verdict == "held" and load_at_start(runtime.options, read_only=True).overruled_hold:
            assert routers(load(runtime.options).config) != routers(runtime.running.written)
            return

        for has_stopped in (True, False):
            await runtime.history.note_run(has_stopped=has_stopped)
            started = load_at_start(runtime.options, read_only=True)
            assert (started.capture.digest != before) == (verdict in ("fine", "doubtful"))
        for options, how in (
            (replace(runtime.options, last_good=True), {}),
            (runtime.options, {"is_upgrade": True}),
        ):
            assert (load_at_start(options, read_only=True, **how).capture.digest != before) == (
                verdict == "fine"
            )

        for request in (ReloadRequest(), ReloadRequest(is_typed=True)):
            assert bool((await requests.submit(request).result()).failure) == (verdict != "fine")
        if (await requests.submit(LENIENT).result()).failure:
            assert verdict != "fine"
            assert runtime.running.loaded.capture.digest == before
        else:
            assert verdict in ("fine", "doubtful")
