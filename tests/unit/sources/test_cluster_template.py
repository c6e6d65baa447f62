"""The bundled template reaches the whole language, and no template writes `None`."""

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.sources.rendered import find_template
from keepalive_py.sources.template import rendered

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
def test_an_empty_value_is_an_error_at_its_line(tmp_path, expression):
    error = render(tmp_path, f"url {{\npath {{{{ {expression} }}}}\n}}\n").error
    assert (error.subject.line, error.summary.partition(":")[0]) == (2, "a value is empty")


def test_comments_conditions_and_defaults_take_an_empty_value(tmp_path):
    text = "{{ path | default('/', true) }} {{ path is none }} {{ 7 % 4 }} #{{ path }}"
    assert render(tmp_path, text).text == "/ True 3 #"
