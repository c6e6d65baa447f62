"""Edits of lists, scripts and instances."""

import json
from pathlib import Path

import pytest
from lab import edits
from lab.edits_values import settings_of

from keepalive_py.cli import ctl
from keepalive_py.config.schema.value_types import Block, Lines
from keepalive_py.editing.scopes import top_grammar
from keepalive_py.library import EditError, Editor, load

MAIN, SIDE = Path("keepalived.conf"), Path("keepalive_py.conf")
WEB = "vrrp_instance web"
ADDRESSES = f"{WEB}/virtual_ipaddress"
TEXT = """\
global_defs {
    script_user root
    enable_script_security
}

# The shop.
vrrp_instance web {
    interface eth0
    virtual_router_id 51
    unicast_peer { 10.0.0.2 }
    virtual_ipaddress {
        192.0.2.10/24 dev eth0   # shop
        192.0.2.11
    }
    virtual_routes {
        # 10.8.0.0/16 dev eth0
        10.9.0.0/16 dev eth0
    }
}
"""
SERVICE = """\
virtual_server 192.0.2.10 80 {
    lb_algo rr
    lb_kind NAT
    protocol TCP
    real_server 10.0.0.11 8080 {
        TCP_CHECK {
        }
    }
}
"""
DEFINITIONS = """\
vrrp_script one { script /bin/true }
vrrp_track_process one { process one }
track_file one { file /run/one }
bfd_instance one { neighbor_ip 10.0.0.9 }
"""
OTHERS = "".join(
    f"vrrp_instance {name} {{\ninterface eth0\nvirtual_router_id {n}\n"
    f"virtual_ipaddress {{ 192.0.2.{n} }}\n}}\n"
    for n, name in enumerate(("a", "b", "c"), 1)
)
GROUPS = """\
vrrp_sync_group both { group { a b } }
track_group both { group { a } }
garp_group { garp_interval 1
interfaces { eth0 } }
virtual_server_group old { 192.0.2.30 80 }
"""
# An entry for each list in braces, by its keyword.
ENTRIES = {
    **dict.fromkeys(("virtual_ipaddress", "virtual_ipaddress_excluded"), "192.0.2.77/24 dev eth1"),
    **dict.fromkeys(("virtual_routes", "static_routes"), "10.7.0.0/16 dev eth1"),
    **dict.fromkeys(("virtual_rules", "static_rules"), "from 10.7.0.0/16 table 7 priority 7"),
    **dict.fromkeys(("track_script", "track_process", "track_file", "track_bfd"), "one weight 5"),
    **dict.fromkeys(("track_interface", "interfaces", "linkbeat_interfaces"), "eth2"),
    **dict.fromkeys(("allow_address_group", "deny_address_group", "local_address_group"), "10.7.0.1-9"),
    "static_ipaddress": "192.0.2.78/24 dev eth1",
    "track_service": "192.0.2.10:80",
    "unicast_peer": "10.0.0.3 min_ttl 255",
    "group": "c",
    "notification_email": "root@example.org",
    "virtual_server_group": "192.0.2.31-35 80",
    "interface_up_down_delays": "eth1 1 2",
}
NAMES = {
    "vrrp_instance": "web",
    "vrrp_sync_group": "both",
    "track_group": "both",
    "virtual_server_group": "old",
}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    MAIN.write_text(TEXT)


@pytest.fixture
def run(capsys):
    def command(*words):
        status = ctl.main(["config", *words, "-f", str(MAIN)])
        return status, "".join(capsys.readouterr())

    return command


def saved(method, *arguments, **options):
    """Make one edit, and require that it does nothing a second time."""
    with Editor(MAIN, extensions_in_main=options.pop("in_main", False)) as editor:
        assert getattr(editor, method)(*arguments, **options)
    assert not getattr(Editor(MAIN), method)(*arguments, **options)
    return MAIN.read_text()


def refused(message, method, *arguments, **options):
    before = edits.snapshot(Path())
    with pytest.raises(EditError, match=message), Editor(MAIN) as editor:
        getattr(editor, method)(*arguments, **options)
    assert edits.snapshot(Path()) == before


def lists_in(grammar, prefix=""):
    for name, keyword in grammar.keywords.items():
        if isinstance(keyword.kind, Block | Lines) and name == keyword.name:
            step = f"{prefix}{name} {NAMES.get(name, 'new')}" if keyword.kind.head else prefix + name
            yield from (
                lists_in(grammar.inner(keyword), f"{step}/") if isinstance(keyword.kind, Block) else [step]
            )


@pytest.mark.parametrize("path", list(lists_in(top_grammar())))
def test_each_list_in_braces_gains_and_loses_an_entry(path):
    text = DEFINITIONS + GROUPS + TEXT + OTHERS + SERVICE
    MAIN.write_text(text)
    entry = ENTRIES[path.rpartition("/")[2].split()[0]]
    assert entry in saved("add", path, entry, in_main=True)
    if path.endswith(" new"):
        assert saved("unset", path) == text
    else:
        assert saved("unset", path, entry) == text


def test_a_repeatable_keyword_is_a_list():
    MAIN.write_text(SERVICE)
    settings = {"expect": "a", "send": "b"}
    saved("add", "EXPECT_CHECK", settings=settings, server="10.0.0.11")
    saved("add", "EXPECT_CHECK/expect", "c d", server="10.0.0.11")
    assert SIDE.read_text().split('"')[1::2] == ["a", "b", "c d"]
    saved("unset", "EXPECT_CHECK/expect", "a", server="10.0.0.11")
    saved("set", "EXPECT_CHECK/expect", ["x", "y"], server="10.0.0.11")
    assert SIDE.read_text().split('"')[1::2] == ["b", "x", "y"]


def test_a_repeatable_block_is_added_once():
    MAIN.write_text(SERVICE)
    for path in ("/a", "/b"):
        saved("add", "HTTP_GET/url", settings={"path": path}, server="10.0.0.11")
    check = load(MAIN).virtual_servers[0].real_servers[0].checks[1]
    assert [url["path"] for url in check.settings["url"]] == ["/a", "/b"]


@pytest.mark.parametrize("entry", ["192.0.2.10", "192.0.2.10/24", "192.0.2.10/24  dev eth0"])
def test_the_start_of_an_entry_selects_it(entry):
    assert saved("unset", ADDRESSES, entry) == TEXT.replace("        192.0.2.10/24 dev eth0   # shop\n", "")


def warnings(method, *arguments, **options):
    editor = Editor(MAIN)
    getattr(editor, method)(*arguments, **options)
    return {each.code: each.summary for each in editor.findings()}


@pytest.mark.parametrize(
    ("line", "entry"),
    [
        ("src 192.0.2.1 to 10.7.0.0/24 via 192.0.2.254", "10.7.0.0/24"),
        ("blackhole 10.7.0.0/24", "10.7.0.0/24"),
        ("10.7.0.0/24 via 192.0.2.254 dev eth0 metric 5", "10.7.0.0/24 dev eth0"),
        ("0.0.0.0/0 via 192.0.2.254", "default"),
        ("default via 2001:db8::1", "default"),
    ],
)
def test_its_destination_selects_a_route(line, entry):
    MAIN.write_text(TEXT.replace("routes {\n", f"routes {{\n{line}\n"))
    assert saved("unset", f"{WEB}/virtual_routes", entry) == TEXT


def test_a_route_or_rule_with_other_options_is_not_passed_over():
    routes, rules = f"{WEB}/virtual_routes", f"{WEB}/virtual_rules"
    refused("give the whole entry", "unset", routes, "10.9.0.0/16 dev eth1")
    assert not Editor(MAIN).unset(routes, "10.9.0.0/16 table 5")
    assert "listed-twice" in warnings("add", routes, "10.9.0.0/16 dev eth1")
    assert not warnings("add", routes, "10.9.0.0/16 dev eth1 metric 5")
    saved("add", rules, "from 10.1.0.0/24 table 5 priority 100")
    refused("give the whole entry", "unset", rules, "table 5")
    assert not Editor(MAIN).unset(rules, "table 6")


def test_an_entry_in_another_list_is_named():
    MAIN.write_text(TEXT + OTHERS)
    excluded = f"{ADDRESSES}_excluded"
    assert ADDRESSES in warnings("unset", excluded, "192.0.2.10")["still-there"]
    assert "vrrp_instance a/" in warnings("unset", ADDRESSES, "192.0.2.1")["still-there"]
    assert "still-there" in warnings("unset", "static_routes", "10.9.0.0/16")
    assert not warnings("unset", ADDRESSES, "192.0.2.99")
    assert "listed-twice" in warnings("add", excluded, "192.0.2.10/24")
    assert "listed-twice" in warnings("add", ADDRESSES, "192.0.2.1")


def test_the_first_and_the_last_peer_change_the_transport():
    MAIN.write_text(TEXT + OTHERS)
    assert (
        "only to 10.0.0.3" in warnings("add", "vrrp_instance a/unicast_peer", "10.0.0.3")["changes-transport"]
    )
    assert "changes-transport" in warnings("unset", f"{WEB}/unicast_peer", "10.0.0.2")
    assert not warnings("add", f"{WEB}/unicast_peer", "10.0.0.3")


def test_the_last_peer_stays_while_the_instance_has_keywords_of_unicast():
    MAIN.write_text(TEXT.replace("    unicast_peer", "    unicast_src_ip 10.0.0.1\n    unicast_peer"))
    refused("would turn to multicast", "unset", f"{WEB}/unicast_peer", "10.0.0.2")
    saved("unset", f"{WEB}/unicast_src_ip")
    assert "10.0.0.2" not in saved("unset", f"{WEB}/unicast_peer", "10.0.0.2")


def test_a_block_that_exists_is_compared_with_its_original():
    MAIN.write_text(TEXT + OTHERS)
    assert not warnings("add", "vrrp_instance b", like="a", settings={"virtual_router_id": 2})
    assert "unicast_peer" in warnings("add", "vrrp_instance b", like="web")["not-copied"]
    assert "no `nope`" in warnings("add", "vrrp_instance b", like="nope")["not-copied"]


@pytest.mark.parametrize(
    ("name", "line", "new"),
    [
        ("virtual_routes", "10.7.0.0/16 via 192.0.2.1 or 192.0.2.2", "10.6.0.0/16 dev eth0"),
        ("virtual_rules", "from 10.7.0.0/16 table 7", "from 10.6.0.0/16 table 6 priority 6"),
    ],
)
def test_a_list_can_keep_an_entry_that_could_not_be_added(name, line, new):
    MAIN.write_text(OTHERS.replace("id 1\n", f"id 1\n{name} {{\n{line}\n}}\n"))
    entries = load(MAIN, strict=False).vrrp_instance("a").settings[name]
    assert f"{line}\n{new}\n" in saved("set", f"vrrp_instance a/{name}", [*entries, new])


def test_an_entry_can_be_its_words_or_what_the_library_has_read():
    path = f"{WEB}/track_interface"
    assert "eth1 weight 5\n" in saved("add", path, ["eth1", "weight", "5"])
    assert saved("unset", path, ["eth1", "weight", 5]) == TEXT
    saved("add", path, ["eth1", "lo"])
    web = load(MAIN).vrrp_instance("web")
    assert [each.name for each in web.trackers] == ["eth1", "lo"]
    assert "eth1" not in saved("unset", path, web.trackers[0])
    assert "192.0.2.10" not in saved("unset", ADDRESSES, web.addresses[0])


def test_its_interface_selects_one_of_two_equal_addresses():
    MAIN.write_text(TEXT.replace("192.0.2.11\n", "192.0.2.11\n192.0.2.10/24 dev eth1\n"))
    refused("give the whole entry", "unset", ADDRESSES, "192.0.2.10 dev eth2")
    with Editor(MAIN) as editor:
        editor.unset(ADDRESSES, "192.0.2.10 dev eth1")
    assert MAIN.read_text() == TEXT


def test_blocks_with_one_name_get_a_remedy_that_can_be_followed():
    MAIN.write_text(OTHERS.replace("instance b", "instance a"))
    refused("rename or remove one by hand", "set", "vrrp_instance a/priority", 5)


def test_an_emptied_list_leaves_its_comments():
    text = saved("unset", f"{WEB}/virtual_routes", "10.9.0.0/16")
    assert text.endswith("    }\n        # 10.8.0.0/16 dev eth0\n}\n")


def test_an_emptied_access_list_stays():
    MAIN.write_text(SERVICE)
    SIDE.write_text("allow_address_group office {\n    10.7.0.0/16\n}\n")
    refused("10.7.0.1 is a part of", "unset", "allow_address_group office", "10.7.0.1")
    refused("did you mean `allow_address_group office`", "add", "allow_address_group ofice", "10.8.0.1")
    saved("unset", "allow_address_group office", "10.7.0.0/16")
    assert SIDE.read_text() == "allow_address_group office {\n}\n"


def test_one_name_leaves_a_line_with_several():
    MAIN.write_text("vrrp_sync_group all { group { a b c } }\n" + OTHERS)
    assert saved("unset", "vrrp_sync_group all/group", "b").startswith(
        "vrrp_sync_group all { group { a c } }\n"
    )


def test_a_list_is_replaced_only_by_a_list():
    refused("use `add`", "set", ADDRESSES, "192.0.2.12")
    text = saved("set", ADDRESSES, ["192.0.2.10/24 dev eth0", "192.0.2.12", "192.0.2.13"])
    assert text == TEXT.replace("192.0.2.11", "192.0.2.12\n        192.0.2.13")


@pytest.mark.parametrize(
    ("message", "method", "arguments"),
    [
        ("apart from the path", "unset", (f"{ADDRESSES} 192.0.2.11",)),
        ("apart from the path", "unset", (f"{ADDRESSES} 192.0.2.10/24",)),
        ("is empty", "unset", ("vrrp_instance ",)),
        ("name an entry", "unset", (ADDRESSES, "")),
        ("name an entry", "add", (ADDRESSES,)),
        ("name the block", "unset", ("vrrp_instance", "")),
        ("only its number", "unset", (f"{WEB}/authentication x",)),
        ("only its number", "unset", (f"{WEB}/authentication 0",)),
        ("did you mean `vrrp_instance web`", "unset", ("vrrp_instance webb",)),
        ("no `vrrp_instance db`", "add", ("vrrp_instance db/unicast_peer", "10.0.0.3")),
        ("name only `192.0.2.10`", "unset", (ADDRESSES, "192.0.2.10/32")),
        ("unset that entry first", "add", (ADDRESSES, "192.0.2.10/32")),
        ("virtual_ipaddress: ", "unset", (ADDRESSES, "192.0.2.1O")),
        ("virtual_ipaddress: ", "add", (ADDRESSES, "192.0.2.12 dve eth0")),
        ("another family", "add", (ADDRESSES, "2001:db8::1")),
        ("one value", "add", (f"{WEB}/track_interface", "eth1\n}")),
        ("one value", "add", (f"{WEB}/track_interface", "include /etc/passwd")),
        ("no vrrp_script `alive`", "add", (f"{WEB}/track_script", "alive")),
        ("is no list", "add", (f"{WEB}/priority", 5)),
        ("is no list", "unset", (f"{WEB}/priority", 5)),
        ("has no script", "add", ("vrrp_script alive",)),
        ("name of one word", "add", ("vrrp_script",)),
        ("name of one word", "add", ("vrrp_script a}",)),
    ],
)
def test_a_request_that_is_not_understood_is_refused(message, method, arguments):
    refused(message, method, *arguments)


def test_an_entry_of_one_node_is_not_taken_from_it():
    MAIN.write_text(TEXT.replace("{ 10.0.0.2 }", "{\n@lb1 10.0.0.2\n@lb2 10.0.0.1\n}"))
    text = MAIN.read_text()
    refused("by `@lb1`", "unset", f"{WEB}/unicast_peer", "10.0.0.2")
    assert saved("add", f"{WEB}/unicast_peer", "10.0.0.3").count("10.0.0.3") == 1
    assert saved("unset", f"{WEB}/unicast_peer", "10.0.0.3") == text


def test_a_script_goes_above_what_tracks_it(run):
    assert run("add", "vrrp_script", "alive", "--set", "script", "/bin/test -e /run/ok")[0] == 0
    assert run("add", f"{WEB}/track_script", "alive", "weight", "-20")[0] == 0
    assert 'script "/bin/test -e /run/ok"\n}\n# The shop.\n' in MAIN.read_text()
    assert [(each.name, each.weight) for each in load(MAIN).vrrp_instance("web").trackers] == [("alive", -20)]
    assert run("unset", "vrrp_script alive")[0] == 1
    assert "did you mean `alive`" in run("unset", f"{WEB}/track_script", "alvie")[1]
    assert run("unset", f"{WEB}/track_script", "alive")[0] == run("unset", "vrrp_script", "alive")[0] == 0
    assert MAIN.read_text() == TEXT


def test_a_copy_of_an_instance_owns_nothing_of_its_original(run):
    MAIN.write_text(TEXT.replace("id 51\n", 'id 51\n    notify_master "/bin/echo web"\n'))
    add = ("add", "vrrp_instance db", "--like", "web")
    addresses = (
        "--set",
        "virtual_ipaddress",
        "192.0.2.20",
        "--set",
        "virtual_ipaddress",
        "192.0.2.21",
        "dev",
        "eth1",
    )
    assert "address of its own" in run(*add, "--set", "virtual_router_id", "52")[1]
    assert "duplicate-vrid" in run(*add, *addresses)[1]
    reply = json.loads(run(*add, *addresses, "--set", "virtual_router_id", "52", "--json")[1])
    assert [each["code"] for each in reply["findings"]] == ["not-copied", "names-original"]
    copy = load(MAIN).vrrp_instance("db")
    assert [each.address for each in copy.addresses] == ["192.0.2.20", "192.0.2.21"]
    assert (copy.routes, copy.peers) == ((), ("10.0.0.2",))
    assert "exists with another" in run(*add, *addresses, "--set", "virtual_router_id", "53")[1]


def test_a_service_without_its_address_names_the_command_that_adds_it(run):
    MAIN.write_text(TEXT + SERVICE)
    status, text = run("add-service", "192.0.2.12:80", "--like", "192.0.2.10:80")
    assert status == 0
    assert f"`keepalive-ctl config add '{ADDRESSES}' 192.0.2.12`" in text
    assert "warning" not in run("add", ADDRESSES, "192.0.2.12")[1]
    assert "no vrrp_instance has 192.0.2.12" in run("unset", ADDRESSES, "192.0.2.12")[1]


def test_each_value_of_the_settings_can_be_written_back():
    MAIN.write_text((Path(__file__).parents[2] / "lab/everything.conf").read_text())
    editor = Editor(MAIN, extensions_in_main=True)
    for path, value, target in settings_of(editor.configuration()):
        if "********" in repr(value):
            with pytest.raises(EditError, match="hidden secret"):
                editor.set(path, value, **target)
        else:
            editor.set(path, value, **target)
    assert editor.changes() == []
    assert editor.diff()


@pytest.mark.parametrize("words", ["", "table main", "table 254", "metric 0"])
def test_a_repeated_removal_spares_the_route_of_another_table(words):
    other = TEXT.replace("10.9.0.0/16 dev eth0", "10.9.0.0/16 dev eth0 table 100")
    MAIN.write_text(other.replace("routes {\n", "routes {\n10.9.0.0/16 dev eth0\n"))
    request = ("unset", f"{WEB}/virtual_routes", f"10.9.0.0/16 dev eth0 {words}")
    assert saved(*request) == other
    assert "table 100" in warnings(*request)["still-there"]
    assert not Editor(MAIN).unset(*request[1:])


def test_a_route_that_is_named_without_its_prefix_length_is_said_to_stay():
    assert "10.9.0.0/16" in warnings("unset", f"{WEB}/virtual_routes", "10.9.0.0")["still-there"]


def test_the_addresses_that_the_library_has_read_can_be_removed():
    addresses = list(load(MAIN).vrrp_instance("web").addresses)
    saved("add", ADDRESSES, "192.0.2.12")
    assert "192.0.2.11" not in saved("unset", ADDRESSES, addresses)


@pytest.mark.parametrize("percent", [1, 50, 100])
def test_a_share_keeps_its_meaning_when_it_is_written_back(percent):
    MAIN.write_text(SERVICE.replace("lb_algo", f"depool_threshold {percent}%\nlb_algo"))
    value = load(MAIN).virtual_servers[0].settings["depool_threshold"]
    editor = Editor(MAIN, extensions_in_main=True)
    editor.set("depool_threshold", value, service="192.0.2.10:80")
    assert (json.dumps(value), editor.changes()) == (str(percent), [])
