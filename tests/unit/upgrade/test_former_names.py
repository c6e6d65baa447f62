"""Former names have their old meaning, and help shows only the present ones."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import pickle
from pathlib import Path

import pytest
from keepalive_py.aliases import fields, metrics, names
from keepalive_py.cli.former_names import add_former_names

from keepalive_py.cli import ctl, options
from keepalive_py.client.blocking import Client
from keepalive_py.daemon.options import Options
from keepalive_py.testing import running

VIP, ONE = "192.0.2.10", "10.0.0.1:80"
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


@pytest.fixture
def start(tmp_path):
    chosen = Options(control=str(tmp_path / "control"), state_directory=str(tmp_path / "state"))
    return lambda: running(CONFIG, sockets=False, options=chosen, directory=tmp_path)


@pytest.fixture
def get(tmp_path):
    return lambda path: asyncio.to_thread(Client(str(tmp_path / "control")).get, path)


def test_the_manual_lists_each_former_name():
    text = (Path(__file__).parents[3] / "docs/reference-api.md").read_text().replace("`--", "`")
    tables = [names.OPTIONS, names.COMMANDS, names.EVENT_KINDS, names.PYTHON_NAMES, metrics.METRICS]
    tables += [*names.KEYWORDS.values(), *names.IGNORED_KEYWORDS.values(), *names.PYTHON_MEMBERS.values()]
    tables += [shape.names for shape in vars(fields).values() if isinstance(shape, fields.Shape)]
    assert [name for table in tables for name in table if f"`{name}`" not in text] == []


def test_options():
    expected = Options(rollback=True, dump_dir="/dumps")
    assert options.parse(["--roll-back", "--state-dir=/dumps"]).options == expected
    assert Options(roll_back=True, state_dir="/dumps") == expected == pickle.loads(pickle.dumps(expected))
    assert dataclasses.replace(Options(), roll_back=True, state_dir="/dumps") == expected
    assert expected.state_dir == "/dumps"
    assert "roll-back" not in options.usage()


def test_commands():
    parser = ctl.argument_parser()
    before = parser.format_help()
    add_former_names(parser)
    assert parser.format_help() == before
    for former, present in {
        "config apply --confirm": "reload --confirm",
        "check now 10.0.0.1 --json": "checks run 10.0.0.1 --json",
        "sessions --vip :80 --rs 10.0.0.1 --sort virtual": "sessions --service :80 --server 10.0.0.1",
    }.items():
        assert parser.parse_args(former.split()) == parser.parse_args(present.split())


def test_config_plan(file, capsys):
    assert ctl.main(["config", "plan", "--dataplane", "memory", str(file)]) == 0
    assert "3 steps" in capsys.readouterr().err


def test_keywords_and_their_names_in_a_template(file, tmp_path, capsys):
    names = "announce_after withdraw_after initial_check_timeout not_announced_interface rise hold_interface"
    (tmp_path / "own.j2").write_text(" ".join("{{ block." + name + " }}" for name in names.split()))
    assert ctl.main(["render", "bird", "-f", str(file), "--template", str(tmp_path / "own.j2")]) == 0
    assert capsys.readouterr() == ("300.0 7.0 11.0 parked 300.0 parked", "")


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


@pytest.mark.slow
async def test_events_and_metrics(start, get, tmp_path, capsys):
    async with start() as lb:
        assert await lb.announcements() == {VIP: "held"} != {VIP: "withdrawn"}
        assert await lb.reload(CONFIG.replace("10.0.0.2", "10.0.0.3"))
        assert not await lb.reload("virtual_server {\n")
        for kind in ("server_gone", "server_removed"):
            assert (await lb.expect_event(kind)).kind == kind
            (event,) = (await get(f"/v1/events?follow=false&kind={kind}"))["events"]
            assert (event["kind"], event["rs"]) == (kind, "[10.0.0.2]:tcp:80")
        assert set((await get("/metrics")).splitlines()) >= {
            "keepalive_config_refused 1",
            "keepalive_config_last_reload_successful 0",
            f'keepalive_vip_state{{vip="{VIP}",state="held"}} 1',
            f'keepalive_vip_state{{vip="{VIP}",state="not_announced"}} 1',
        }
        await lb.expect_table(wanted={f"TCP {VIP}:80": {ONE: 1, "10.0.0.3:80": 1}})
        assert (
            await asyncio.to_thread(ctl.main, ["status", "--tree", "--control", str(tmp_path / "control")])
            == 0
        )
        assert "└─ [10.0.0.3]:tcp:80" in capsys.readouterr().out


@pytest.mark.slow
async def test_announcer_drain_works_with_and_without_a_daemon(start, get, tmp_path):
    async def announcer(*words):
        words = [
            "--control",
            str(tmp_path / "none"),
            "announcer",
            *words,
            "--state-directory",
            str(tmp_path / "announcer"),
        ]
        assert await asyncio.to_thread(ctl.main, words) == 0

    async def drains():
        return {each["reason"]: each for each in (await get("/v1/overrides"))["addresses"]}

    await announcer("drain", "--for", "1h", "--reason", "before")
    async with start():
        await announcer("drain", VIP, "--reason", "running", "--wait", "20")
        found = await drains()
        assert found["running"]["vip"] == VIP
        assert found["before"]["until"] - found["before"]["since"] == pytest.approx(3600)
    await announcer("undrain", "all")
    async with start():
        assert list(await drains()) == ["running"]
        await announcer("undrain")
        assert await drains() == {}


@pytest.mark.slow
async def test_announcer_undrain_says_that_the_node_keeps_an_address_out(start, tmp_path, capsys):
    async with start():
        for words in (["drain"], ["drain", VIP], ["undrain", VIP]):
            directory = f"--state-directory={tmp_path}/announcer"
            assert await asyncio.to_thread(ctl.main, ["announcer", *words, directory]) == 0
    assert "The node is still drained" in capsys.readouterr().err


async def test_a_server_can_be_deaf(scripted_server):
    server = await scripted_server()
    await server.become("deaf")
    assert server.behaviour == "deaf"
    assert server.holds(peer=("127.0.0.1", 1), target=(server.address, server.port))
