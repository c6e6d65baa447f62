"""No output shows the value of a keyword with `secret=True`."""

from __future__ import annotations

import json

import pytest
from strategies import loaded

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import language
from keepalive_py.config.language.diagnostics import Severity
from keepalive_py.config.language.source import Documents
from keepalive_py.config.model import Config
from keepalive_py.config.redact import has_secret, redact, secret_keywords
from keepalive_py.config.secret import HIDDEN
from keepalive_py.config.tools.diff import diff
from keepalive_py.config.tools.json_schema import as_plain
from keepalive_py.config.tools.render import SourceLines, render_text
from keepalive_py.config.tools.writer import write

TEXT = """
SSL {
    password Xyzzy
}
bfd_instance tor1 {
    neighbor_ip 10.0.0.9
    authentication keyed sha1
    password 1 Xyzzy
}
webhook chat {
    url https://hooks.example.org/Xyzzy
    header "Authorization: Bearer Xyzzy"
}
vrrp_instance VI_1 {
    interface eth0
    virtual_router_id 51
    virtual_ipaddress {
        192.0.2.1
    }
    authentication {
        auth_type PASS
        auth_pass Xyzzy
    }
}
vrrp_instance VI_2 {
    interface eth0
    virtual_router_id 52
    virtual_ipaddress {
        192.0.2.2
    }
    auth_hmac {
        key 1 XyzzyXyzzyXyzzyXyzzyXyzzyXyzzyXyzzy
        active_key 1
    }
}
"""


def config_of(text: str) -> Config:
    found = loaded(text)
    assert found.config is not None
    assert [each for each in found.diagnostics if each.severity is Severity.ERROR] == []
    return found.config


def test_no_output_of_a_configuration_shows_a_secret() -> None:
    old, new = config_of(TEXT), config_of(TEXT.replace("Xyzzy", "Plugh"))
    changes = [str(change) for change in diff(old, new)]
    assert len(changes) == 6
    assert f"~ bfd_instance tor1: password 1 {HIDDEN} -> 1 {HIDDEN}" in changes
    outputs = [write(old), json.dumps(as_plain(old)), repr(old), "\n".join(changes)]
    assert write(old).count(HIDDEN) == 6
    assert not any("Xyzzy" in output or "Plugh" in output for output in outputs)


def test_a_copy_without_its_secrets_is_refused() -> None:
    summaries = [each.summary for each in loaded(write(config_of(TEXT))).diagnostics]
    for name in ("password", "url", "header"):
        assert f"`{name}` has no value in this copy of the configuration" in summaries


@pytest.mark.parametrize(
    "block",
    [
        "bfd_instance a {\n password 300 Xyzzy\n password 1 Xyzzy Xyzzy\n password Xyzzy Xyzzy\n}\n",
        "webhook chat {\n url htp://Xyzzy\n}\n",
    ],
)
def test_no_message_shows_a_secret(block: str) -> None:
    lines = SourceLines(Documents({"keepalived.conf": block}))
    messages = [render_text(each, lines) for each in loaded(block).diagnostics]
    assert any("is not valid" in message for message in messages)
    assert not any("Xyzzy" in message for message in messages)


def test_texts_are_shown_without_secrets() -> None:
    assert redact({"": TEXT})[""].count(HIDDEN) == 6
    assert "Xyzzy" not in redact({"": TEXT})[""]
    texts = {
        "a": "$KEY=hunter2\n$OTHER=x\nbfd_instance a {\n  password 1 $KEY\n  password 2 \\\n hunter3\n}",
        "b": "$KEY=hunter4\nSSL {\n\tpassword hunter5\n}\npassword 3 file /etc/key\npassword_file x\n",
    }
    assert redact(texts) == {
        "a": f"$KEY={HIDDEN}\n$OTHER=x\nbfd_instance a {{\n  password {HIDDEN}\n  password {HIDDEN}\n}}",
        "b": f"$KEY={HIDDEN}\nSSL {{\n\tpassword {HIDDEN}\n}}\npassword 3 file /etc/key\npassword_file x\n",
    }


@pytest.mark.parametrize(
    ("line", "secret"),
    [
        ("  # auth_pass x", True),
        ("@main auth_pass x", True),
        ("~SEQ(a, 1, 3) password $a x", True),
        ("$LINE=password x", True),
        ("SSL { password x }", True),
        ('"password" x', True),
        ("url {", False),
        ("# see the url of the page", False),
        ("router_id password", False),
    ],
)
def test_a_secret_is_found_where_the_keyword_can_stand(line: str, secret: bool) -> None:
    assert has_secret(line) is secret


def test_the_texts_know_the_secrets_of_every_block() -> None:
    """`secret_keywords` does not see the checkers."""
    grammars = [language(REGISTRY).top]
    for grammar in grammars:
        grammars.extend(grammar.blocks.values())
        secret = {name for name, keyword in grammar.keywords.items() if keyword.secret}
        assert secret <= secret_keywords(), grammar.title
