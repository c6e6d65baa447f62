"""Which refused texts a start holds back, and which it runs as keepalived does."""

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import is_damaged, validate_reload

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
BLOG = "virtual_server 192.0.2.11 80 {\n lb_kind NAT\n protocol TCP\n real_server 10.0.0.3 80 {\n }\n}\n"
FILES = {"main.conf": MAIN, "lists.conf": LISTS, "conf.d/shop.conf": SHOP, "conf.d/blog.conf": BLOG}


def shop(old, new):
    return {"conf.d/shop.conf": SHOP.replace(old, new, 1)}


def main(old, new):
    return {"main.conf": MAIN.replace(old, new, 1)}


TYPO = main(" interface lo", " interface lo\n nopremt")
DAMAGED = {
    "a cut file": {"conf.d/shop.conf": SHOP[:150]},
    "a file cut between two blocks": {"conf.d/blog.conf": BLOG + "virtual_ser"},
    "a lost first line of the last block": {
        "conf.d/blog.conf": BLOG.replace(" }", " connect_timeout 1\n }\n }")
    },
    "a file of zeros": {"conf.d/blog.conf": "\0" * 100},
    "a lost closing brace": shop("  }\n }\n", "  }\n"),
    "a lost opening brace": shop("10.0.0.2 80 {", "10.0.0.2 80"),
    "a brace too many": shop(" real_server 10.0.0.2", "}\n real_server 10.0.0.2"),
    "a line that ends keepalived": shop("weight 3", "weight"),
    "a misspelt check": shop("HTTP_GET", "HTTP_CHECK"),
    "a check without its page": shop("   url {\n    path /\n   }\n", ""),
    "a server with an invalid address": shop("10.0.0.2 80", "10.0.0.256 80"),
    "a server twice": shop("10.0.0.2 80", "10.0.0.1 80"),
    "a group that is not defined": shop("192.0.2.10 80", "group web"),
    "an instance without its id": main("virtual_router_id", "virtual_routr_id"),
    "an emptied allow list": {"lists.conf": LISTS.replace("10.7.0.0/16", "")},
    "an allow list that cannot be read": {"lists.conf": LISTS.replace("/16", "/61")},
    "a blank file of lists": {"lists.conf": ""},
    "a deleted file of lists": {"lists.conf": None},
    "a misspelt attachment": shop("waddr_group_name", "wadr_group_name"),
    "a misspelt attachment of a new list": {
        "conf.d/blog.conf": BLOG.replace("TCP", "TCP\nwadr_group_name office")
    },
    "a list's own keyword in place of its attachment": {
        "conf.d/blog.conf": BLOG.replace("TCP", "TCP\nallow_address_group office")
    },
    "an attachment inside a server": {
        "conf.d/blog.conf": BLOG.replace("3 80 {", "3 80 {\nwaddr_group_name office")
    },
    "an emptied deny list beside a typo": {"lists.conf": LISTS.replace("10.7.0.9", ""), **TYPO},
}
NOT_DAMAGED = {
    "a skipped line": TYPO,
    "a skipped line beside a secret": main("auth_pass", "colour blue\n auth_pass"),
    "an invalid number": shop("weight 3", "weight 1O"),
    "an invalid address in a list of addresses": main("192.0.2.10", "192.0.2.10\n192.0.2.300"),
    "a missing account": shop("weight 3", "MISC_CHECK {\n misc_path /bin/true\n user nosuchuser\n }"),
    "an extension of a removed server": {
        "keepalive_py.conf": "virtual_server 192.0.2.11 80 {\nreal_server 10.0.0.9 80 {\n}\n}\n"
    },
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


def test_a_blank_file_that_removes_too_much_is_damaged(edited):
    assert is_damaged(*edited({"conf.d/blog.conf": ""}, max_removals=30))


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
