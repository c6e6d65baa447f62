"""Registered real servers: their keys, the file of the daemon, and templates."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.registered_pools import texts_of
from keepalive_py.cluster.registrations import SERVER, format_server, lint_server
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.template import rendered
from keepalive_py.system.saved_pools import WithSavedPools, read_pools, read_registered, write_pools
from keepalive_py.system.state_directory import StateDirectory


@pytest.mark.parametrize(
    "name", ["", "web", "web/10.0.0.1", "web/x:80", "/10.0.0.1:80", "web/10.0.0.1:", "a b/10.0.0.1:80"]
)
def test_a_key_that_names_no_server_is_ignored(name: str) -> None:
    assert Keys(SERVER, format_server).read(name, "{}") is None


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("web/[::1%x 80 {\n notify_up reboot\n }\n real_server ::2]:80", "{}"),
        ("web/10.0.0.1:99999", "{}"),
        ("web/10.0.0.1:-1", "{}"),
        ("web/10.0.0.1:80", r'{"weight": "1\n notify_up reboot"}'),
        ("web/10.0.0.1:80", '{"host": "${SECRET}"}'),
        ("web/10.0.0.1:80", '{"hosts": ["a }"]}'),
        ("web/10.0.0.1:80", "[1]"),
    ],
)
def test_a_registration_cannot_write_other_lines_of_a_configuration(name: str, value: str) -> None:
    assert Keys(SERVER, format_server).read(name, value) is None


def test_the_key_decides_the_address() -> None:
    text = Keys(SERVER, format_server).read("web/[2001:db8::1]:80", '{"address": "::", "zone": "a"}')
    assert text == '{"address": "2001:db8::1", "zone": "a", "port": 80, "weight": 1}'


def save_pools(state, servers):
    write_pools(state, texts_of(servers, read_pools(state).files))


def test_servers_are_sorted_and_saved(tmp_path: Path) -> None:
    names = [f"web/10.0.0.{number}:80" for number in (3, 1, 2)]
    save_pools(StateDirectory(str(tmp_path)), {name: format_server(name, {}) for name in names})
    assert [server["address"] for server in read_registered(StateDirectory(str(tmp_path)))["web"]] == [
        "10.0.0.1", "10.0.0.2", "10.0.0.3"
    ]  # fmt: skip


def test_a_virtual_server_can_include_a_pool(tmp_path: Path) -> None:
    state = StateDirectory(str(tmp_path))
    values = {"web/10.0.0.1:80": '{"weight": 5}', "web/10.0.0.2:80": '{"weight": "heavy"}'}
    servers = {name: str(Keys(SERVER, format_server).read(name, value)) for name, value in values.items()}
    file = tmp_path / "registered" / "web.conf"
    text = f"virtual_server 192.0.2.1 80 {{\n lb_kind DR\n lb_algo wrr\n protocol TCP\n include {file}\n}}\n"
    save_pools(state, servers)
    loaded = load(
        "/a.conf", Documents({"/a.conf": text, str(file): file.read_text()}), ReadOptions(), REGISTRY
    )
    assert loaded.config is not None
    assert not loaded.diagnostics
    (service,) = loaded.config.virtual_servers
    assert [(str(server.endpoint), server.weight) for server in service.real_servers] == [
        ("10.0.0.1:80", 5), ("10.0.0.2:80", 1)
    ]  # fmt: skip
    save_pools(state, {})
    for count in (1, 2):  # a virtual server can include several pools
        texts = {"/a.conf": text, str(file): file.read_text() * count}
        loaded = load("/a.conf", Documents(texts), ReadOptions(), REGISTRY)
        assert {each.code for each in loaded.diagnostics} <= {"own-keyword"}
        assert [(each.real_servers, each.quorum) for each in loaded.config.virtual_servers] == [((), 1)]


def test_a_template_can_name_a_pool_without_servers(tmp_path: Path) -> None:
    template = tmp_path / "a.j2"
    template.write_text(
        "global_defs {\n router_id a\n}\nvirtual_server 192.0.2.1 80 {\n lb_kind DR\n lb_algo wrr\n"
        " protocol TCP\n{% for server in registered.web %}{{ server.address }}{% endfor %}\n}"
    )
    text = rendered(str(template), None, "lvs1").text
    loaded = load("/a.conf", Documents({"/a.conf": text}), ReadOptions(), REGISTRY)
    assert {each.code for each in loaded.diagnostics} <= {"own-keyword"}
    assert (len(loaded.config.virtual_servers), loaded.config.global_defs.router_id) == (1, "a")


@pytest.mark.parametrize(
    ("fields", "weight", "problem"),
    [
        ({"zone": "a"}, 1, None),
        ({"weight": 0}, 0, None),
        ({"weight": 70000, "deregistered": False}, 70000, None),
        ({"weight": "0"}, 0, "etcd_key_doubtful"),
        ({"weight": 100.0}, 100, "etcd_key_doubtful"),
        ({"weight": 0.5}, 1, "etcd_key_doubtful"),
        ({"weight": -5}, 1, "etcd_key_doubtful"),
        ({"weight": 2**31}, 1, "etcd_key_doubtful"),
        ({"weight": True}, 1, "etcd_key_doubtful"),
        ({"wieght": 5}, 1, "etcd_key_doubtful"),
        ({"deregistered": "false"}, 1, "etcd_key_doubtful"),
        ({"deregistered": 1}, 1, "etcd_key_doubtful"),
        ({"deregistered": "yes"}, 1, "etcd_key_doubtful"),
        ({"deregistered": "true"}, None, "stored_data_unreadable"),
    ],
    ids=str,
)
def test_a_registration_has_the_weight_that_was_meant_or_is_a_problem(fields, weight, problem) -> None:
    keys = Keys(SERVER, format_server, lint_server)
    text = keys.read("web/10.0.0.1:80", json.dumps(fields))
    assert (text and json.loads(text)["weight"]) == weight
    assert [each.kind for each in keys.problems("/")] == ([problem] if problem else [])
    keys.read("web/10.0.0.1:80", None)
    assert not list(keys.problems("/"))


@pytest.fixture
def saved(tmp_path: Path) -> bytes:
    """Save a pool, and return its text."""
    names = ["web/10.0.0.1:80", "web/[2001:db8::1]:80"]
    save_pools(StateDirectory(str(tmp_path)), {name: format_server(name, {"weight": 2}) for name in names})
    return (tmp_path / "registered" / "web.conf").read_bytes()


def included(state: Path) -> list[object]:
    source = WithSavedPools(FileSystem(), str(state))
    return [source.read(path) for path in source.glob(f"{state}/registered/*.conf")]


@pytest.mark.slow
def test_the_json_decides_whatever_has_happened_to_the_text(tmp_path: Path, saved: bytes) -> None:
    file = tmp_path / "registered" / "web.conf"
    for text in (*(saved[:length] for length in range(len(saved))), bytes(99), saved * 2):
        file.write_bytes(text)
        assert included(tmp_path) == [saved]
    file.unlink()
    assert included(tmp_path) == [saved]


@pytest.mark.parametrize("damage", ["cut", "missing", "one entry"])
def test_a_text_replaces_damaged_json_only_if_it_is_whole(tmp_path: Path, saved: bytes, damage: str) -> None:
    values = tmp_path / "registered.json"
    text = values.read_text()
    values.write_text(text[:50] if damage == "cut" else text.replace("10.0.0.1", "x"))
    if damage == "missing":
        values.unlink()
    assert included(tmp_path) == [saved]
    (tmp_path / "registered" / "web.conf").write_bytes(saved[:30])
    rest = saved[saved.index(b"real_server 2001") :]
    assert included(tmp_path) == [rest if damage == "one entry" else b"allow_empty\n"]
