"""The read-only views of a configuration: VRRP, plain values, and copies without secrets."""

import copy
import dataclasses
import json
import pickle
from pathlib import Path
from typing import get_args

import pytest
from work import Calls

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli import ctl
from keepalive_py.library import CheckKind, ConfigError, Tracker, diff, lint, load

EVERYTHING = Path(__file__).parents[1] / "lab/everything.conf"
TEXT = """\
vrrp_script alive {
    script "/bin/test -e /run/ok"
    interval 2
    weight -20
}
vrrp_sync_group both {
    group { web db }
    track_script { alive weight 5 reverse }
    sync_group_tracking_weight
}
vrrp_instance web {
    state MASTER
    priority 150
    interface eth0
    virtual_router_id 51
    authentication {
        auth_type PASS
        auth_pass hunter2
    }
    unicast_src_ip 10.0.0.1
    unicast_peer { 10.0.0.2 min_ttl 255 }
    virtual_ipaddress { 192.0.2.10/24 label eth0:web }
    virtual_ipaddress_excluded { 2001:db8::10 dev eth1 }
    virtual_routes { 10.9.0.0/16 via 192.0.2.1 dev eth0 }
    virtual_rules { from 192.0.2.10 table 7 priority 9 }
    track_script { alive }
    track_interface { eth2 }
}
vrrp_instance db {
    interface eth0
    virtual_router_id 52
    virtual_ipaddress { 192.0.2.20 }
}
virtual_server 192.0.2.10 80 {
    lb_algo rr
    lb_kind NAT
    protocol TCP
    sorry_server 10.0.0.99 80
    real_server 10.0.0.11 80 {
        notify_up "/bin/echo is up" root
        HTTP_GET {
            retry 2
            http_header "Authorization: hunter2"
            url {
                path "/a b"
                regex "O K\\\\d"
                status_code 200 204
            }
        }
        MISC_CHECK { misc_path "/bin/true -h db" }
        REDIS_CHECK { password hunter2 }
    }
}
"""


@pytest.fixture
def file(tmp_path):
    (tmp_path / "keepalived.conf").write_text(TEXT)
    return tmp_path / "keepalived.conf"


def test_an_instance_has_its_addresses_peers_routes_and_trackers(file):
    configuration = load(file)
    web, db = configuration.vrrp_instances
    assert configuration.vrrp_instance("web") is web
    assert (web.state, web.priority, web.interface, web.virtual_router_id) == ("MASTER", 150, "eth0", 51)
    assert (db.state, db.priority, db.sync_group, db.file, db.line) == ("BACKUP", 100, "both", str(file), 29)
    assert [(str(each), each.interface, each.is_excluded) for each in web.addresses] == [
        ("192.0.2.10/24", "eth0", False),
        ("2001:db8::10/128", "eth1", True),
    ]
    assert web.peers == ("10.0.0.2",)
    assert web.routes == ("10.9.0.0/16 via 192.0.2.1 dev eth0",)
    assert web.rules == ("from 192.0.2.10 table 7 priority 9",)
    assert web.trackers == (
        Tracker(kind="interface", name="eth2", weight=0, reverse=False),
        Tracker(kind="script", name="alive", weight=-20, reverse=False),
    )
    assert web.settings["virtual_ipaddress"] == ("192.0.2.10/24 label eth0:web",)
    with pytest.raises(LookupError, match="wbe"):
        configuration.vrrp_instance("wbe")


def test_sync_groups_and_scripts(file):
    configuration = load(file)
    (group,) = configuration.sync_groups
    (script,) = configuration.vrrp_scripts
    assert (group.name, group.instances) == ("both", ("web", "db"))
    assert group.trackers == (Tracker(kind="script", name="alive", weight=5, reverse=True),)
    assert (script.name, script.command, script.interval) == ("alive", "/bin/test -e /run/ok", 2)


def test_settings_lack_the_quotes_of_the_file(file):
    (service,) = load(file).virtual_servers
    (server,) = service.real_servers
    web, script, _ = server.checks
    url = web.settings["url"][0]
    assert (url["path"], url["regex"], url["status_code"]) == ("/a b", "O K\\d", "200 204")
    assert script.settings["misc_path"] == "/bin/true -h db"
    assert server.settings["notify_up"] == ("/bin/echo is up", "root")
    assert service.settings["sorry_server"] == "10.0.0.99 80"


def test_fall_is_one_more_than_retry(file, capsys):
    check = load(file).virtual_servers[0].real_servers[0].checks[0]
    assert (check.settings["retry"], check.settings["fall"]) == (2, 3)
    assert ctl.main(["config", "export", str(file)]) == 0
    exported = json.loads(capsys.readouterr().out)
    assert exported["virtual_server"][0]["real_server"][0]["HTTP_GET"][0]["fall"] == 3


def test_a_configuration_converts_to_json_without_secrets(file):
    text = json.dumps(dataclasses.asdict(load(file)))
    assert "hunter2" not in text
    plain = json.loads(text)
    assert plain["vrrp_instances"][0]["settings"]["authentication"]["auth_type"] == "PASS"
    assert plain["virtual_servers"][0]["real_servers"][0]["checks"][0]["settings"]["url"][0]["path"] == "/a b"


def test_a_pickle_has_the_blocks_but_no_secrets(file):
    configuration = load(file)
    assert b"hunter2" not in pickle.dumps(configuration)
    restored = pickle.loads(pickle.dumps(configuration))
    assert restored.vrrp_instances == configuration.vrrp_instances
    assert restored.virtual_server("192.0.2.10:80") == configuration.virtual_servers[0]
    with pytest.raises(TypeError, match="read-only"):
        restored.vrrp_instances[0].settings["priority"] = 1
    with pytest.raises(ConfigError, match="load the files again"):
        lint(restored)
    assert diff(configuration, copy.deepcopy(configuration)) == []


def test_every_kind_of_block_can_be_copied():
    configuration = load(EVERYTHING, strict=False)
    assert json.dumps(dataclasses.asdict(configuration))
    assert pickle.loads(pickle.dumps(configuration)).virtual_servers == configuration.virtual_servers


def test_the_type_of_a_kind_has_every_check():
    assert get_args(CheckKind) == tuple(REGISTRY)


def test_a_lookup_costs_the_same_among_many_services(tmp_path):
    calls = []
    for count in (2, 200):
        service = "virtual_server 192.0.2.{0} 80 {{\n name s{0}\n protocol TCP\n lb_kind NAT\n lb_algo rr\n"
        service += " real_server 10.0.0.1 80 {{\n }}\n}}\n"
        (tmp_path / "many.conf").write_text("".join(map(service.format, range(1, count + 1))))
        config = load(tmp_path / "many.conf")
        assert config.virtual_server("s2") is config.virtual_server("192.0.2.2:80")
        with Calls() as work:
            config.virtual_server("192.0.2.2:80")
        calls.append(work.count)
    assert calls[0] == calls[1]


def test_a_setting_is_found_by_each_spelling_and_listed_by_one(tmp_path):
    file = tmp_path / "keepalived.conf"
    file.write_text(
        "virtual_server 192.0.2.10 80 {\nprotocol TCP\nlvs_method DR\nlvs_sched wrr\n"
        "real_server 10.0.0.1 80 {\nHTTP_GET {\nfall 3\nurl {\npath /\n}\n}\n}\n}\n"
    )
    (service,) = load(file).virtual_servers
    for settings in (service.settings, pickle.loads(pickle.dumps(service.settings))):  # noqa: S301
        assert settings["lvs_method"] == settings["lb_kind"] == "DR"
        assert settings.get("lvs_sched") == "wrr"
        assert "lvs_method" in settings
        assert "lvs_method" not in list(settings)
        assert settings.get("lvs_methods") is None
    check = service.real_servers[0].checks[0].settings
    assert (check["fall"], check["retry"], check["nb_get_retry"]) == (3, 2, 2)
