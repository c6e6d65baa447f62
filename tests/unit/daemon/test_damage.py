"""Which refused texts are damaged, and which it runs as keepalived does."""

import sys
from ipaddress import ip_address

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import new_warnings, validate_reload


def is_damaged(options, running, files):
    return validate_reload(options, running, files).verdict == "damaged"


MAIN = """include conf.d/*.conf
include lists.conf
vrrp_instance pair {
 interface lo
 virtual_router_id 1
 authentication {
  auth_type PASS
  auth_pass secret
 }
 virtual_ipaddress {
  192.0.2.10
 }
}
"""
LISTS = "allow_address_group office {\n 10.7.0.0/16\n}\ndeny_address_group bots {\n 10.7.0.9\n}\n"
SHOP = """virtual_server 192.0.2.10 80 {
 lb_kind NAT
 protocol TCP
 waddr_group_name office
 daddr_group_name bots
 real_server 10.0.0.1 80 {
  weight 3
  HTTP_GET {
   url {
    path /
   }
  }
 }
 real_server 10.0.0.2 80 {
 }
}
"""
BLOG = "virtual_server 192.0.2.11 80 {\n name blog\n lb_kind NAT\n protocol TCP\n"
BLOG += " real_server 10.0.0.3 80 {\n }\n}\n"
NEW = BLOG.replace("192.0.2.11", "192.0.2.12").replace("blog", "new")
INSTANCE = MAIN[MAIN.index("vrrp_instance") :].replace("192.0.2.10", "192.0.2.20")
LOCAL = "local_address_group own {\n 10.0.0.50-57 lo\n}\n"
LOCAL += NEW.replace("NAT", "FNAT\n laddr_group_name own")
FILES = {"main.conf": MAIN, "lists.conf": LISTS, "conf.d/shop.conf": SHOP, "conf.d/blog.conf": BLOG}


def shop(old, new):
    return {"conf.d/shop.conf": SHOP.replace(old, new, 1)}


def main(old, new):
    return {"main.conf": MAIN.replace(old, new, 1)}


TYPO = main(" interface lo", " interface lo\n nopremt")
DAMAGED = {
    "a cut file": {"conf.d/shop.conf": SHOP[:150]},
    "a file cut between two blocks": {"conf.d/blog.conf": BLOG + "virtual_ser"},
    "a lost first line of a check": shop("  HTTP_GET {\n", ""),
    "a brace that moves a line into the service": {
        "conf.d/shop.conf": SHOP.replace(" real_server 10.0.0.2 80 {\n }\n", "").replace(
            "  weight 3", "}\nweight 3"
        )
    },
    "a brace too many in a new deny list": {
        "lists.conf": LISTS + "deny_address_group new {\n10.1.1.1\n}\n10.1.1.2\n}\n"
    },
    "a warning about one of our lines": {"conf.d/blog.conf": BLOG.replace("name blog", "name news!s")},
    "a file with CR for line ends": {"conf.d/blog.conf": BLOG.replace("\n", "\r")},
    "a file of zeros": {"conf.d/blog.conf": "\0" * 100},
    "a lost closing brace": shop("  }\n }\n", "  }\n"),
    "a lost opening brace": shop("10.0.0.2 80 {", "10.0.0.2 80"),
    "a brace too many": shop(" real_server 10.0.0.2", "}\n real_server 10.0.0.2"),
    "a line that ends keepalived": shop("weight 3", "weight"),
    "a misspelt check": shop("HTTP_GET", "HTTP_CHECK"),
    "a check without its page": shop("   url {\n    path /\n   }\n", ""),
    "a server with an invalid address": shop("10.0.0.2 80", "10.0.0.256 80"),
    "an instance without its id": main("virtual_router_id", "virtual_routr_id"),
    "an emptied allow list": {"lists.conf": LISTS.replace("10.7.0.0/16", "")},
    "an allow list that cannot be read": {"lists.conf": LISTS.replace("/16", "/61")},
    "a blank file of lists": {"lists.conf": ""},
    "a deleted file of lists": {"lists.conf": None},
    "a misspelt attachment": shop("waddr_group_name", "wadr_group_name"),
    "a misspelt attachment in a new service": {
        "conf.d/new.conf": NEW.replace("TCP", "TCP\nwadr_group_name office")
    },
    "an attachment inside a new server": {
        "conf.d/new.conf": NEW.replace("3 80 {", "3 80 {\nwaddr_group_name office")
    },
    "a misspelt name of a list": shop("daddr_group_name bots", "daddr_group_name bot"),
    "a misspelt protocol": shop("protocol", "protocl"),
    "a misspelt keyword that ran": shop("weight 3", "wieght 3"),
    "a misspelt keyword with a new value": shop("weight 3", "wieght 4"),
    "a keyword that is glued to its value": shop("weight 3", "weight3"),
    "an invalid number that ran": shop("weight 3", "weight 1O"),
    "a misspelt address of an instance": main("192.0.2.10", "192.0.2.1O"),
    "a lost line break": shop("TCP\n waddr", "TCP waddr"),
    "a lost line break in a moved service": {
        "conf.d/shop.conf": SHOP.replace("TCP\n waddr", "TCP waddr").replace("10 80", "10 81")
    },
    "a password that is joined to its type": main("PASS\n", "PASS"),
    "a misspelt new block before running lines": shop("weight 3", "weight 3\n TCP_CHEK {\n }"),
    "a value that has lost its keyword": shop("weight 3", "3"),
    "a block that has lost its keyword": shop("virtual_server ", ""),
    "a misspelt include": main("include conf.d", "inclde conf.d"),
    "an include that is glued to its pattern": main("include conf.d", "includeconf.d"),
    "a second name for a running service": {"conf.d/new.conf": BLOG.replace("name blog", "name wiki")},
    "a second instance with a running id": {"conf.d/new.conf": INSTANCE.replace("pair", "copy")},
    "local addresses that include a server": {"conf.d/new.conf": LOCAL.replace("50-57", "2-57")},
}
NOT_DAMAGED = {
    "a skipped line": TYPO,
    "a group that is not defined": shop("192.0.2.10 80", "group web"),
    "a command that needs a shell": main(
        " interface lo", ' interface lo\n notify_master "/bin/echo a >>log"'
    ),
    "a password that is cut": main("auth_pass secret", "auth_pass Spring!"),
    "a further word": shop("weight 3", "weight 4 5"),
    "a brace too many at the end": {"conf.d/blog.conf": BLOG.replace("10.0.0.3", "10.0.0.4") + "}\n"},
    "a brace too many before a new line": {"conf.d/blog.conf": BLOG.replace(" }", " }\n}\nquorum 2")},
    "a CR in a comment": {"conf.d/blog.conf": "# a\rb\n" + BLOG},
    "a pattern that matches nothing any more": main("*.conf", "*.cnof"),
    "a skipped line beside a secret": main("auth_pass", "colour blue\n auth_pass"),
    "an emptied deny list beside a typo": {"lists.conf": LISTS.replace("10.7.0.9", ""), **TYPO},
    "a removed attachment beside a typo": shop("waddr_group_name office", "delay_lop 5"),
    "a new weight beside a typo": shop("weight 3", "weight 4\n inhibit_on_falure"),
    "a misspelt repetition": shop("weight 3", "weight 3\n wieght 3"),
    "a misread number that stays": shop("weight 3", "weight 3 4"),
    "a server twice": shop("10.0.0.2 80", "10.0.0.1 80"),
    "a new server of the other family": shop("10.0.0.2 80", "2001:db8::1 80"),
    "a new check without its page": shop("weight 3", "weight 3\n HTTP_GET {\n }"),
    "a misspelt new service": {"conf.d/new.conf": NEW.replace("virtual_server", "virtual_servre")},
    "a misspelt check in a new service": {"conf.d/new.conf": NEW.replace("3 80 {", "3 80 {\nTCP_CHEK {\n}")},
    "two names for a new service": {"conf.d/new.conf": NEW + NEW.replace("name new", "name other")},
    "an invalid address in a list of addresses": main("192.0.2.10", "192.0.2.10\n192.0.2.300"),
    "a missing account": shop("weight 3", "MISC_CHECK {\n misc_path /bin/true\n user nosuchuser\n }"),
    "an extension of a removed server": {
        "keepalive_py.conf": "virtual_server 192.0.2.11 80 {\nreal_server 10.0.0.9 80 {\n}\n}\n"
    },
    "a misspelt new include beside an edit": {
        **main("include lists.conf", "include lists.conf\ninclde more.conf"),
        **shop("weight 3", "weight 4"),
    },
    "a deleted file beside a typo": {"conf.d/blog.conf": None, **TYPO},
    "an undefined word beside an edit": shop("weight 3", "weight 4\n $MORE"),
    "a blank include": {"conf.d/blog.conf": "\n"},
    "a blank main file": {"main.conf": "\n\n"},
    "a deleted main file": {"main.conf": None},
    "a missing include": main("include lists.conf", "include lists.conf\ninclude more.conf"),
    "a missing interface": main("interface lo", "interface bond77"),
    "a missing quorum script": shop("TCP", "TCP\n quorum_up /nonexistent"),
    "a missing check script": shop("weight 3", "MISC_CHECK {\n misc_path /nonexistent\n }"),
    "an undefined tracked script": main(" interface lo", " interface lo\n track_script {\n nginx\n }"),
}


@pytest.fixture
def edited(tmp_path):
    def read(changes, **options):
        (tmp_path / "conf.d").mkdir(exist_ok=True)
        options = Options(config_file=str(tmp_path / "main.conf"), **options)
        loaded = []
        for files in (FILES, changes):
            for name, text in files.items():
                (tmp_path / name).unlink() if text is None else (tmp_path / name).write_text(text)
            loaded.append(load(options))
        return options, *loaded

    return read


@pytest.mark.parametrize("name", [*DAMAGED, *NOT_DAMAGED])
def test_a_refused_text(edited, name):
    arguments = edited({**DAMAGED, **NOT_DAMAGED}[name])
    assert validate_reload(*arguments).refusal
    assert is_damaged(*arguments) == (name in DAMAGED)


SERVER = " real_server 10.0.0.3 80 {\n }\n"


@pytest.mark.parametrize(
    ("lines", "word", "typo"),
    [
        ("include ../acl\n", "include", "inlcude"),
        ("alpha\ninclude ../acl\n", "alpha\n", "alpha "),
        ("$SERVER\n", "\n$SERVER\n", "\n$SERVRE\n"),
        ("$SERVER\n", "$SERVER=", "SERVER="),
        ("~SEQ(N, 4, 5) $SERVER\n", "~SEQ", "~SQE"),
        ("@^other real_server 10.0.0.4 80 {\n}\n", "@^other", "^other"),
    ],
)
def test_a_typo_in_a_line_that_makes_other_lines(edited, tmp_path, lines, word, typo):
    number = "${N}" if "SEQ" in lines else "4"
    text = f"$SERVER=real_server 10.0.0.{number} 80 {{ \\\n}}\n" + BLOG.replace(SERVER, SERVER + lines)
    options, _, running = edited({"conf.d/blog.conf": text, "acl": "waddr_group_name office\n"})
    assert not running.losses
    (tmp_path / "conf.d/blog.conf").write_text(text.replace(word, typo))
    assert is_damaged(options, running, load(options))


HMAC = "auth_hmac {\n key 1 hex:" + "ab" * 32 + "\n active_key 1\n}\n"
GROUP = "virtual_server_group web {\n 192.0.2.30 80\n fwmark 3\n}\n" + NEW.replace(
    "192.0.2.12 80", "group web"
)
SECOND = INSTANCE.replace("pair", "second").replace("id 1", "id 2")


@pytest.mark.parametrize(
    ("text", "word", "typo"),
    [
        (SECOND.replace(" authentication", HMAC + " authentication"), "active_key 1", "active_key 2"),
        (NEW.replace("TCP", "TCP\n sorry_server 10.0.0.9 80"), "10.0.0.9", "::9"),
        (LOCAL, "57 lo", "57 = lo"),
        (GROUP, "fwmark 3", "fwmark 3\n 2001:db8::1 80"),
    ],
    ids=["the active key", "the sorry server", "an entry", "a group"],
)
def test_a_line_that_puts_what_ran_out_of_work(edited, tmp_path, text, word, typo):
    options, before, running = edited({"conf.d/new.conf": text})
    assert not running.losses
    (tmp_path / "conf.d/new.conf").write_text(text.replace(word, typo))
    assert is_damaged(options, running, load(options))
    assert validate_reload(options, before, load(options)).verdict == "doubtful"


@pytest.mark.parametrize(
    ("text", "before", "after"),
    [
        (SECOND.replace("192.0.2.20", "192.0.2.20\n192.0.2.300"), "second", "third"),
        (SECOND.replace(" interface lo", " interface lo\n track_script {\n app\n }"), "second", "third"),
        (NEW.replace("3 80 {", "3 80 {\nTCP_CHEK {\n}"), "10.0.0.3", "10.0.0.4"),
        (NEW.replace("TCP", "TCP\n real_server 10.0.0.300 80 {\n}"), "12 80", "12 81"),
    ],
)
def test_an_old_mistake_stays_old_in_a_renamed_or_moved_block(edited, tmp_path, text, before, after):
    options, _, running = edited({"conf.d/new.conf": text})
    assert running.losses
    (tmp_path / "conf.d/new.conf").write_text(text.replace(before, after))
    assert validate_reload(options, running, load(options)).verdict == "fine"


def test_a_changed_pattern_may_match_nothing_if_no_service_vanishes(edited):
    changes = main("include lists.conf", "include lists.conf\ninclude conf.d/*.more")
    assert not validate_reload(*edited({**changes, "conf.d/blog.conf": None})).refusal
    verdict = validate_reload(*edited(main("*.conf", "*.cnof")))
    assert ("*.cnof` matches no file" in verdict.refusal, verdict.is_tolerable) == (True, True)


def test_a_deleted_service_is_not_blamed_on_the_empty_include_of_a_new_one(edited, tmp_path):
    """A generator writes a file for each service, which includes a file for each server."""

    def write(name, port):
        text = f"virtual_server 192.0.2.12 {port} {{\nprotocol TCP\ninclude {tmp_path}/{name}.*\n}}\n"
        (tmp_path / f"conf.d/{name}.conf").write_text(text)

    options, _, _ = edited({"old.1": "real_server 10.0.0.4 80 {\n}\n"})
    write("old", 80)
    running = load(options)
    (tmp_path / "conf.d/old.conf").unlink()
    (tmp_path / "old.1").unlink()
    write("new", 81)
    assert not validate_reload(options, running, load(options)).refusal


def test_a_misspelt_pattern_of_servers_is_refused(edited, tmp_path):
    text = f"virtual_server 192.0.2.12 80 {{\nprotocol TCP\ninclude {tmp_path}/server.*\n}}\n"
    options, _, running = edited({"server.1": "real_server 10.0.0.4 80 {\n}\n", "conf.d/new.conf": text})
    (tmp_path / "conf.d/new.conf").write_text(text.replace("server.*", "sever.*"))
    assert "sever.*` matches no file" in validate_reload(options, running, load(options)).refusal


WIEGHT = shop("weight 3", "wieght 3")
NEW_PASSWORD = main("secret", "another")
WOULD_FIGHT = {
    "a password": {**NEW_PASSWORD, **WIEGHT},
    "no password": {**main(MAIN[MAIN.index(" authentication") : MAIN.index(" virtual_ip")], ""), **WIEGHT},
    "a number": {**main("id 1", "id 2"), **WIEGHT},
    "a version": {**main("id 1", "id 1\nversion 3"), **WIEGHT},
    "a peer": {**main("id 1", "id 1\nunicast_peer {\n127.0.0.2\n}"), **WIEGHT},
    "an address": {**main("192.0.2.10", "192.0.2.99"), **WIEGHT},
    "a renamed instance": {"main.conf": MAIN.replace("pair", "mail").replace("id 1", "id 2"), **WIEGHT},
    "a password beside a cut file": {"main.conf": MAIN.replace("secret", "another")[: MAIN.index("192.0")]},
    "a password beside a fatal line": {**NEW_PASSWORD, **shop("weight 3", "weight")},
    "a password before a lost brace": {"main.conf": MAIN.replace("secret", "another")[:-2]},
    "a password in a misspelt instance": {
        "main.conf": MAIN.replace("secret", "another").replace("nce p", "nse p")
    },
    "a password in a misspelt block": {"main.conf": MAIN.replace("secret", "another").replace("tica", "tca")},
    "a password beside a typo": {**main("secret", "another\n priorty 7"), **WIEGHT},
    "a number beside a typo": {**main("id 1", "id 2\n priorty 7"), **WIEGHT},
    "an address beside a typo of its instance": {
        "main.conf": MAIN.replace("192.0.2.10", "192.0.2.99").replace("id 1", "id 1\n priorty 7"),
        **WIEGHT,
    },
    "a password of an instance that is left out": {
        "main.conf": MAIN.replace("secret", "another").replace("interface", "interfce")
    },
}
NEW_ADDRESS = MAIN.replace("192.0.2.10", "192.0.2.99")
WOULD_NOT_FIGHT = {
    "the same password in a misspelt block": main("tica", "tca"),
    "a word in place of an address": main("192.0.2.10", "None"),
    "an address beside an error of its list": main("192.0.2.10", "192.0.2.99\n192.0.2.300"),
    "an address before a lost brace": {"main.conf": NEW_ADDRESS[:-2]},
    "an address beside a further brace": {"main.conf": NEW_ADDRESS + "}\n", **WIEGHT},
    "an address beside an error outside all blocks": {"main.conf": NEW_ADDRESS + "None\n", **WIEGHT},
    "an address beside an error in a first line": {"main.conf": NEW_ADDRESS, **shop("2 80 {", "2 None {")},
    "the address of a service": {"conf.d/blog.conf": None, **WIEGHT},
    "a priority": {**main("id 1", "id 1\npriority 7"), **WIEGHT},
    "the default version": {**main("id 1", "id 1\nversion 2"), **WIEGHT},
    "a misspelt password": main("auth_pass", "auth_pas"),
    "a misspelt block of the password": main("authentication", "authenticaton"),
    "an invalid number": main("id 1", "id 1O"),
    "a misspelt list of addresses": main("virtual_ipaddress", "virtual_ipadress"),
    "an invalid address of a service": {"conf.d/blog.conf": BLOG.replace("2.11", "2.1l")},
    "a cut in the password": {"main.conf": MAIN[: MAIN.index("cret")]},
    "a cut in an address": {"main.conf": MAIN[: MAIN.index("2.10") + 3]},
    "a cut before the instance": {"main.conf": MAIN[: MAIN.index("nstance")]},
    "a lost list": {**NEW_PASSWORD, **shop("waddr_group_name", "wadr_group_name")},
    "a list beyond a cut": {**NEW_PASSWORD, "conf.d/shop.conf": SHOP[: SHOP.index(" waddr")]},
    "a second name": {**NEW_PASSWORD, **DAMAGED["a second name for a running service"]},
    "local addresses": {**NEW_PASSWORD, **DAMAGED["local addresses that include a server"]},
}


@pytest.mark.parametrize("name", [*WOULD_FIGHT, *WOULD_NOT_FIGHT])
def test_damage_keeps_no_generation_that_would_fight_other_nodes(edited, name):
    verdict = validate_reload(*edited({**WOULD_FIGHT, **WOULD_NOT_FIGHT}[name]))
    assert verdict.refusal
    assert bool(verdict.damage) == (name in WOULD_NOT_FIGHT)
    assert bool(verdict.lesser_evil) == verdict.is_tolerable == (name in WOULD_FIGHT and not verdict.is_final)


@pytest.mark.parametrize(
    ("line", "block", "is_fight"),
    [
        ("", "", False),
        ("vip_bind_dev lo", "", True),
        ('quorum_up "/bin/true addr add 192.0.2.12/32 dev lo"', "", True),
        ('quorum_up "/bin/true mail"', "", False),
        ("", "bgp_announcer {\nprefix 192.0.2.0/24\n}\n", True),
        ("", "bgp_announcer {\nprefix 198.51.100.0/24\n}\n", False),
    ],
)
def test_a_removed_service_is_a_fight_only_if_the_node_attracts_its_address(
    edited, tmp_path, line, block, is_fight
):
    options, _, running = edited({"conf.d/new.conf": block + NEW.replace("TCP", f"TCP\n{line}") + BLOG})
    (tmp_path / "conf.d/new.conf").write_text(block + BLOG)
    (tmp_path / "conf.d/shop.conf").write_text(WIEGHT["conf.d/shop.conf"])
    verdict = validate_reload(options, running, load(options), is_start=True)
    assert (bool(verdict.lesser_evil), bool(verdict.damage)) == (is_fight, not is_fight)


@pytest.mark.parametrize("line", ["wieght 3", "weight"])
def test_an_old_error_does_not_hide_a_removed_address(edited, tmp_path, line):
    options, _, running = edited({"main.conf": MAIN + "None\n"})
    (tmp_path / "main.conf").write_text(NEW_ADDRESS + "None\n")
    (tmp_path / "conf.d/shop.conf").write_text(SHOP.replace("weight 3", line))
    verdict = validate_reload(options, running, load(options), is_start=True)
    assert (bool(verdict.refusal), verdict.damage) == (True, ())


@pytest.mark.parametrize("is_first", [True, False])
def test_a_copied_block_is_damage_if_it_displaces_the_running_one(edited, is_first):
    copy = INSTANCE.replace("id 1", "id 2")
    verdict = validate_reload(*edited({"main.conf": copy + MAIN if is_first else MAIN + copy})).verdict
    assert verdict == ("damaged" if is_first else "doubtful")


@pytest.mark.parametrize("name", ["a misspelt check", "a cut file", "an emptied allow list"])
def test_damage_that_runs_already_is_none(edited, name):
    options, _, files = edited(DAMAGED[name])
    assert not is_damaged(options, files, files)


@pytest.mark.parametrize(("change", "expected"), [("link", False), ("directory", False), ("program", True)])
def test_an_include_that_is_not_read_is_damaged_only_if_it_has_a_text(edited, tmp_path, change, expected):
    options, running, _ = edited({})
    blog = tmp_path / "conf.d/blog.conf"
    blog.unlink()
    if change == "link":
        blog.symlink_to("gone")
    elif change == "directory":
        blog.mkdir()
    else:
        blog.write_text(BLOG)
        blog.chmod(0o755)
    assert validate_reload(options, running, load(options)).refusal
    assert is_damaged(options, running, load(options)) == expected


@pytest.mark.parametrize("name", ["an emptied allow list", "an allow list that cannot be read"])
def test_a_refusal_does_not_say_that_a_closed_service_would_open(edited, name):
    verdict = validate_reload(*edited(DAMAGED[name]))
    assert "192.0.2.10 80 TCP would admit nobody" in verdict.refusal
    assert "without its access list" not in verdict.remedy


def test_local_addresses_must_not_include_a_gateway(edited, tmp_path, monkeypatch):
    routes = tmp_path / "route"
    monkeypatch.setattr("keepalive_py.daemon.reload.host_addresses.thread_net", lambda: tmp_path)
    for gateway, is_refused in (("10.0.0.49", False), ("10.0.0.57", True)):
        number = int.from_bytes(ip_address(gateway).packed, sys.byteorder)
        routes.write_text(f"Iface Destination Gateway\neth0 00000000 {number:08X}\n")
        (tmp_path / "conf.d/new.conf").unlink(missing_ok=True)
        verdict = validate_reload(*edited({"conf.d/new.conf": LOCAL}))
        assert ("is a gateway" in verdict.refusal, bool(verdict.refusal)) == (is_refused, is_refused)
    assert (verdict.is_tolerable, verdict.damage) == (False, ())


@pytest.mark.parametrize(("pattern", "warns"), [(r"lag: \d", True), (r"a\.b", True), (r"\\d\n\x41", False)])
def test_a_dropped_backslash_is_a_warning(edited, pattern, warns):
    options, running, files = edited(shop("path /", f'path /\n regex "{pattern}"'))
    assert validate_reload(options, running, files).verdict == "fine"
    assert any("backslash" in line for line in new_warnings(running, files)) == warns


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "expected"), [('{"word": "wieght"}', True), ('{"more": "delay_lop 1"}', False)]
)
def test_a_mistake_in_a_rendered_text_is_judged_like_any_other(tmp_path, values, expected):
    line = "{{ word | default('weight') }} 3\n{{ more | default('alpha') }}\n"
    (tmp_path / "main.j2").write_text("{# a\n b #}\n" * 3 + BLOG.replace("3 80 {\n", "3 80 {\n" + line))
    (file := tmp_path / "values.json").write_text("{}")
    options = Options(template=str(tmp_path / "main.j2"), values=str(file))
    running = load(options)
    file.write_text(values)
    assert validate_reload(options, running, load(options)).verdict == ("damaged" if expected else "doubtful")


def test_a_notify_script_may_arrive_after_the_file(edited):
    options, running, files = edited(shop("weight 3", "notify_down /nonexistent"))
    assert not validate_reload(options, running, files).refusal
    assert [problem.kind for problem in files.left_out] == ["script_disabled"]
    twice = shop(
        "weight 3", "notify_down /nonexistent\n }\n quorum_up /nonexistent\n real_server 10.0.0.7 80 {"
    )
    assert validate_reload(*edited(twice)).refusal


@pytest.mark.slow
@pytest.mark.parametrize(("values", "expected"), [("{", True), (None, False)])
def test_values_that_cannot_be_read_are_damaged_unless_they_are_deleted(tmp_path, values, expected):
    (tmp_path / "main.j2").write_text(BLOG)
    (file := tmp_path / "values.json").write_text("{}")
    options = Options(template=str(tmp_path / "main.j2"), values=str(file))
    running = load(options)
    file.unlink() if values is None else file.write_text(values)
    assert is_damaged(options, running, load(options)) == expected
