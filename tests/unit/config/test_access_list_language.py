"""The blocks and keywords of access lists."""

import json

import pytest

from keepalive_py.cli import ctl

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
    assert "it bars nobody" in "".join(printed)
