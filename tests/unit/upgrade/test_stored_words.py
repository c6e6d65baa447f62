"""Words that users' files and units have keep their effect, and a warning names their successor."""

import json

import pytest

from keepalive_py.cli import ctl, options
from keepalive_py.config.event_kinds import EVENT_KINDS, RENAMED_KINDS
from keepalive_py.config.schema.undeclared import RENAMED_KEYWORDS

SERVICE = """\
virtual_server 192.0.2.10 80 {
    lb_algo rr
    lb_kind NAT
    protocol TCP
    real_server 10.0.0.1 80 {
        TCP_CHECK {
        }
    }
    real_server 10.0.0.2 80 {
    }
}
"""
CONFIG = (
    SERVICE
    + """\
bgp_announcer {
    prefix 192.0.2.0/24
    rise 300
    fall 7
    warm_up 11
    hold_interface parked
    local_as 65001
    router_id 10.1.0.2
    peer tor {
        address 10.1.0.1
        remote_as 65000
    }
}
"""
)


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "keepalived.conf"
    path.write_text(CONFIG)
    return path


def export(file, capsys):
    assert ctl.main(["config", "export", str(file)]) == 0
    printed = capsys.readouterr()
    return json.loads(printed.out), printed.err


def test_the_option_of_a_rendered_unit():
    line = options.parse(["--roll-back"])
    assert (line.options.rollback, line.warnings) == (True, ["--roll-back is deprecated, use --rollback"])
    assert "roll-back" not in options.usage()
    with pytest.raises(options.UsageError, match="--dump-dir"):
        options.parse(["--state-dir=/dumps"])


def test_keywords(file, capsys):
    settings, warnings = export(file, capsys)
    text = CONFIG
    for word, successor in RENAMED_KEYWORDS["bgp_announcer"].items():
        assert f"`{word}` is deprecated, use {successor}" in warnings
        text = text.replace(f" {word} ", f" {successor} ")
    file.write_text(text)
    assert export(file, capsys)[0] == settings


def test_an_edit_replaces_the_line_with_the_earlier_word(file):
    assert ctl.main(["config", "set", "-f", str(file), "bgp_announcer/announce_after", "5"]) == 0
    assert file.read_text() == CONFIG.replace("rise 300", "announce_after 5")


async def test_a_reload_accepts_them(mock_daemon):
    lb = await mock_daemon(CONFIG.replace("rise", "announce_after"))
    assert await lb.reload(CONFIG), lb.refusal
    await lb.advance(200)
    assert await lb.announcements() == {"192.0.2.10": "not_announced"}
    await lb.advance(200)
    assert await lb.announcements() == {"192.0.2.10": "announced"}


@pytest.mark.parametrize(("word", "successor"), RENAMED_KINDS.items())
def test_kinds_of_events(word, successor, file, capsys):
    file.write_text(f"webhook a {{\n url http://127.0.0.1/\n event {word}\n}}\n")
    settings, warnings = export(file, capsys)
    assert successor in EVENT_KINDS
    assert settings["webhook"][0]["event"] == [successor]
    assert f"use {successor}" in warnings


def test_keywords_of_forks_are_noted_and_hide_nothing(file, capsys):
    blocks = "deny_address_group bad {\n 10.9.0.1\n}\ntunnel_group t {\n tunnel_entry a {\n kind gre\n }\n}\n"
    file.write_text(blocks + SERVICE.replace("lb_algo", "cps 100\n vip_bind_dev eth0\n lb_algo"))
    assert ctl.main(["config", "export", str(file)]) == 0
    printed = capsys.readouterr()
    assert len(json.loads(printed.out)["virtual_server"][0]["real_server"]) == 2
    assert printed.err.count("` is not implemented") == 2
    assert "error" not in printed.err


def test_a_misspelt_kind_of_event_is_a_warning(file, capsys):
    file.write_text("webhook a {\n url http://127.0.0.1/\n event server_gone\n event server_dwon\n}\n")
    assert ctl.main(["config", "check", str(file)]) == 0
    printed = "".join(capsys.readouterr())
    assert printed.count("unknown-event") == 1
    assert "did you mean `server_down`" in printed
