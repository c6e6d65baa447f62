"""The bundled template reaches the whole language, and no template writes `None` unnoticed."""

from dataclasses import replace

import pytest

from keepalive_py.cli import ctl
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.earlier_holds import PIN
from keepalive_py.daemon.reload.history import ConfigHistory, load_at_start
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import start_blocker, validate_reload
from keepalive_py.sources.rendered import find_template
from keepalive_py.sources.template import rendered
from keepalive_py.system.state_directory import state_directory

VALUES = """
method: FULLNAT
nodes: {lb1: {local_addresses: [10.200.0.1]}}
lines: ["global_defs {", router_id edge, "}"]
services:
  - name: shop
    vip: 192.0.2.10
    port: 80
    max_connections: 100
    max_connection_rate: 10
    lines: [alpha]
    check: {kind: tcp, lines: [connect_port 81]}
    dns_pools:
      - {name: shop.test, allowed_networks: [10.3.0.0/16], nameservers: [{address: 127.0.0.1, port: 8600}]}
  - {name: Free text, vip: 192.0.2.11, port: 80, servers: [{address: 10.0.0.1, lines: [uthreshold 5]}]}
"""
SIDE = "allow_address_group office {\n203.0.113.5\n}\n"


@pytest.mark.slow
def test_names_limits_pools_lines_and_the_side_file(tmp_path):
    (values := tmp_path / "values.yaml").write_text(VALUES)
    (tmp_path / "keepalive_py.conf").write_text(SIDE)

    ready = load(Options(template=find_template("cluster.conf.j2"), values=str(values), config_id="lb1"))

    assert ready.losses == []
    shop, other = ready.config.virtual_servers
    assert (shop.name, shop.max_connections, shop.max_connection_rate, shop.alpha) == ("shop", 100, 10, True)
    (pool,) = shop.real_servers
    assert (pool.name, pool.nameservers[0].port, pool.checks[0].target.port) == ("shop.test", 8600, 81)
    assert (other.name, other.forwarding.value, other.real_servers[0].uthreshold) == (None, "FNAT", 5)
    assert (ready.settings.router_id, list(ready.config.allow_lists)) == ("edge", ["office"])


@pytest.mark.slow
def test_a_side_file_that_is_not_read_is_named(tmp_path):
    (tmp_path / "site").mkdir()
    for name, text in {"own.j2": "", "site/values.yaml": "a: 1", "site/keepalive_py.conf": SIDE}.items():
        (tmp_path / name).write_text(text)
    ready = load(Options(template=f"{tmp_path}/own.j2", values=f"{tmp_path}/site/values.yaml"))
    assert "keepalive_py.conf is not read" in ready.remarks[-1]


def render(directory, text):
    (directory / "t.j2").write_text(text)
    (directory / "v.yaml").write_text("path:\n")
    return rendered(f"{directory}/t.j2", f"{directory}/v.yaml", "lb1")


@pytest.mark.parametrize(
    "expression",
    [
        "path",
        "'/' ~ path",
        "path | lower",
        "path | conf_word",
        "[path] | join",
        "'%s' % path",
        "'{}'.format(path)",
    ],
)
def test_an_empty_value_is_reported_at_its_line(tmp_path, expression):
    (error,) = render(tmp_path, f"url {{\npath {{{{ {expression} }}}}\n}}\n").warnings
    assert (error.subject.line, error.summary.partition(":")[0]) == (2, "a value is empty")


def test_comments_conditions_and_defaults_take_an_empty_value(tmp_path):
    text = "{{ path | default('/', true) }} {{ path is none }} {{ 7 % 4 }} #{{ path }}"
    assert render(tmp_path, text).text == "/ True 3 #"


@pytest.mark.parametrize(
    "text",
    ["{{ path | replace('None', '') }}", "{% set p = path | string %}{{ p if p != 'None' else '' }}"],
)
def test_a_template_may_deal_with_the_word_itself(tmp_path, text):
    result = render(tmp_path, f"none /{text}")
    assert (result.text, result.warnings) == ("none /", [])


@pytest.mark.slow
def test_a_node_starts_with_an_empty_value_that_render_and_reloads_refuse(tmp_path, capsys):
    template, values = render(tmp_path, "global_defs {\nrouter_id {{ path | lower }}\n}\n").files
    options = Options(template=template, values=values, strict=True)
    empty = load_at_start(options)
    assert (start_blocker(options, empty), empty.settings.router_id) == ("", "none")
    assert not validate_reload(options, empty, empty).refusal

    for command, status in {"render": 1, "check": 0}.items():  # a rendered unit starts only after `check`
        assert ctl.main(["config", command, "-t", template, "-v", values]) == status
        assert "a value is empty" in "".join(capsys.readouterr())
    (tmp_path / "v.yaml").write_text("path: lb1\n")
    assert "a value is empty" in validate_reload(options, load(options), empty).refusal


async def test_a_rollback_outlasts_an_upgrade_of_the_bundled_template(tmp_path):
    former = tmp_path / "keepalive_py/sources/templates/cluster.conf.j2"
    former.parent.mkdir(parents=True)
    former.write_text("global_defs {\nrouter_id good\n}\n")
    (values := tmp_path / "values.yaml").write_text(VALUES)
    (side := tmp_path / "keepalive_py.conf").write_text(SIDE)
    state = f"{tmp_path}/state"
    old = Options(template=str(former), values=str(values), config_id="lb1", state_directory=state)
    new = replace(old, template=find_template("cluster.conf.j2"))
    history = ConfigHistory(state_directory(old), 10)
    await history.save(load(old), 1.0)
    values.write_text(VALUES + "# a harmful edit\n")
    digest = load(old).capture.digest_without_pools(state)
    state_directory(old).save(PIN, {"generation": 1, "digest": digest})  # as 0.6.0 does

    upgraded = load_at_start(new)
    assert (upgraded.generation, upgraded.settings.router_id) == (1, "good")
    history.recall(upgraded.instead_of, lambda texts: load(new, texts))
    assert (state_directory(old).names("config"), load_at_start(new).generation) == (
        ["1.files.json", "1.json", "held.json"],
        1,
    )
    values.write_text(VALUES)
    side.unlink()  # which the generation has not read
    assert load_at_start(new).generation == 0
