"""Which differences a hold records. Servers that register themselves are none."""

import json

import pytest

from keepalive_py.daemon.reload.holds import Holds, State
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.registered import INCLUDED, TemplateInputs
from keepalive_py.system.state_directory import StateDirectory

STATE = "/state"


def service(lines):
    return f"virtual_server 192.0.2.10 80 {{\nprotocol TCP\n{lines}}}\n".encode()


def servers(hosts, lines=""):
    return "".join(f"real_server 10.0.0.{host} 80 {{\nweight {host}\n{lines}}}\n" for host in hosts)


def written(lines):
    return ConfigSnapshot("/k", texts={"/k": service(lines)}, matches={"/k": ("/k",)})


def included(pool, hosts):
    path = f"{STATE}/{INCLUDED}/{pool}.conf"
    texts = {"/k": service(f"include {path}\n"), path: servers(hosts).encode()}
    return ConfigSnapshot("/k", texts=texts, matches={name: (name,) for name in texts})


def rendered(port, hosts):
    pool = json.dumps([{"address": f"10.0.0.{host}", "port": 80} for host in hosts])
    text = service(servers(hosts, f"TCP_CHECK {{\nconnect_port {port}\n}}\n"))
    inputs = TemplateInputs({"/values": f"port: {port}"}, {"web": pool})
    return ConfigSnapshot("/k", texts={"/k": text}, matches={"/k": ("/k",)}, inputs=inputs)


def holding(undone, instead):
    holds = Holds(StateDirectory(STATE, read_only=True))
    holds.all = [holds.create(State.ROLLED_BACK, undone, instead, "a test")]
    return holds


@pytest.mark.parametrize("hosts", [(1, 2), (3,), ()])
@pytest.mark.parametrize(("files", "good", "bad"), [(included, "web", "wbe"), (rendered, 80, 81)])
def test_registrations_neither_end_a_hold_nor_prolong_it(files, good, bad, hosts):
    holds = holding(files(bad, (1, 2)), files(good, (1,)))

    assert [hold.is_corrected for hold in holds.on(files(bad, hosts))] == [False]
    assert holds.on(files(good, hosts)) == []


def test_an_edit_that_only_reorders_servers_is_held():
    holds = holding(written(servers((2, 1))), written(servers((1, 2))))

    assert holds.on(written("# a comment\n" + servers((2, 1))))
    assert not holds.on(written(servers((1, 2))))


def pages(*codes):
    urls = "".join(f"url {{\npath /{page}\n{code}\n}}\n" for page, code in enumerate(codes))
    return servers((1,), f"HTTP_GET {{\n{urls}}}\n")


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        (servers((1, 2)), servers((2, 1))),
        (pages("status_code 204", "status_code 204"), pages("status_code 204", "")),
        (pages("status_code 204", "status_code 301"), pages("status_code 301", "status_code 204")),
    ],
    ids=["the order", "one of two equal lines", "swapped values"],
)
def test_an_edit_that_keeps_the_set_of_lines_is_held_beside_other_edits(good, bad):
    holds = holding(written(bad), written(good))
    other_service = "}\nvirtual_server 192.0.2.11 80 {\n"

    assert holds.on(written(bad + other_service))
    assert holds.on(written(bad.replace("weight 1", "weight 7")))
    assert not holds.on(written(good + other_service))


def test_a_removed_server_stays_held_while_others_come():
    holds = holding(written(servers((1,))), written(servers((1, 2))))

    (hold,) = holds.on(written(servers((1, 3))))
    assert hold.reason.text.endswith("- virtual_server 192.0.2.10 80 TCP: real_server 10.0.0.2 80")
    assert not holds.on(written(servers((1, 2, 3))))


def files(text):
    return ConfigSnapshot("/k", texts={"/k": text.replace(";", "\n").encode()}, matches={"/k": ("/k",)})


SITE = """allow_address_group office {;10.7.0.0/16;};allow_address_group all {;0.0.0.0/0;}
vrrp_script app {;script /bin/true;}
vrrp_instance one {;interface lo;virtual_router_id 1;priority 150;track_script {;};}
vrrp_instance two {;interface lo;virtual_router_id 2;priority 110;virtual_ipaddress {;192.0.2.7;};}
virtual_server 192.0.2.10 80 {;protocol TCP;lb_algo rr;quorum 2;waddr_group_name office
real_server 10.0.0.1 80 {;weight 1;TCP_CHECK {;};};real_server 10.0.0.2 80 {;TCP_CHECK {;};};}
virtual_server 192.0.2.11 80 {;protocol TCP;lb_algo lc;};"""
STRANGER = "10.7.0.0/16", "10.7.0.0/16;10.1.0.0/24"
MOVE, RENAME = ("10 80", "10 81"), ("office", "staff")
ADDED = "real_server 10.0.0.2", "real_server 10.0.0.3 80 {;weight 3;};real_server 10.0.0.2"
WRONG_PORT = "TCP_CHECK {", "TCP_CHECK {;connect_port 9"
THIRD = "vrrp_script", "vrrp_instance three {;interface lo;virtual_router_id 3;};vrrp_script"
IDLE = "weight 1", "weight 0"
BLOG = "virtual_server 192.0.2.11 80 {"
SHOP = SITE[SITE.index("virtual_server") : SITE.index(BLOG)]
OTHER = "virtual_server 192.0.2.12 443 {;protocol TCP;real_server 10.0.0.40 80 {;};};"
# The edits that are undone, the later ones, and what may then apply the files.
HISTORIES = {
    "a renamed list": ([STRANGER], [RENAME], "word"),
    "a list that was renamed with the edit": ([STRANGER, RENAME], [RENAME[::-1]], "trial"),
    "a line that names a renamed list": ([("name office", "name all")], [(" all", " world")], "word"),
    "an entry that names a renamed script": (
        [("track_script {", "track_script {;app")],
        [("app", "web")],
        "word",
    ),
    "a changed line in a moved service": ([("algo rr", "algo sh")], [MOVE], "word"),
    "a removed line in a moved service": ([("quorum 2;", "")], [MOVE], "word"),
    "a line in a moved server of a moved service": ([WRONG_PORT], [(" 80 ", " 81 ")], "word"),
    "a line that is reverted in a moved service": (
        [("algo rr", "algo sh")],
        [MOVE, ("algo sh", "algo rr")],
        "reload",
    ),
    "a line that another service always had": (
        [("algo rr", "algo lc")],
        [("10 80 {;protocol TCP;lb_algo lc", "9 80 {")],
        "reload",
    ),
    "a renamed instance": ([("priority 150", "priority 50")], [("one", "first")], "word"),
    "swapped names": (
        [("priority 150", "priority 50")],
        [("one", "x_x"), ("two", "one"), ("x_x", "two")],
        "word",
    ),
    "an added instance that is renamed and edited": ([THIRD], [("three {", "four {;nopreempt")], "word"),
    "an edit within an added server": ([ADDED], [("weight 3", "weight 4")], "word"),
    "an added server in a moved service": ([ADDED], [MOVE], "word"),
    "the corrected address of an added server": ([ADDED], [("10.0.0.3", "10.0.0.4")], "reload"),
    "a third value beside another change": (
        [("quorum 2", "quorum 3"), ADDED],
        [("quorum 3", "quorum 4")],
        "word",
    ),
    "a corrected generator": ([WRONG_PORT, ADDED, ("weight 1", "weight 2")], [WRONG_PORT[::-1]], "reload"),
    "a corrected generator with other servers": (
        [WRONG_PORT, ADDED],
        [WRONG_PORT[::-1], ("10.0.0.1", "10.0.0.5"), ("10.0.0.2", "10.0.0.6")],
        "reload",
    ),
    "a generator with other servers": (
        [WRONG_PORT],
        [("10.0.0.1", "10.0.0.5"), ("10.0.0.2", "10.0.0.6")],
        "word",
    ),
    "a server beside an added service whose port is corrected": (
        [("10.0.0.1", "10.0.0.99"), (BLOG, OTHER + BLOG)],
        [("12 443", "12 8443")],
        "trial",
    ),
    "a weight beside a changed service that is replaced": (
        [IDLE, ("algo lc", "algo sh")],
        [("11 80", "13 443"), ("algo sh", "algo lc")],
        "trial",
    ),
    "a weight beside an added entry that is corrected": ([IDLE, STRANGER], [("10.1.0.", "10.2.0.")], "trial"),
    "a weight beside an added entry that is deleted": ([IDLE, STRANGER], [STRANGER[::-1]], "reload"),
    "a removed line in a service that makes way for another": (
        [("quorum 2;", "")],
        [(SHOP.replace("quorum 2;", ""), OTHER)],
        "reload",
    ),
    "a default value in a service that makes way for another": (
        [("quorum 2", "quorum 1")],
        [(SHOP.replace("quorum 2", "quorum 1"), OTHER.replace("TCP", "TCP;quorum 1"))],
        "reload",
    ),
    "a default value in a moved service": ([("quorum 2", "quorum 1")], [MOVE], "word"),
    "a changed line in a moved service with other servers": (
        [("algo rr", "algo sh")],
        [MOVE, ("10.0.0.", "10.0.1.")],
        "word",
    ),
    "a removed line in a renamed instance": ([("priority 150;", "")], [("one", "first")], "word"),
    "a removed line in an instance that makes way for another": (
        [("priority 150;", "")],
        [("one", "first"), ("id 1", "id 9")],
        "reload",
    ),
    "a removed check in replaced servers": ([("TCP_CHECK {;};", "")], [("10.0.0.", "10.0.1.")], "word"),
    "a weight in a replaced server": ([IDLE], [("10.0.0.1", "10.0.0.5")], "word"),
    "the default weight in a replaced server": (
        [("2 80 {", "2 80 {;weight 1")],
        [("10.0.0.2", "10.0.0.5")],
        "reload",
    ),
    "a number that gains a comma": ([("weight 1", "weight 5")], [("weight 5", "weight 5,")], "word"),
    "an entry that gains a host's prefix": ([("0.0/16", "0.0/16;10.1.0.1")], [("1.0.1", "1.0.1/32")], "word"),
    "an entry with a corrected prefix": ([STRANGER], [("/24", "/28")], "reload"),
    "an address that gains an interface": (
        [("192.0.2.7", "192.0.2.7;192.0.2.8")],
        [("192.0.2.8", "192.0.2.8 dev lo")],
        "word",
    ),
    "a weight that is reverted by chance": (
        [ADDED, ("weight 1", "weight 2")],
        [("weight 2", "weight 1")],
        "trial",
    ),
}


def edited(text, edits):
    for old, new in edits:
        assert old in text
        text = text.replace(old, new)
    return text


@pytest.mark.parametrize("name", HISTORIES)
def test_what_ends_a_hold_also_after_a_restart(name, tmp_path):
    undone, later, expected = HISTORIES[name]
    holds = Holds(StateDirectory(str(tmp_path)))
    holds.save([holds.create(State.ROLLED_BACK, files(edited(SITE, undone)), files(SITE), "a test")])
    holds.load()

    left = holds.on(files(edited(SITE, [*undone, *later])), files(SITE))
    assert ("reload" if not left else "trial" if left[0].is_corrected else "word") == expected
    assert not holds.on(files(SITE))


def test_a_hold_of_the_last_release_follows_a_renamed_block_and_keeps_one_word(tmp_path):
    holds = Holds(StateDirectory(str(tmp_path)))
    holds.save([holds.create(State.FAILED, files(edited(SITE, [STRANGER])), files(SITE), "a test")])
    file = tmp_path / "config/held.json"
    saved = json.loads(file.read_text())
    (stored,) = saved["edits"]
    assert [len(row) for row in stored["differences"]] == [5]  # the last release reads no other length
    del stored["marks"], stored["word"], stored["tests"]
    stored["effects"] = [["clients_denied", "TCP 192.0.2.10:80"]]
    file.write_text(json.dumps(saved))

    words = set()
    for _ in range(2):
        holds.load()
        (hold,) = holds.on(files(edited(SITE, [STRANGER, RENAME])), files(SITE))
        words.add(hold.word)
    assert (len(words), hold.tests) == (1, (("clients_denied", "TCP 192.0.2.10:80"),))
