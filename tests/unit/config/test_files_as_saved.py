"""Files as editors save them give the result of the clean file, or a message that names the cause."""

from __future__ import annotations

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.file import misreading
from keepalive_py.cli.ctl import main
from keepalive_py.config.build import load
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.config.tools.table_import import from_ipvsadm
from keepalive_py.control.http.tokens import BadTokens, read_tokens
from keepalive_py.sources.capture import ConfigSnapshot, SnapshotSource

CONFIG = "# web\nglobal_defs {\nrouter_id lb1\n}\n"
RULES = "-A -t 192.0.2.10:80 -s rr\n-a -t 192.0.2.10:80 -r 10.0.0.1:80\n"
WIDE_ENCODINGS = ["utf-16", "utf-16-be", "utf-32"]


def messages(content):
    loaded = load("/a", SnapshotSource(ConfigSnapshot("/a", texts={"/a": content})), ReadOptions(), REGISTRY)
    return [f"{each.subject.line} {each.severity.name} {each.summary}" for each in loaded.diagnostics]


@pytest.mark.parametrize(
    ("old", "new", "encoding", "message"),
    [
        ("\n", "\r", "utf-8", "1 ERROR a carriage return"),
        ("", "", "utf-16", "1 ERROR the file is in UTF-16"),
        ("", "", "utf-16-le", "1 ERROR the file is in UTF-16"),
        ("lb1", "lb1\xa0", "utf-8", "3 WARNING U+00A0 NO-BREAK SPACE"),
        ("lb1", "lb1\xa0", "latin-1", "3 WARNING U+00A0 NO-BREAK SPACE"),
        ("router", "\u3000router", "utf-8", "3 WARNING U+3000 IDEOGRAPHIC SPACE"),
        ("lb1", '"#\u200b"', "utf-8", "3 WARNING U+200B ZERO WIDTH SPACE"),
        ("lb1", "“lb1”", "cp1252", "3 WARNING U+201C LEFT DOUBLE"),
    ],
)
def test_the_cause_is_named(old, new, encoding, message):
    assert messages(CONFIG.replace(old, new).encode(encoding))[0].startswith(message)


def test_comments_and_quoted_text_may_have_such_characters():
    text = CONFIG.replace("web", "“负载”\u3000").replace("lb1", '"“lb1”" ! “a”').replace("\n", "\r\n")
    assert messages(text.encode()) == messages(text.encode("gbk")) == []


def test_tokens(tmp_path):
    encoding = "utf-8-sig"
    file = tmp_path / "tokens"
    file.touch(0o600)
    file.write_text(f"# clients\rgrafana read-only {'t' * 20}\r", encoding)
    assert read_tokens(str(file)).find("t" * 20).name == "grafana"
    file.write_text(f"grafana read-only {'t' * 20}\u200b", encoding)
    with pytest.raises(BadTokens, match="ZERO WIDTH SPACE"):
        read_tokens(str(file))


@pytest.mark.parametrize("encoding", WIDE_ENCODINGS)
def test_a_wide_encoding_is_refused_by_its_name(encoding, tmp_path, capsys):
    file = tmp_path / "file"
    file.touch(0o600)
    file.write_text(RULES, encoding)
    refusal = f"is in {encoding[:6].upper()}"
    with pytest.raises(BadTokens, match=refusal):
        read_tokens(str(file))
    for words in (["import", "--from"], ["render", "-t"], ["render", "-t", "cluster.conf.j2", "-v"]):
        assert main(["config", *words, str(file)]) != 0
        assert refusal in capsys.readouterr().err


def test_a_rule_without_a_method_is_direct_routing(tmp_path, capsys):
    (tmp_path / "rules").write_text(RULES.replace("\n", "\r"), "utf-8-sig")
    assert main(["config", "import", "--from", str(tmp_path / "rules")]) == 0
    assert "lb_kind DR" in capsys.readouterr().out


@pytest.mark.parametrize("words", ["'rr }'", "rr -b 'include x'", "“rr”"])
def test_a_rule_adds_no_syntax(words):
    services, errors = from_ipvsadm(RULES.replace("rr", words))
    assert (services, errors[0].subject.line) == ([], 1)


def test_a_track_file_without_a_plain_number():
    assert misreading(b"\n1\n") == misreading(b"\n") == ""
    assert "BYTE ORDER MARK" in misreading("1".encode("utf-8-sig"))
    assert "UTF-16" in misreading("1".encode("utf-16"))
    assert "number" in misreading(b'"1"')
