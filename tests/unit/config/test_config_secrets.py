"""No output shows the value of a keyword with `secret=True`."""

from __future__ import annotations

import json

import pytest
from strategies import loaded

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli import ctl
from keepalive_py.config import redact as redaction
from keepalive_py.config.build import language
from keepalive_py.config.language.diagnostics import Severity
from keepalive_py.config.language.source import Documents
from keepalive_py.config.model import Config
from keepalive_py.config.redact import SECRET_KEYWORDS, has_secret, redact
from keepalive_py.config.secret import HIDDEN
from keepalive_py.config.tools.diff import diff
from keepalive_py.config.tools.json_schema import as_plain
from keepalive_py.config.tools.render import SourceLines, as_json, render_text
from keepalive_py.config.tools.writer import write
from keepalive_py.sources.rendered import Rendered
from keepalive_py.system.log import diagnostic_line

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
        ("REDIS_CHECK { connect_port 1 password x }", True),
        ("# username bob password x", True),
        ("auth_type PASS\r\nvirtual_router_id 1", False),
        ('notify "/bin/tool send mail"', False),
        ("dns_pool auth.example 80", False),
        ("# end of the block", False),
        ("# Send the address to the servers.", False),
        ("url {", False),
        ("# see the url of the page", False),
        ("router_id password", False),
    ],
)
def test_a_secret_is_found_where_the_keyword_can_stand(line: str, secret: bool) -> None:
    assert has_secret(line) is secret


def all_keywords():
    """Yield each keyword with its name and the blocks around it."""
    grammars = [(language(REGISTRY).top, ())]
    for grammar, path in grammars:
        grammars += [(inner, (*path, name)) for name, inner in grammar.blocks.items()]
        for name, keyword in grammar.keywords.items():
            yield name, keyword, path


def test_the_texts_know_the_secrets_of_every_block() -> None:
    declared = {name for name, keyword, _ in all_keywords() if keyword.secret}
    assert declared == set(SECRET_KEYWORDS), "add the keyword to SECRET_KEYWORDS in config/redact.py"


def test_no_other_keyword_is_taken_for_a_mistyped_secret() -> None:
    names = {name for name, _, _ in all_keywords()} - set(SECRET_KEYWORDS)
    assert {name for name in names if has_secret(f"{name} value")} == set()


SECRET = "Zq7xKp9w"
HEADS = {
    "virtual_server": "192.0.2.1 80", "real_server": "10.0.0.1 80", "dns_pool": "a.example 80",
    "vrrp_instance": "a", "vrrp_script": "a", "bfd_instance": "a", "webhook": "a",
}  # fmt: skip
BEFORE_VALUE = {("bfd_instance", "password"): "1 ", ("auth_hmac", "key"): "1 "}
VALUES = [
    "{s}", '"{s}', '{s}"', '"a {s}"', "a {s}", "a}}{s}", "a{{{s}", "}}{s}", "{{{s}", "a#{s}", "#{s}", "!{s}",
    "'a {s}'", "a\\\n{s}", '"a\n{s}"', "${s}", "\u201c{s}\u201d", "{s}\u00a0x", "{s};", "a;{s}",
    '"Authorization: Bearer {s}"', "a\\q{s}", "{s}\r", "a}}{s} {{",
]  # fmt: skip


def spellings(name: str, before: str):
    """Yield lines that were meant to give a secret to a keyword."""
    for value in VALUES:
        yield f"{name} {before}{value.format(s=SECRET)}"
    typos = [name[:1] + name[2:], name[1] + name[0] + name[2:], name + "s", name.upper(), name.title()]
    for word in (*typos, name.replace("_", "-"), "passwd", "pw", f'"{name}"'):
        for value in ("{s}", '"a {s}', "a}}{s}"):
            yield f"{word} {before}{value.format(s=SECRET)}"
    for sign in (": ", ":", "=", " = ", "\n", "\n\n  ", ":\n", "\t", "\u00a0"):
        yield f"{name}{sign}{before}{SECRET}"
        yield f'{name}{sign}{before}"{SECRET}"'
    for start in ("# ", "@node ", "- ", "username bob ", "connect_port 1 ", "retry x; ", "auth_type PASS "):
        for word in (name, f"{name}:", f"'{name}'", "pasword"):
            yield f"{start}{word} {before}{SECRET}"
    for word in ("requirepass", "redis_password", "auth", "auth_type PASS", "Authorization: Bearer"):
        yield f"{word} {SECRET}"
    yield f"$X = {SECRET}\n{name} {before}$X"


# Each block once, in the last of the places where it can stand.
PLACES = {f"{path[-1]} {name}": (path, name) for name, keyword, path in all_keywords() if keyword.secret}


@pytest.mark.sampled
@pytest.mark.parametrize(("path", "name"), PLACES.values(), ids=PLACES)
def test_no_output_shows_a_secret_in_any_spelling(path, name) -> None:
    opening = "".join(f"{block} {HEADS.get(block, '')} {{\n" for block in path)
    shown = []
    # The blocks that have this keyword share the spellings, because each takes a load.
    alike = [place for place in PLACES.values() if place[1] == name]
    written = list(spellings(name, BEFORE_VALUE.get((path[-1], name), "")))
    for line in written[alike.index((path, name)) :: len(alike)]:
        text = opening + line + "\n" + "}\n" * len(path)
        found = loaded(text)
        lines = SourceLines(Documents({"keepalived.conf": text}))
        rendered = Rendered(main="keepalived.conf", text=text)
        outputs = [redact({"": text})[""], repr(found.config)]
        for each in found.diagnostics:
            outputs += [render_text(each, lines), json.dumps(as_json(each)), diagnostic_line(each)]
        outputs += [note for each in rendered.mapped(found.diagnostics) for note in each.notes]
        if found.config is not None:
            outputs += [write(found.config), json.dumps(as_plain(found.config))]
        shown += [(line, output) for output in outputs if SECRET[1:-1] in output][:1]
    assert not shown, "\n".join(map(repr, shown))


def test_a_secret_is_hidden_through_a_chain_of_definitions() -> None:
    assert "Xyzzy" not in redact({"": "$A=Xyzzy$C\n$B=$A\n$C=$B\npassword $B\n"})[""]


def test_a_definition_after_a_byte_order_mark_is_not_quoted() -> None:
    text = "\ufeff$PASSWORD=Xyzzy\n"
    lines = SourceLines(Documents({"keepalived.conf": text.encode()}))
    messages = [render_text(each, lines) for each in loaded(text).diagnostics]
    assert messages
    assert "Xyzzy" not in "".join(messages)


@pytest.mark.parametrize(
    "definition",
    ["$PW Xyzzy\n", "  @lb1 $PW\tXyzzy\n", "~LST(PW, Xyzzy) \\\n", "~LST({ID, PW}, {1, Xyzzy}) \\\n"],
)
def test_a_secret_is_hidden_in_a_loop_and_in_a_definition_without_its_equals_sign(definition):
    assert "Xyzzy" not in redact({"": f"{definition}auth_pass ${{PW}}\n"})[""]


def test_no_message_repeats_a_definition_without_its_equals_sign(tmp_path, capsys):
    (tmp_path / "a.conf").write_text("$PW Xyzzy\nglobal_defs {\n$OTHER Xyzzy\n}\n")
    assert ctl.main(["config", "check", str(tmp_path / "a.conf")]) == 5
    output = "".join(capsys.readouterr())
    assert ("a.conf:1" in output, "Xyzzy" in output) == (True, False)


@pytest.mark.parametrize("word", ["password", "key", "# key", "kee", "url {"])
def test_a_long_line_of_keywords_is_examined_in_linear_work(word, monkeypatch):
    examined = []
    pattern_for = redaction._value_pattern
    monkeypatch.setattr(
        redaction, "_value_pattern", lambda *both: examined.append(both[1]) or pattern_for(*both)
    )
    text = f"x {word} " * 5000 + "password Xyzzy"
    assert "Xyzzy" not in redact({"": text})[""]
    assert sum(map(len, examined)) < 10 * len(text)
