"""The blocks and keywords of access lists."""

import json

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli import ctl
from keepalive_py.cli.commands import doctor
from keepalive_py.config.build import load
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.dataplane.access.policy import Policies, Policy
from keepalive_py.library import Editor
from keepalive_py.sessions.model import parse_end
from keepalive_py.sources.files import FileSystem

SERVICE = "virtual_server 192.0.2.1 80 {\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n"
SERVICE += "%s\nreal_server 10.0.0.1 80 {\n}\n}\n"


def run(tmp_path, capsys, command, text):
    (tmp_path / "file").write_text(text)
    status = ctl.main(["config", command, str(tmp_path / "file")])
    return status, *capsys.readouterr()


def test_lists_are_exported_under_the_names_of_dpvs(tmp_path, capsys):
    lists = "deny_address_group a {\n10.0.0.1-9\nfd00::/127\n}\nallow_address_group a {\n0.0.0.0/0\n}\n"
    status, out, _ = run(
        tmp_path, capsys, "export", SERVICE % "blklst_group_name a\nwhtlst_group_name a" + lists
    )
    values = json.loads(out)
    assert status == 0
    assert values["deny_address_group"] == [{"of": "a", "lines": ["10.0.0.1-10.0.0.9", "fd00::-fd00::1"]}]
    assert values["allow_address_group"] == [{"of": "a", "lines": ["0.0.0.0-255.255.255.255"]}]
    assert [values["virtual_server"][0][each] for each in ("daddr_group_name", "waddr_group_name")] == [
        "a",
        "a",
    ]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "line", ["ipset:bots", "10.0.0.1/8", "10.0.0.1 10.0.0.2", "example.org", "10.0.0.9-1"]
)
def test_a_line_that_cannot_be_read_is_an_error(tmp_path, capsys, line):
    text = f"deny_address_group a {{\n{line}\n}}\n" + SERVICE % "daddr_group_name a"
    status, *printed = run(tmp_path, capsys, "check", text)
    assert status != 0
    assert "file:2" in "".join(printed)
    assert "is not served" in "".join(printed)


def test_a_list_of_the_other_kind_does_not_count(tmp_path, capsys):
    status, *printed = run(
        tmp_path, capsys, "check", "deny_address_group a {\n}\n" + SERVICE % "waddr_group_name a"
    )
    assert status != 0
    assert "there is no allow_address_group a" in "".join(printed)


def test_an_empty_allow_list_is_a_warning(tmp_path, capsys):
    _, *printed = run(
        tmp_path, capsys, "check", "allow_address_group a {\n}\n" + SERVICE % "waddr_group_name a"
    )
    assert "admits no client" in "".join(printed)


def policy(tmp_path, text):
    """Return the policy of the one service, and the codes of the diagnostics."""
    (tmp_path / "file").write_bytes(text.encode())
    loaded = load(str(tmp_path / "file"), FileSystem(), ReadOptions(), REGISTRY)
    (found,) = Policies(loaded.config).by_service(in_ipvs=True).values()
    return found, {each.code for each in loaded.diagnostics}


LOSSES = {
    "missing": ("include nothing\n}", b""),
    "no directory": ("include nowhere/*\n}", b""),
    "a directory": ("include .\n}", b""),
    "loop": ("include part\n}", b"include part\n"),
    "UTF-16": ("include part\n}", "10.9.0.0/24\n".encode("utf-16")),
    "CR": ("include part\n}", b"# offices\r10.9.0.0/24\r"),
    "CR in the block": ("# offices\r10.9.0.0/24\n}", b""),
    "NUL": ("include part\n}", b"10.9.0.1\0\n"),
    "long line": ("10.9.0.0/24 " * 100 + "\n}", b""),
    "quote": ('"10.9.0.1\n}', b""),
    "sequence": ("~SEQ(n, 1, x) 10.9.0.$n\n}", b""),
    "undefined": ("${OFFICE}\n}", b""),
    "early end": ("include part\n}", b"}\n10.9.0.1\n"),
    "no end": ("", b""),
    "twice": ("}\nKIND_address_group a {\n10.9.0.1\n}", b""),
}


@pytest.mark.parametrize(("kind", "word"), [("allow", "waddr"), ("deny", "daddr")])
@pytest.mark.parametrize("first", ["", "10.8.0.1"])
@pytest.mark.parametrize("loss", LOSSES)
def test_a_list_that_was_not_read_whole_closes_its_service(tmp_path, capsys, kind, word, first, loss):
    rest, part = LOSSES[loss]
    (tmp_path / "part").write_bytes(part)
    text = SERVICE % f"{word}_group_name a" + f"KIND_address_group a {{\n{first}\n{rest}\n".replace(
        "KIND", kind
    )
    assert f"{kind}_address_group a" in policy(tmp_path, text)[0].fault
    assert run(tmp_path, capsys, "check", text)[0] != 0


def entries(tmp_path, text):
    (tmp_path / "file").write_bytes((text + SERVICE % "daddr_group_name a").encode())
    loaded = load(str(tmp_path / "file"), FileSystem(), ReadOptions(), REGISTRY)
    assert {each.code for each in loaded.diagnostics} <= {"own-keyword"}
    return [str(entry) for entry in loaded.config.deny_lists["a"].entries]


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        ("::ffff:10.1.0.2", "10.1.0.2"),
        ("0:0:0:0:0:FFFF:a01:2", "10.1.0.2"),
        ("::ffff:10.1.0.0/120", "10.1.0.0-10.1.0.255"),
        ("::ffff:0:0/97", "0.0.0.0-127.255.255.255"),
        ("0:0:0:0:0:ffff:10.1.5.2-20", "10.1.5.2-10.1.5.20"),
        ("::ffff:10.1.5.2-20", "10.1.5.2-10.1.5.20"),
        ("::ffff:10.1.0.2-10.1.0.9", "10.1.0.2-10.1.0.9"),
        ("::ffff:10.1.0.2-::ffff:10.2.0.0", "10.1.0.2-10.2.0.0"),
    ],
)
def test_a_mapped_entry_means_its_ipv4_clients(tmp_path, line, meaning):
    assert entries(tmp_path, f"deny_address_group a {{\n{line}\n}}\n") == [meaning]


@pytest.mark.parametrize("line", ["::ffff:0:0/96", "::/8", "::/0", "::-::ffff:1.0.0.0", "::10.1.0.2"])
def test_a_bogon_matches_no_ipv4_client_also_when_it_is_written_back(tmp_path, line):
    (written,) = entries(tmp_path, f"deny_address_group a {{\n{line}\n}}\n")
    assert written.startswith("::")
    assert entries(tmp_path, f"deny_address_group a {{\n{written}\n}}\n") == [written]


@pytest.mark.parametrize(
    "part", ["10.9.0.1", "  10.9.0.1", '"10.9.0.1"', "# scanners\r\n10.9.0.1", "\r\n10.9.0.1", "include more"]
)
@pytest.mark.parametrize("head", ["deny_address_group a {\n", "deny_address_group a # {}\n{\n"])
def test_a_list_may_begin_with_a_byte_order_mark(tmp_path, head, part):
    (tmp_path / "part").write_bytes(f"{part}\r\n".encode("utf-8-sig"))
    (tmp_path / "more").write_bytes("10.9.0.1".encode("utf-8-sig"))
    assert entries(tmp_path, f"{head}include part\n}}\n") == ["10.9.0.1"]


@pytest.mark.parametrize("start", ["", "# lists\n", "! lists\n", "\r\n"])
def test_a_byte_order_mark_is_harmless_before_a_comment_or_a_whole_list(tmp_path, start):
    assert entries(tmp_path, f"\ufeff{start}deny_address_group a {{\n10.9.0.1\n}}\n") == ["10.9.0.1"]


def test_a_byte_order_mark_spoils_an_entry_that_keepalived_loses_too(tmp_path):
    (tmp_path / "part").write_bytes("192.0.2.7 80\n".encode("utf-8-sig"))
    lists = "deny_address_group a {\n}\nvirtual_server_group g {\ninclude part\n}\n"
    assert "byte-order-mark" in policy(tmp_path, lists + SERVICE % "")[1]


def test_an_edit_finds_a_mapped_entry_behind_a_byte_order_mark(tmp_path):
    (tmp_path / "part").write_bytes("::ffff:10.9.0.1\r\n10.9.0.2\r\n".encode("utf-8-sig"))
    text = "deny_address_group a {\ninclude part\n}\n"
    assert entries(tmp_path, text) == ["10.9.0.1", "10.9.0.2"]
    with Editor(tmp_path / "file") as editor:
        assert not editor.add("deny_address_group a", "::ffff:10.9.0.2")
        assert editor.add("deny_address_group a", "10.9.0.3")
        assert editor.unset("deny_address_group a", "10.9.0.1")
    assert sorted(entries(tmp_path, (tmp_path / "file").read_text().partition("virtual_server")[0])) == [
        "10.9.0.2",
        "10.9.0.3",
    ]


def test_commands_take_a_mapped_client_for_its_ipv4_address():
    assert str(doctor.client_address("::ffff:10.1.0.2")) == "10.1.0.2"
    assert parse_end("[::ffff:10.1.0.2]:4711") == parse_end("10.1.0.2:4711")


def test_a_wildcard_without_a_match_never_admits_everybody(tmp_path):
    lists = "allow_address_group a {\n%s\ninclude *.list\n}\ndeny_address_group a {\ninclude *.list\n}\n"
    service = SERVICE % "waddr_group_name a\ndaddr_group_name a"
    assert "matches no file" in policy(tmp_path, lists % "" + service)[0].fault
    assert policy(tmp_path, lists % "10.0.0.1" + service)[0] == Policy(allow=("a",))


def test_mistakes_beside_a_list_leave_it_whole(tmp_path):
    mistakes = "include nothing\n# a\rb\n"
    text = f"{mistakes}deny_address_group a {{\n10.0.0.1\n}}\n{mistakes}" + SERVICE % "daddr_group_name a"
    assert policy(tmp_path, text)[0] == Policy(deny=("a",))


TWO = "deny_address_group a {\n10.0.0.1\n}\ndeny_address_group b {\n10.0.0.2\n}\n"


@pytest.mark.parametrize(
    ("main", "side"),
    [
        (SERVICE % "daddr_group_name a b", ""),
        (SERVICE % "daddr_group_name a\nblklst_group_name b a", ""),
        (SERVICE % "daddr_group_name a" + SERVICE % "daddr_group_name b", ""),
        (SERVICE % "daddr_group_name a", "virtual_server 192.0.2.1 80 {\ndaddr_group_name b\n}\n"),
    ],
    ids=["one line", "two lines", "two virtual servers", "side file"],
)
def test_all_lists_of_a_service_count(tmp_path, main, side):
    (tmp_path / "keepalive_py.conf").write_text(side)
    found, codes = policy(tmp_path, TWO + main)
    assert found == Policy(deny=("a", "b"))
    assert "unattached-list" not in codes


def test_a_list_that_is_attached_nowhere_is_a_warning(tmp_path, capsys):
    status, *printed = run(tmp_path, capsys, "check", TWO + SERVICE % "daddr_group_name a")
    assert status == 0
    assert "no virtual server has deny_address_group b" in "".join(printed)
    assert "file:4" in "".join(printed)


def test_lists_that_were_joined_keep_no_byte_order_mark(tmp_path):
    parts = ("10.9.0.1\r\n", "# second\r\n10.9.0.2\r\n", "10.9.0.3\r\n")
    (tmp_path / "part").write_bytes(b"".join(part.encode("utf-8-sig") for part in parts))
    found = entries(tmp_path, "deny_address_group a {\ninclude part\n}\n")
    assert found == ["10.9.0.1", "10.9.0.2", "10.9.0.3"]
