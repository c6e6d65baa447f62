"""Registered real servers: their keys, the file of the daemon, and templates."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from until import until

from keepalive_py.checkers import REGISTRY
from keepalive_py.cluster import registrations
from keepalive_py.cluster.etcd import Item
from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.registrations import SERVER, Registrations, format_server, save_pools
from keepalive_py.cluster.saved_pools import read_registered
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.sources.template import rendered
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


async def test_servers_are_sorted_and_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registrations, "GATHER_TIME", 0.0)
    monkeypatch.setattr(registrations, "MISSING_TIME", 0.2)
    reloads: list[int] = []
    state = StateDirectory(str(tmp_path))
    first = Registrations(state, lambda: reloads.append(1))
    items = {f"web/10.0.0.{number}:80": Item('{"weight": 1}', 1) for number in (3, 1, 2)}
    await working(first, first.update(items, is_complete=True), lambda: bool(reloads))
    assert [server["address"] for server in read_registered(StateDirectory(str(tmp_path)))["web"]] == [
        "10.0.0.1", "10.0.0.2", "10.0.0.3"
    ]  # fmt: skip

    again = Registrations(state, lambda: reloads.append(2))
    await again.load()
    del items["web/10.0.0.1:80"], items["web/10.0.0.2:80"]
    await again.update(items, is_complete=True)
    assert (
        len(read_registered(StateDirectory(str(tmp_path)))["web"]) == 3
    )  # they may still register again, as one does
    change = again.update({"web/10.0.0.2:80": Item('{"weight": 1}', 9)}, is_complete=False)
    await working(again, change, lambda: 2 in reloads)
    assert [server["address"] for server in read_registered(StateDirectory(str(tmp_path)))["web"]] == [
        "10.0.0.2",
        "10.0.0.3",
    ]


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
    assert file.read_text() == ""


async def working(part: Registrations, change: object, is_done: Callable[[], bool]) -> None:
    task = asyncio.create_task(part.run())
    await change  # type: ignore[misc]
    await until(is_done)
    task.cancel()
    part.close()


def test_a_template_can_name_a_pool_without_servers(tmp_path: Path) -> None:
    template = tmp_path / "a.j2"
    template.write_text("{% for server in registered.web %}{{ server.address }}{% endfor %}.")
    assert rendered(str(template), None, "lvs1").text == "."
