"""A value of a bundled template arrives as it was written, or is refused with its place."""

from __future__ import annotations

import json
import subprocess
import tempfile
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli.input_files import BUNDLED_TEMPLATES
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.daemon.reload import rendering
from keepalive_py.sources.template import rendered

CLUSTER = """\
method: NAT
services:
- name: web
  vip: 192.0.2.10
  port: 80
  check: {kind: http, path: /}
  servers:
  - {address: 10.0.0.1, weight: 2}
"""
NOTHING = ("", "false", "no", "null", "{}")
PIECES = [*"a1/.-_ #!{}\"'\\$;%~@`*\n\t\xa0é“", "${_PWD}", "$_PWD", "~SEQ(a,2)", "include ", "$(echo x)"]
TEXTS = st.lists(st.sampled_from(PIECES), max_size=4).map("".join)


def render(values, template="cluster.conf.j2", name="v.yaml"):
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, name).write_bytes(values if isinstance(values, bytes) else values.encode())
        return rendered(str(BUNDLED_TEMPLATES / template), f"{directory}/{name}", "lb1")


@pytest.mark.parametrize(
    ("old", "new", "line", "summary"),
    [
        ("path: /", "path: ", 6, "`services[0].check.path` is empty"),
        ("weight: 2", "port:\xa08080", 8, "NO-BREAK SPACE"),
        ("  port: 80\n", "", 3, "`services[0].port` is missing"),
        ("path: /", "path: “/”", 6, "LEFT DOUBLE QUOTATION MARK"),
        ("  - {", "    {", 7, "must be a list"),
        ("  port", "\xa0\xa0port", 6, "line 5 has the character U+00A0"),
    ],
)
def test_a_wrong_value_is_refused(old, new, line, summary):
    error = render(CLUSTER.replace(old, new)).error
    assert summary in error.summary
    assert (Path(error.subject.file).name, error.subject.line) == ("v.yaml", line)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "line", "summary"),
    [
        ("weight: 2", "port:8080", 8, "a space must follow the colon"),
        ("weight", "wieght", 8, "did you mean `weight`"),
        ("check", "Check", 6, "did you mean `check`"),
        ("port: 80", "port: 80\n  persistence: 1:20", 6, "must be a whole number, not `1:20`"),
        ("port: 80", "port: 65536", 5, "must be a port"),
        ("http", "HTTP", 6, "must be tcp or http"),
        ("NAT", "NAT\nscheduler: rr", 2, "`scheduler` is not known"),
    ],
)
def test_a_doubtful_value_is_a_warning(old, new, line, summary):
    (warning,) = render(CLUSTER.replace(old, new)).warnings
    assert summary in warning.summary
    assert (Path(warning.subject.file).name, warning.subject.line) == ("v.yaml", line)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"),
    [
        *(
            ("port: 80", f"port: 80\n  {key}: {value}")
            for key in ("persistence", "sorry")
            for value in NOTHING
        ),
        ("weight: 2", "weight: 2, name: shop1"),
        ("weight: 2", "weight: 2.0"),
        ("path: /", "interval: 5s, owner: {team: web}"),
        ("port: 80", "port: 80\n  protocol: Tcp"),
        ("NAT", "NAT\nnodes:\ndatacenter: one"),
    ],
)
def test_values_without_a_schema_give_the_same_text(old, new, tmp_path):
    """The first releases had none."""
    values, template = tmp_path / "v.yaml", BUNDLED_TEMPLATES / "cluster.conf.j2"
    values.write_text(CLUSTER.replace(old, new))
    (tmp_path / "plain.j2").write_text(template.read_text().replace("values schema:", ""))
    result = rendering.render_limited(str(template), str(values), "lb1")
    assert result.text == rendered(str(tmp_path / "plain.j2"), str(values), "lb1").text != ""
    assert bool(result.warnings) == ("persistence" not in new and "sorry" not in new)


@pytest.mark.slow
def test_the_rules_of_yaml_change_no_value():
    values = CLUSTER.replace("weight: 2", "weight: 010").replace("80", "0443").replace("path: /", "host: no")
    text = render(values.replace("192.0.2.10", "2001:0:0:1:0:0:0:10")).text
    assert {"virtual_server 2001:0:0:1:0:0:0:10 443 {", "weight 10", "virtualhost no"} <= set(
        map(str.strip, text.split("\n"))
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "values",
    [
        CLUSTER.replace("\n", "\r").encode("utf-8-sig"),
        CLUSTER + "  sorry: null\n  x-owner: shop\ngateway: 10.0.0.254\n",
        "usual: &usual {kind: http}\n" + CLUSTER.replace("kind: http", "<<: *usual"),
    ],
    ids=["BOM and CR", "other keys", "anchor"],
)
def test_other_ways_to_write_the_same(values):
    assert render(values).text == render(CLUSTER).text != ""


def test_other_formats():
    error = render('{"method": "DR",\n\t"vips": "192.0.2.1"}', "real_server.sh.j2", "v.json").error
    assert (error.summary, error.subject.line) == ("`vips` must be a list, such as [a, b]", 2)
    assert "YAML or JSON, not TOML" in render('method = "DR"', name="v.toml").error.summary


@pytest.mark.sampled
@settings(max_examples=40, deadline=None)
@example("path", "/status!ping.action")
@example("host", "}")
@given(st.sampled_from(["name", "path", "host"]), TEXTS)
def test_text_stays_text_in_the_configuration(key, text):
    texts = {"name": "web", "path": "/", "host": "example.org", key: text}
    service = {
        "name": texts.pop("name"),
        "vip": "192.0.2.1",
        "port": 80,
        "servers": [{"address": "10.0.0.1"}],
    }
    result = render(
        json.dumps({"method": "DR", "services": [{**service, "check": {"kind": "http", **texts}}]}),
        name="v.json",
    )
    if result.error is not None:
        assert f".{key}`" in result.error.summary
        assert not text or set(text) & set('"\\$~\n\t\xa0“')
        return
    loaded = load("/lb.conf", Documents({"/lb.conf": result.text}), ReadOptions(), REGISTRY)
    (url,) = loaded.config.virtual_servers[0].real_servers[0].checks[0].urls
    assert (url.path, url.virtualhost, loaded.exit_status) == (texts["path"], texts["host"], 0)


@pytest.mark.sampled
@settings(max_examples=30, deadline=None)
@example(("TUN", "interface", "tun0"), ".1")
@example(("NAT", "gateway", "10.0.0.1"), "")
@given(
    st.sampled_from([("TUN", "interface", "t"), ("NAT", "gateway", "fe80::1%"), ("DR", "vips", "10.0.0.1")]),
    TEXTS,
)
def test_text_stays_text_in_the_script(case, text):
    method, key, text = *case[:2], case[2] + text
    values = {"method": method, "vips": ["192.0.2.1"], key: [text] if key == "vips" else text}
    result = render(json.dumps(values), "real_server.sh.j2", "v.json")
    if result.error is not None:
        assert f"`{key}" in result.error.summary
        return
    script = (
        "".join(f"{name}() {{ printf '%s\\n' \"$@\"; }}\n" for name in ("ip", "sysctl", "modprobe"))
        + result.text
    )
    words = subprocess.check_output(["/bin/sh", "-c", script], env={"PATH": "/nonexistent"}, text=True).split(
        "\n"
    )
    assert text in words or f"{text}/32" in words


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "summary"),
    [
        ("{{ 9 ** (9 ** 9) }}", "more than 100000 bits"),
        ("{{ node * 10 ** 9 }}", "needs more than 400 MB"),
        ("{{ ([range(100000)] * 100000) | map('max') | max }}", "takes more than 1 s of CPU time"),
    ],
)
def test_no_operation_escapes_the_limits(template, summary, tmp_path, monkeypatch):
    monkeypatch.setattr(rendering, "CPU_SECONDS", 1)
    monkeypatch.setattr(rendering, "MAX_SLOWDOWN", 120)
    (tmp_path / "t.j2").write_text(template)
    assert summary in rendering.render_limited(str(tmp_path / "t.j2"), None, "lb1").error.summary


def first_check(vs):
    return vs.real_servers[0].checks[0]


# Each value that is not free text: a valid one, and where the reader has it.
READ_BACK = {
    "method": ("DR", lambda vs: vs.forwarding.name),
    "vip": ("192.0.2.1", lambda vs: vs.endpoint.address),
    "port": ("80", lambda vs: vs.endpoint.port),
    "protocol": ("UDP", lambda vs: vs.protocol.name),
    "scheduler": ("rr", lambda vs: vs.scheduler),
    "persistence": ("6", lambda vs: vs.persistence_timeout),
    "quorum": ("2", lambda vs: vs.quorum),
    "sorry.address": ("10.0.0.9", lambda vs: vs.sorry_server.endpoint.address),
    "sorry.port": ("81", lambda vs: vs.sorry_server.endpoint.port),
    "check.interval": ("7", lambda vs: first_check(vs).delay_loop),
    "check.timeout": ("2", lambda vs: first_check(vs).connect_timeout),
    "check.retry": ("3", lambda vs: first_check(vs).retry),
    "check.status": ("204", lambda vs: first_check(vs).urls[0].status[0][0]),
    "server.address": ("10.0.0.1", lambda vs: vs.real_servers[0].endpoint.address),
    "server.port": ("82", lambda vs: vs.real_servers[0].endpoint.port),
    "server.weight": ("5", lambda vs: vs.real_servers[0].weight),
}


@pytest.mark.sampled
@pytest.mark.parametrize("key", READ_BACK)
@settings(max_examples=5, deadline=None)
@example("", "")
@example("0", "")
@example("", "1")
@given(st.sampled_from(["", "", *PIECES]), TEXTS)
def test_every_other_value_is_read_back_or_reported(key, before, after):
    valid, read = READ_BACK[key]
    text, server = before + valid + after, {"address": "10.0.0.1", "weight": 99}
    blocks = {"sorry": {"address": "10.0.0.9"}, "check": {"kind": "http"}}
    service = {"name": "web", "vip": "192.0.2.1", "port": 80, "servers": [server], **blocks}
    block, _, name = key.rpartition(".")
    {"": service, "server": server, **blocks}[block][name] = text
    result = render(json.dumps({"method": "NAT", "services": [service]}), name="v.json")
    if mistake := next(iter(result.warnings), result.error):
        assert (f".{name}`" in mistake.summary, text == valid) == (True, False)
        return
    loaded = load("/lb.conf", Documents({"/lb.conf": result.text}), ReadOptions(), REGISTRY)
    if loaded.exit_status:  # such as a scheduler that does not exist
        assert text != valid
        return
    value = read(loaded.config.virtual_servers[0])
    assert value == float(text) if isinstance(value, int | float) else str(value) == text
