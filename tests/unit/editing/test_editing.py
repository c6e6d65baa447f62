"""The editor, from Python and as commands."""

import errno
import json
import os
import shutil
import struct
import subprocess
from pathlib import Path

import pytest
from lab import edits

from keepalive_py.cli import ctl
from keepalive_py.daemon.options import Options
from keepalive_py.editing import storage
from keepalive_py.editing.servers import remove_server
from keepalive_py.editing.session import Session
from keepalive_py.library import ConfigError, EditError, Editor, FilesChanged, load

MAIN, SIDE = Path("keepalived.conf"), Path("keepalive_py.conf")
HEAD = "virtual_server 192.0.2.10 80 {\n    lb_algo wrr\n    lb_kind NAT\n    protocol TCP\n"
SERVER = """\
    real_server 10.0.0.1 8080 {   # web1
        weight   2   # small
        HTTP_GET {
            connect_ip 10.0.0.1
            connect_port 8080
            url {
                path /health
            }
        }
    }
"""
SECOND = "    real_server 10.0.0.2 8080 { weight 3 }\n"
TEXT = f"# The shop.\n{HEAD}\n{SERVER}{SECOND}}}\n"
SHOP = "192.0.2.10:80"
SIDE_TEXT = """\
virtual_server 192.0.2.10 80 {
    name shop
    real_server 10.0.0.1 8080 {
        REDIS_CHECK {
            password hunter2
        }
    }
}
"""


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    MAIN.write_text(TEXT)


def saved(method, *arguments, **options):
    """Make one edit, and require that it does nothing a second time."""
    editor = Editor(MAIN)
    assert getattr(editor, method)(*arguments, **options)
    editor.save()
    assert not getattr(Editor(MAIN), method)(*arguments, **options)
    return MAIN.read_text()


def refused(message, method, *arguments, **options):
    before, editor = edits.snapshot(Path()), Editor(MAIN)
    with pytest.raises(EditError, match=message):  # noqa: PT012 (either call may refuse)
        getattr(editor, method)(*arguments, **options)
        editor.save()
    assert edits.snapshot(Path()) == before


def test_a_value_changes_in_its_place():
    assert saved("set", "weight", 5, server="10.0.0.1") == TEXT.replace("2   # small", "5   # small")


def test_a_deprecated_name_is_replaced_and_an_alias_stays():
    old = TEXT.replace("lb_algo", "lvs_sched").replace("connect_port 8080", "nb_get_retry 2")
    MAIN.write_text(old)
    saved("set", "lb_algo", "rr", service=SHOP)
    new = saved("set", "HTTP_GET/retry", 4, server="10.0.0.1")
    assert new == old.replace("wrr", "rr").replace("nb_get_retry 2", "retry 4")


def test_a_copy_checks_the_new_server_and_not_the_original():
    MAIN.write_text(TEXT.replace("/health", "/health/10.0.0.1/10.0.0.11"))
    saved("add_server", "10.0.0.3:81", like="10.0.0.1")
    new = load(MAIN).virtual_server(SHOP).real_servers[1]
    settings = new.checks[0].settings
    assert (settings["connect_ip"], settings["connect_port"]) == ("10.0.0.3", 81)
    assert settings["url"][0]["path"] == "/health/10.0.0.3/10.0.0.11"
    assert MAIN.read_text().count("web1") == 1


def test_a_copy_of_an_ipv6_server_in_another_spelling():
    text = TEXT.replace("192.0.2.10", "2001:db8::10").replace("connect_ip 10.0.0.1", "connect_ip fd00:0::1")
    MAIN.write_text(text.replace("10.0.0.", "FD00::"))
    assert "connect_ip fd00::3\n" in saved("add_server", "fd00::3", like="[fd00::1]:8080")


def with_command(command, address="10.0.0.1"):
    text = f'{HEAD}real_server {address} 3306 {{\nMISC_CHECK {{\nmisc_path "{command}"\n}}\n}}\n}}\n'
    MAIN.write_text(text.replace("192.0.2.10", "2001:db8::10") if ":" in address else text)


@pytest.mark.parametrize(
    ("old", "new", "command", "copied"),
    [
        ("10.0.0.1", "10.0.0.3", "/bin/db -h10.0.0.1 -P3306", "/bin/db -h10.0.0.3 -P3306"),
        ("10.0.0.1", "10.0.0.3:81", "/bin/db tcp:10.0.0.1:3306", "/bin/db tcp:10.0.0.3:81"),
        ("10.0.0.1", "10.0.0.1:81", "/bin/db 10.0.0.1:3306", "/bin/db 10.0.0.1:81"),
        ("10.0.0.1", "10.0.0.3", "/bin/db 110.0.0.1 10.0.0.12", "/bin/db 110.0.0.1 10.0.0.12"),
        ("fd00::1", "[fd00::3]:81", "/bin/db [FD00:0::01]:3306 fd00::1:2", "/bin/db [fd00::3]:81 fd00::1:2"),
    ],
)
def test_a_command_of_a_copy_names_the_new_server(old, new, command, copied):
    with_command(command, old)
    text = saved("add_server", new, like=f"[{old}]:3306")
    assert text.split('"')[1::2] == [command, copied]


@pytest.mark.parametrize(
    ("old", "new", "command"),
    [
        ("10.0.0.1", "10.0.0.3", "/bin/test -e /run/10.0.0.1.ok"),
        ("10.0.0.1", "10.0.0.3", "/opt/check_10.0.0.1.sh"),
        ("10.0.0.1", "10.0.0.3", "/bin/ping ip-10-0-0-1.test"),
        ("10.0.0.1", "10.0.0.3:81", "/bin/nc -z 10.0.0.1 3306"),
        ("10.0.0.1", "10.0.0.1:81", "/bin/db -P3306"),
        ("fd00::1", "fd00::3", "/bin/db -afd00:0::1"),
    ],
)
def test_a_command_that_may_name_the_original_needs_its_value(old, new, command):
    with_command(command, old)
    refused("keepalived.conf:7: .* --set 'MISC_CHECK/misc_path'", "add_server", new, like=old)
    settings = {"MISC_CHECK/misc_path": command}
    assert saved("add_server", new, like=f"[{old}]:3306", settings=settings).count(command) == 2


def test_the_commands_of_a_copied_service_name_the_new_address():
    MAIN.write_text(TEXT.replace(SECOND, 'quorum_down "/bin/withdraw 192.0.2.10/32 80"\n'))
    assert '"/bin/withdraw 192.0.2.11/32 80"' in saved("add_service", "192.0.2.11:80", like=SHOP)
    refused("--set 'quorum_down'", "add_service", "192.0.2.12:81", like=SHOP)
    saved("add_service", "192.0.2.12:81", like=SHOP, settings={"quorum_down": "/bin/true"})
    group = "virtual_server_group web {\n192.0.2.9-10 80\n}\n"
    MAIN.write_text(group + MAIN.read_text().replace("192.0.2.10 80", "group web"))
    refused("--set 'quorum_down'", "add_service", "192.0.2.13:80", like="group web")


def test_a_service_whose_check_asks_its_own_port_is_not_copied_to_another():
    MAIN.write_text(
        TEXT.replace("connect_ip 10.0.0.1", "connect_ip 192.0.2.10").replace("port 8080", "port 80")
    )
    refused("connect_port. may name .* without --like", "add_service", "192.0.2.11:81", like=SHOP)
    assert "connect_ip 192.0.2.11" in saved("add_service", "192.0.2.11:80", like=SHOP)


@pytest.mark.slow
def test_a_host_is_replaced_in_all_its_services():
    MAIN.write_text(TEXT + TEXT.replace("10 80", "10 443").replace("8080", "8443"))
    saved("add_server", "10.0.0.3", like="10.0.0.1")
    saved("remove_server", "10.0.0.1")
    assert list(load(MAIN).services.values()) == [
        ["[10.0.0.3]:tcp:8080", "[10.0.0.2]:tcp:8080"],
        ["[10.0.0.3]:tcp:8443", "[10.0.0.2]:tcp:8443"],
    ]
    assert not Editor(MAIN).add_server("10.0.0.3", like="10.0.0.1")
    refused("several ports", "add_server", "10.0.0.4:80", like="10.0.0.2")
    refused("several services", "add_server", "10.0.0.4:80", service="192.0.2.10")


def test_a_server_of_direct_routing_is_found_by_its_name_in_the_api():
    MAIN.write_text(TEXT.replace("NAT", "DR").replace(SECOND, f"{SECOND}lb_kind NAT\n"))
    assert SECOND not in saved("remove_server", "[10.0.0.2]:tcp:80")


@pytest.mark.slow
def test_the_side_file_follows():
    SIDE.write_text(SIDE_TEXT)
    saved("add_server", "10.0.0.3", like="10.0.0.1", service="shop")
    assert SIDE.read_text().count("REDIS_CHECK") == 2
    saved("set", "REDIS_CHECK/retry", 5, server="10.0.0.3")
    saved("remove_server", "10.0.0.3")
    assert (MAIN.read_text(), SIDE.read_text()) == (TEXT, SIDE_TEXT)
    saved("add_service", "192.0.2.11:80", like="shop", settings={"name": "blog"})
    assert len(load(MAIN).virtual_server("blog").real_servers[0].checks) == 2
    saved("remove_service", "blog")
    assert (MAIN.read_text(), SIDE.read_text()) == (TEXT, SIDE_TEXT)


def test_a_block_of_the_side_file_that_two_protocols_share():
    MAIN.write_text(TEXT + TEXT.replace("TCP", "UDP"))
    SIDE.write_text(SIDE_TEXT)
    refused("also extends another service", "set", "name", "dns", service=f"UDP {SHOP}")
    saved("remove_server", "10.0.0.1", service=f"UDP {SHOP}")
    assert SIDE.read_text() == SIDE_TEXT
    saved("remove_server", "10.0.0.1", service=f"TCP {SHOP}")
    assert "10.0.0.1" not in SIDE.read_text()


@pytest.mark.slow
def test_keepalived_can_still_read_the_main_file():
    assert saved("set", "slow_start", 30, service=SHOP) == TEXT
    assert load(MAIN).virtual_server(SHOP).settings["slow_start"] == 30
    refused("extensions-in-main", "set", "HTTP_GET/rise", 2, server="10.0.0.1")
    refused("extensions-in-main", "set", "lb_kind", "FNAT", service=SHOP)
    editor = Editor(MAIN, extensions_in_main=True)
    editor.set("HTTP_GET/rise", 2, server="10.0.0.1")
    assert editor.save() == (str(MAIN),)
    assert "    name shop\n" in saved("set", "name", "shop", service=SHOP)


def test_a_new_service_with_a_check():
    editor = Editor(MAIN)
    editor.add_service("UDP 192.0.2.53:53", settings={"lb_algo": "rr", "ops": True})
    with pytest.raises(EditError, match="no real servers"):
        editor.save()
    editor.add_server("10.0.2.1", service="192.0.2.53", settings={"DNS_CHECK/name": "a.test"})
    editor.save()
    assert MAIN.read_text() == TEXT + (
        "virtual_server 192.0.2.53 53 {\n    lb_algo rr\n    lb_kind NAT\n    protocol UDP\n    ops\n"
        "    real_server 10.0.2.1 53 {\n        DNS_CHECK {\n            name a.test\n        }\n    }\n}\n"
    )


@pytest.mark.parametrize("name", [f"UDP {SHOP}", "192.0.2.10:81", "group web", "fwmark 7"])
def test_other_kinds_of_services(name):
    text = "virtual_server_group web {\n192.0.2.20 80\n}\n" + TEXT
    MAIN.write_text(text)
    saved("add_service", name, like=None if "fwmark" in name else f"TCP {SHOP}", servers=["10.0.0.8:80"])
    assert [each.address for each in load(MAIN).virtual_server(name).real_servers] == ["10.0.0.8"]
    assert saved("remove_service", name) == text


def test_the_address_of_a_member_is_refused_with_its_group():
    MAIN.write_text(
        "virtual_server_group web {\n192.0.2.9-10 80\n}\n" + TEXT.replace("192.0.2.10 80", "group web")
    )
    message = "keepalived.conf:5: .* member of `group web`"
    refused(message, "remove_service", SHOP)
    refused(message, "add_service", SHOP, servers=["10.0.0.5"])
    refused(message, "remove_server", "10.0.0.1", service=SHOP)
    saved("add_service", f"UDP {SHOP}", servers=["10.0.0.5"])


def test_the_removal_of_a_misspelt_service_is_no_success(capsys):
    SIDE.write_text(SIDE_TEXT.replace("shop", "shop1"))
    refused("did you mean `shop1`", "remove_service", "shpo1")
    assert ctl.main(["config", "remove-service", "shop2", "-f", str(MAIN)]) == 0
    assert "no such virtual server" in capsys.readouterr().out


def test_the_forwarding_method_goes_above_the_servers():
    MAIN.write_text("virtual_server 192.0.2.10 80 { real_server 10.0.0.1 80 { }\nprotocol TCP\n}\n")
    saved("set", "lb_kind", "DR", service=SHOP)
    assert load(MAIN).virtual_server(SHOP).real_servers[0].settings["lvs_method"] == "DR"


def test_other_blocks_of_the_top_level():
    vrrp = "vrrp_instance web {\n\tinterface eth0\n\tvirtual_router_id 1\n"
    vrrp += "\tvirtual_ipaddress { 192.0.2.10 }\n}\n"
    MAIN.write_text(vrrp)
    assert saved("set", "vrrp_instance web/priority", 150) == vrrp.replace("id 1\n", "id 1\n\tpriority 150\n")
    assert saved("set", "global_defs/router_id", "lb 1").endswith('global_defs {\n\trouter_id "lb 1"\n}\n')
    refused("no `vrrp_instance wbe`", "set", "vrrp_instance wbe/priority", 1)


def test_one_of_several_equal_blocks_needs_its_number():
    MAIN.write_text(TEXT.replace("url {", "url { path /a }\nurl {"))
    refused("ambiguous", "set", "HTTP_GET/url/path", "/b", server="10.0.0.1")
    text = saved("set", "HTTP_GET/url 2/status_code", [200, 204], server="10.0.0.1")
    assert "path /health\n                status_code 200 204\n" in text


@pytest.mark.parametrize(
    ("keyword", "text"),
    [
        ("HTTP_GET/url/regex", 'a "b"\n} $X ${Y} \\d #'),
        ("HTTP_GET/url/path", "/a b#c{!}"),
        ("HTTP_GET/virtualhost", "} include /etc/passwd"),
    ],
)
def test_a_value_stays_one_value(keyword, text):
    MAIN.write_text("$X=1\n" + TEXT)
    editor = Editor(MAIN)
    editor.set(keyword, text, server="10.0.0.1")
    assert len(editor.changes()) == 1
    editor.save()
    settings = load(MAIN).virtual_server(SHOP).real_servers[0].checks[0].settings
    assert {**settings, **settings["url"][0]}[keyword.rpartition("/")[2]] == text


def test_a_command_with_arguments_is_one_value():
    MAIN.write_text("global_defs { enable_script_security }\n" + TEXT)
    assert "notify_up \"/bin/echo 'a b' #1\" root\n" in saved(
        "set", "notify_up", ["/bin/echo 'a b' #1", "root"], server="10.0.0.1"
    )


@pytest.mark.parametrize(
    "text", ["a\nweight 9", 'a" "b', "a\0", "a\rb", "}", "$X y", "${Y}", "a" * 2000, "\ud800"]
)
def test_a_value_that_the_syntax_cannot_hold_is_refused(text):
    MAIN.write_text("$X=1\n" + TEXT)
    refused("one value|invalid", "set", "snmp_name", text, server="10.0.0.1")


@pytest.mark.parametrize(
    ("message", "method", "arguments", "options"),
    [
        ("did you mean `weight`", "set", ("wieght", 1), {"server": "10.0.0.1"}),
        ("not a number", "set", ("weight", "1 }"), {"server": "10.0.0.1"}),
        ("too many words", "set", ("weight", [1, 2]), {"server": "10.0.0.1"}),
        ("no real server 10.0.0.9", "set", ("weight", 1), {"server": "10.0.0.9"}),
        ("did you mean `192.0.2.10:80`", "remove_server", ("10.0.0.1",), {"service": "192.0.2.10:81"}),
        ("is no real server", "remove_server", ("web1",), {}),
        ("is no real server", "add_server", ("10.0.0.3:99999",), {"service": SHOP}),
        ("name the service", "add_server", ("10.0.0.3",), {}),
        ("family", "add_server", ("fd00::3",), {"service": SHOP, "settings": {"TCP_CHECK": True}}),
        ("another `weight`", "add_server", ("10.0.0.2:8080",), {"service": SHOP, "settings": {"weight": 1}}),
        ("is no new service", "add_service", ("shop {",), {}),
        ("no virtual_server_group", "add_service", ("group web",), {"like": SHOP}),
    ],
)
def test_a_wrong_request_is_refused(message, method, arguments, options):
    refused(message, method, *arguments, **options)


def test_the_first_script_of_a_file_can_be_set():
    assert "notify_up /bin/true" in saved("set", "notify_up", "/bin/true", server="10.0.0.1")


def test_a_copy_on_another_port_of_the_same_host_can_be_repeated():
    assert "real_server 10.0.0.1 8081" in saved("add_server", "10.0.0.1:8081", like="10.0.0.1")


@pytest.mark.parametrize("text", [f"\ufeff{HEAD}{SERVER}{SECOND}}}\n", TEXT.replace("\n", "\r")])
def test_a_file_with_an_unreadable_block_is_not_taken_to_lack_it(text):
    MAIN.write_bytes(text.encode())
    refused("save the file", "remove_server", "10.0.0.1")
    refused("save the file", "remove_service", SHOP)


def test_a_refusal_keeps_the_earlier_changes():
    editor = Editor(MAIN)
    editor.set("weight", 5, server="10.0.0.1")
    with pytest.raises(EditError):
        editor.add_server("10.0.0.3", service=SHOP, settings={"weight": "heavy"})
    assert [str(each).rpartition(": ")[2] for each in editor.changes()] == ["weight 2 -> 5"]


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("~SEQ(n, 3, 4) real_server 10.0.0.${n} 80 { weight 1 }", "keepalived.conf:5: .* `~SEQ`"),
        ("$RS=real_server 10.0.0.3 80 { weight 1 }\n$RS", r"keepalived.conf:6: .* variable `\$RS`"),
        ("$W=1\n$RS= \\\nreal_server 10.0.0.3 80 { \\\nweight $W \\\n}\n$RS", r"variable `\$RS`"),
        ("@lb2 real_server 10.0.0.3 80 { weight 1 }", "keepalived.conf:5: .* `@lb2`"),
        ("include pool.conf", "pool.conf:1: .* included 2 times, here by keepalived.conf:5"),
        ("real_server 10.0.0.3 80 {\nweight 1\nTCP_CHEK {\n}\n}", "keepalived.conf:7: the braces"),
    ],
)
def test_a_line_that_is_not_simply_written_there_is_refused_with_its_source(lines, message):
    Path("pool.conf").write_text("real_server 10.0.0.3 80 { weight 1 }\n")
    other = HEAD.replace("10 80", "11 80") + "include ./pool.conf\n}\n"
    MAIN.write_text(f"{HEAD}{lines}\n{SECOND}}}\n{other}")
    refused(message, "remove_server", "10.0.0.3", service=SHOP)
    refused(message, "set", "weight", 7, server="10.0.0.3", service=SHOP)
    refused(message, "add_server", "10.0.0.9", like="10.0.0.3", service=SHOP)


@pytest.mark.parametrize("text", [HEAD + "real_server 10.0.0.1 80\n}\n", HEAD + SECOND, HEAD + SECOND + TEXT])
def test_a_file_that_lacks_a_brace_is_not_edited(text):
    MAIN.write_text(text)
    refused("correct the braces", "add_service", "192.0.2.11:80", servers=["10.0.0.3"])
    refused("correct the braces", "remove_service", SHOP)


def test_the_plain_lines_beside_a_variable_can_be_edited():
    text = "$VIP=192.0.2.10\n" + TEXT.replace("192.0.2.10", "$VIP").replace("2   #", "${_RANDOM 1 99} #")
    MAIN.write_text(text)
    editor = Editor(MAIN)
    editor.set("weight", 4, server="10.0.0.2")
    assert len(editor.changes()) == 1


@pytest.mark.slow
def test_a_template_is_refused_and_its_includes_are_not():
    Path("lb.conf.j2").write_text("{# a #}\n" + TEXT.replace(SECOND, "include second.conf\n"))
    Path("second.conf").write_text(SECOND)
    editor = Editor("lb.conf.j2")
    with pytest.raises(EditError, match=r"lb.conf.j2:8: .* template"):
        editor.remove_server("10.0.0.1")
    editor.set("weight", 4, server="10.0.0.2")
    assert editor.save() == ("second.conf",)


def test_the_edit_is_made_and_validated_for_each_node():
    for node in ("lb1", "lb2"):
        Path(f"{node}.conf").write_text(TEXT)
    MAIN.write_text("@lb1 include lb1.conf\n@lb2 include lb2.conf\n")
    saved("remove_server", "10.0.0.1")
    assert Path("lb1.conf").read_text() == Path("lb2.conf").read_text() == TEXT.replace(SERVER, "")
    MAIN.write_text(TEXT.replace(SECOND, f"@lb1 {SECOND}@lb2 delay_loop 3\n"))
    refused("on lb2", "remove_server", "10.0.0.1")


@pytest.mark.parametrize("line", ["connect_port 8080", "connect_ip 10.0.0.1", "include port.conf"])
def test_a_copy_is_refused_for_a_line_of_any_node(line):
    Path("port.conf").write_text("connect_port 8080\n")
    MAIN.write_text(
        f"{HEAD}real_server 10.0.0.1 8080 {{\nTCP_CHECK {{\n@lb1 retry 3\n@lb2 {line}\n}}\n}}\n}}\n"
    )
    refused(
        r"conf:\d: .* must differ in the copy.* without --like", "add_server", "10.0.0.3:81", like="10.0.0.1"
    )


@pytest.mark.slow
def test_an_include_that_services_of_different_nodes_share():
    MAIN.write_text("@lb1 include a.conf\n@lb2 include b.conf\n")
    Path("a.conf").write_text(HEAD + "include pool.conf\n}\n")
    Path("b.conf").write_text(HEAD.replace("10 80", "20 80") + "include pool.conf\n}\n")
    Path("pool.conf").write_text(SERVER + SECOND)
    refused("pool.conf:2: .* shared with lb2", "set", "weight", 7, server="10.0.0.1", service=SHOP)
    refused("shared with lb1", "remove_server", "10.0.0.1", service="192.0.2.20:80")
    saved("remove_server", "10.0.0.1")
    assert Path("pool.conf").read_text() == SECOND


def test_a_server_is_added_once_if_the_nodes_have_different_last_servers():
    MAIN.write_text(TEXT.replace(SECOND, f"@lb1 {SECOND}"))
    assert saved("add_server", "10.0.0.3", service=SHOP, settings={"TCP_CHECK": False}).count("10.0.0.3") == 1


def test_a_node_validates_an_edit_for_the_others():
    host = os.uname().nodename
    MAIN.write_text(TEXT.replace(SECOND, f"@{host} {SECOND}@other delay_loop 3\n"))
    session = Session(Options(config_file=str(MAIN)))
    session.apply(lambda node: remove_server(node, "10.0.0.1", None))
    with pytest.raises(EditError, match="on other"):
        session.save()


def test_an_include_that_loses_its_last_block_is_not_left_blank():
    Path("shop.conf").write_text(HEAD + SECOND + "}\n")
    MAIN.write_text("include /etc/keepalived/*p.conf\n")
    saved("remove_service", SHOP)
    assert Path("shop.conf").read_text().startswith("#")


@pytest.mark.needs("CAP_CHOWN")
def test_a_file_keeps_its_owner_its_mode_and_its_link():
    real = Path("real.conf")
    MAIN.rename(real)
    MAIN.symlink_to(real)
    os.chown(real, 1234, 4321)
    real.chmod(0o640)
    with real.open() as reader:
        saved("set", "weight", 5, server="10.0.0.1")
        assert reader.read() == TEXT
    saved("set", "name", "shop", service=SHOP)
    assert MAIN.is_symlink()
    for status in (real.stat(), SIDE.stat()):
        assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (1234, 4321, 0o640)


def acl_for(user):
    """Return what `setfacl -m u:USER:rw` stores for a file with the mode 600."""
    entries = ((1, 6, -1), (2, 6, user), (4, 0, -1), (16, 6, -1), (32, 0, -1))
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)


def test_a_file_keeps_its_acl_and_gains_none():
    name, acl = "system.posix_acl_access", acl_for(os.getuid())
    os.setxattr(".", "system.posix_acl_default", acl)
    saved("set", "weight", 5, server="10.0.0.1")
    assert name not in os.listxattr(MAIN)
    os.setxattr(MAIN, name, acl)
    os.removexattr(".", "system.posix_acl_default")
    saved("set", "weight", 6, server="10.0.0.1")
    assert os.getxattr(MAIN, name) == acl


def test_a_file_whose_attribute_cannot_be_kept_is_not_replaced(monkeypatch):
    def deny(*_):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    os.setxattr(MAIN, "system.posix_acl_access", acl_for(os.getuid()))
    monkeypatch.setattr(os, "setxattr", deny)
    refused("keepalived.conf: its attribute system.posix_acl_access", "remove_server", "10.0.0.1")


@pytest.mark.parametrize("changed", [MAIN, SIDE])
def test_a_file_that_has_changed_meanwhile_is_not_overwritten(changed):
    editor = Editor(MAIN)
    editor.set("weight", 5, server="10.0.0.1")
    changed.write_text("# another program\n")
    with pytest.raises(FilesChanged, match=changed.name):
        editor.save()
    assert changed.read_text() == "# another program\n"
    assert "weight   5" not in MAIN.read_text()


def test_an_editor_goes_on_after_saving():
    editor = Editor(MAIN)
    for weight in (5, 6):
        editor.set("weight", weight, server="10.0.0.1")
        assert len(editor.changes()) == 1
        assert editor.save() == (str(MAIN),)
    assert (editor.diff(), editor.changes(), editor.save()) == ("", [], ())


def test_a_full_disk_leaves_all_files_as_they_were(monkeypatch):
    SIDE.write_text(SIDE_TEXT)
    write = storage.write_atomic

    def fail_for_the_main_file(path, content, **options):
        if path.endswith(MAIN.name):
            raise OSError(28, os.strerror(28), path)
        write(path, content, **options)

    monkeypatch.setattr(storage, "write_atomic", fail_for_the_main_file)
    refused("No space left", "remove_server", "10.0.0.1")


def test_files_that_cannot_be_edited():
    with pytest.raises(ConfigError, match=r"missing\.conf"):
        Editor("missing.conf")
    MAIN.write_text(TEXT, encoding="utf-16")
    with pytest.raises((EditError, ConfigError), match="UTF-16"):
        Editor(MAIN).add_service("192.0.2.11:80")


@pytest.mark.needs("patch")
@pytest.mark.parametrize("text", [TEXT, TEXT.replace("\n", "\r\n"), TEXT.rstrip()])
def test_the_preview_is_a_patch(text, capfdbinary):
    MAIN.write_bytes(text.encode())
    words = ["config", "add-service", "192.0.2.11:80", "--like", SHOP, "-f", str(MAIN)]
    assert ctl.main([*words, "--preview"]) == 0
    assert MAIN.read_bytes() == text.encode()
    shutil.copy(MAIN, "patched")
    subprocess.run(["patch", "--binary", "patched"], input=capfdbinary.readouterr().out, check=True)
    assert ctl.main(words) == 0
    assert MAIN.read_bytes() == Path("patched").read_bytes()


def test_the_preview_hides_secrets():
    SIDE.write_text(SIDE_TEXT)
    editor = Editor(MAIN)
    editor.set("REDIS_CHECK/password", "swordfish", server="10.0.0.1")
    assert "\n+            password " in editor.diff()
    shown = editor.diff() + str(editor.changes())
    assert "hunter2" not in shown
    assert "swordfish" not in shown


@pytest.mark.slow
def test_the_commands(capsys):
    def run(words):
        status = ctl.main(["config", *words.split(), "-f", str(MAIN)])
        return status, "".join(capsys.readouterr())

    place = "virtual_server 192.0.2.10 80 TCP: real_server 10.0.0.3 8080"
    add = f"add-server 10.0.0.3:8080 --service {SHOP} --set TCP_CHECK --set weight 4"
    assert run(add) == (0, f"+ {place}\nwrote keepalived.conf\n")
    assert run(add) == (0, "nothing to change\n")
    assert run("set weight 5 --server 10.0.0.3")[1].startswith(f"~ {place}: weight 4 -> 5\n")
    assert run("unset TCP_CHECK --server 10.0.0.3")[1].startswith(f"- {place}: TCP_CHECK\n")
    reply = json.loads(run("remove-server 10.0.0.3 --json")[1])
    assert (reply["changes"][0]["kind"], reply["written"]) == ("removed", [str(MAIN)])
    assert MAIN.read_text() == TEXT
    status, text = run("set weight x --server 10.0.0.1")
    assert (status, text.count("\n")) == (1, 1)
    assert run(f"remove-service {SHOP}")[0] == 0
    assert MAIN.read_text() == "# The shop.\n"


@pytest.mark.parametrize(("other", "service"), [("$B 80", SHOP), ("192.0.2.10 443", "192.0.2.10")])
def test_lines_that_are_another_service_on_another_node(other, service):
    definitions = "@lb1 $A=192.0.2.10\n@lb2 $A=192.0.2.20\n@lb1 $B=192.0.2.20\n@lb2 $B=192.0.2.10\n"
    blocks = [HEAD.replace("192.0.2.10 80", head) + SERVER + SECOND + "}\n" for head in ("$A 80", other)]
    MAIN.write_text(definitions + "".join(blocks))
    refused("lines that the nodes share", "remove_server", "10.0.0.1", service=service)


def test_a_copy_keeps_the_port_at_which_it_checks_another_host():
    MAIN.write_text(TEXT.replace("connect_ip 10.0.0.1", "connect_ip 10.9.9.9"))
    saved("add_server", "10.0.0.3:81", like="10.0.0.1")
    assert MAIN.read_text().count("connect_port 8080") == 2


@pytest.mark.parametrize(
    ("check", "server"),
    [
        ('MISC_CHECK {\nmisc_path "/usr/bin/curl http://10.0.0.1/x"\n}', "[2001:db8::5]:80"),
        ('HTTP_GET {\nurl {\npath /\nregex "host 10\\.0\\.0\\.1"\n}\n}', "10.0.0.3"),
    ],
)
def test_a_copy_is_refused_if_the_new_address_needs_another_spelling(check, server):
    MAIN.write_text(f"{HEAD.replace('NAT', 'TUN')}real_server 10.0.0.1 80 {{\n{check}\n}}\n}}\n")
    refused("may name the address", "add_server", server, like="10.0.0.1")
