"""Registered real servers: their keys, the file of the daemon, and templates."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.registrations import SERVER, format_server, texts_of
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.sources.template import rendered
from keepalive_py.system.saved_pools import read_pools, read_registered, write_pools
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
