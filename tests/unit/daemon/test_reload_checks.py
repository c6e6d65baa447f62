"""What a reload may take away, and whose services these are."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from daemon_rig import config_of, virtual_server

from keepalive_py.config.build import SIDE_FILE
from keepalive_py.config.reasons import ReasonKind, reasons_of
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.daemon.reload.reload_checks import removal_limit_exceeded, validate_reload
from keepalive_py.daemon.reload.removals import Removals, removals
from keepalive_py.dataplane.service_ownership import keys_of, owned_before, remember_owned
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format

ONE = virtual_server("192.0.2.1", "192.0.2.2")
TWO = virtual_server("192.0.2.3", "192.0.2.4", address="10.0.0.2")
GROUP = """
virtual_server_group web {
 10.1.0.1 80
 10.1.0.2 80
 fwmark 7
}
virtual_server group web {
 lb_algo rr
 lb_kind NAT
 protocol TCP
 real_server 192.0.2.9 80 {
 }
}
"""
MARKS = """
virtual_server fwmark 3 {
 ip_family inet6
 lb_algo rr
 lb_kind NAT
 real_server 2001:db8::1 80 {
 }
}
"""
MISC = """
  MISC_CHECK {{
   misc_path {}
  }}
"""


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (ONE + TWO, ONE + TWO, (0, 2, 0, 4)),
        (ONE + TWO, TWO, (1, 2, 2, 4)),
        (ONE, ONE + TWO, (0, 1, 0, 2)),
        (ONE, virtual_server("192.0.2.2", "192.0.2.7"), (0, 1, 1, 2)),
        (GROUP, GROUP.replace(" 10.1.0.2 80\n", ""), (1, 3, 0, 1)),
        (ONE, "", (1, 1, 2, 2)),
        ("", ONE, (0, 0, 0, 0)),
    ],
)
def test_what_would_go(old: str, new: str, expected: tuple[int, int, int, int]) -> None:
    assert removals(config_of(old), config_of(new)) == Removals(*expected)


@pytest.mark.parametrize(("limit", "held"), [(None, False), (49.9, True), (50.0, False), (100.0, False)])
def test_the_limit_may_be_reached_and_not_passed(limit: float | None, held: bool) -> None:
    before, after = LoadedConfig(config_of(ONE + TWO), ()), LoadedConfig(config_of(ONE), ())
    found = removal_limit_exceeded(Options(max_removals=limit), before, after)
    assert (found is not None) is held


def test_services_of_ours_are_remembered(tmp_path: Path) -> None:
    directory = StateDirectory(str(tmp_path))
    assert owned_before(directory) == []
    keys = keys_of(config_of(ONE + GROUP + MARKS), config_of(ONE))
    assert [str(key) for key in keys] == [
        "TCP 10.0.0.1:80", "TCP 10.1.0.1:80", "TCP 10.1.0.2:80", "FWM 7", "FWM 3 IPv6",
    ]  # fmt: skip
    remember_owned(directory, keys)
    assert owned_before(directory) == keys
    directory.save(Format("owned_services.json", 2), {"services": [{"protocol": "TCP"}]})
    assert owned_before(directory) == []


@pytest.fixture
def read(tmp_path: Path) -> Callable[[], LoadedConfig]:
    """The files of a small balancer, read as they are."""
    (tmp_path / "lb.conf").write_text(f"include web.conf\ninclude conf.d/*.conf\n{ONE}")
    (tmp_path / "web.conf").write_text(TWO)
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/mail.conf").write_text(GROUP)
    (tmp_path / SIDE_FILE).write_text("reconcile {\n drift report\n}\n")
    return lambda: load(Options(config_file=str(tmp_path / "lb.conf")))


def emptied(path: Path) -> None:
    path.write_text("\n")


def turned_directory(path: Path) -> None:
    path.unlink()
    path.mkdir()


@pytest.mark.parametrize(
    ("mishap", "name", "why"),
    [
        (Path.unlink, "web.conf", "{0}/lb.conf: Line 1) no such file: web.conf"),
        (turned_directory, "web.conf", "{0}/web.conf: a directory"),
        (emptied, "web.conf", "{0}/web.conf is empty"),
        (emptied, "lb.conf", "{0}/lb.conf is empty"),
        (shutil.rmtree, "conf.d", "{0}/lb.conf: Line 2) no such file: conf.d/*.conf"),
        (turned_directory, "conf.d/mail.conf", "{0}/conf.d/mail.conf: a directory"),
        (turned_directory, SIDE_FILE, "{0}/keepalive_py.conf: a directory"),
        (emptied, SIDE_FILE, "{0}/keepalive_py.conf is empty"),
    ],
)
def test_a_mishap_with_a_file_takes_nothing_away(
    mishap: Callable[[Path], None], name: str, why: str, read: Callable[[], LoadedConfig], tmp_path: Path
) -> None:
    """Where keepalived goes on without what such a file held."""
    before = read()
    assert validate_reload(Options(), before, before).refusal == ""
    mishap(tmp_path / name)
    after = read()
    assert why.format(tmp_path) in validate_reload(Options(), before, after).refusal
    assert validate_reload(Options(), after, after).refusal in ("", "there is no configuration to run")


def test_a_file_that_says_nothing_on_purpose_may_follow(
    read: Callable[[], LoadedConfig], tmp_path: Path
) -> None:
    before = read()
    (tmp_path / "web.conf").write_text("# nothing here\n")
    (tmp_path / "conf.d/mail.conf").unlink()  # no longer matched: it was taken away
    after = read()
    assert validate_reload(Options(), before, after).refusal == ""
    assert after.config is not None
    assert len(after.config.virtual_servers) == 1


def test_a_group_that_is_not_there_is_a_new_mistake(read: Callable[[], LoadedConfig], tmp_path: Path) -> None:
    before = read()
    (tmp_path / "conf.d/mail.conf").write_text(GROUP.replace("server group web", "server group wbe"))
    assert "there is no virtual_server_group wbe" in validate_reload(Options(), before, read()).refusal


def test_a_check_is_not_lost_with_its_script(tmp_path: Path) -> None:
    script = tmp_path / "check.sh"
    script.write_text("#!/bin/sh\n")
    script.chmod(0o755)
    text = ONE.replace("real_server 192.0.2.1 80 {", f"real_server 192.0.2.1 80 {{\n{MISC.format(script)}")
    (tmp_path / "lb.conf").write_text(text)
    options = Options(config_file=str(tmp_path / "lb.conf"))
    before = load(options)
    script.unlink()
    after = load(options)
    assert (
        validate_reload(options, before, after).refusal
        == f"a check would be lost: Disabling misc script '{script}' since not found/accessible"
    )
    assert validate_reload(options, after, after).refusal == ""


def test_emptied_pools_count_although_their_services_stay():
    servers = [f"192.0.2.{number}" for number in range(1, 11)]
    before = LoadedConfig(config_of(virtual_server(*servers) + TWO), ())
    after = LoadedConfig(config_of(virtual_server(servers[0]) + TWO), ())
    assert removal_limit_exceeded(Options(max_removals=74), before, after).removals == Removals(0, 2, 9, 12)
    assert removal_limit_exceeded(Options(max_removals=75), before, after) is None


def refusal(tmp_path, before, after):
    options, loaded = Options(config_file=str(tmp_path / "lb.conf")), []
    for text in (before, after):
        (tmp_path / "lb.conf").write_text(text)
        loaded.append(load(options))
    assert loaded[0].errors
    return validate_reload(options, *loaded).refusal


def pool(count, old="retry 0", new="nb_get_retry 3", address="10.0.0.1"):
    return virtual_server(*(f"192.0.2.{number + 1}" for number in range(count)), address=address).replace(
        old, new
    )


@pytest.mark.parametrize("count", [1, 50, 70])
@pytest.mark.parametrize(
    "change",
    [
        ("retry 0", "nb_get_retry 3"),
        ("delay_loop 60", "delay_loop 5s"),
        ("protocol TCP", ""),
        ("TCP_CHECK {", "HTTP_GET {\nurl {\npath /\n}\nnb_get_retry 3\nnb_sock_retry 2"),
    ],
)
def test_more_servers_may_have_the_mistakes_of_the_running_ones(tmp_path, change, count):
    more = pool(count + 1, *change) + pool(1, *change, address="10.0.0.2")
    assert refusal(tmp_path, pool(count, *change), more) == ""


@pytest.mark.parametrize("count", [1, 70])
def test_another_word_is_new_also_behind_many_old_ones(tmp_path, count):
    after = pool(count) + pool(1, new="retyr 3", address="10.0.0.2")
    assert "`retyr` is not a keyword" in refusal(tmp_path, pool(count), after)


def test_one_more_check_that_is_lost_is_new(tmp_path):
    change = ("TCP_CHECK", "HTTP_GET")
    assert "has no url" in refusal(tmp_path, pool(1, *change), pool(2, *change))


@pytest.mark.parametrize("name", ["web.conf", "conf.d/mail.conf", SIDE_FILE])
def test_a_link_to_dev_null_switches_a_file_off(read, tmp_path, name):
    before = read()
    (tmp_path / name).unlink()
    (tmp_path / name).symlink_to("/dev/null")
    after = read()
    assert (validate_reload(Options(), before, after).refusal, after.losses) == ("", [])
    assert after.config != before.config


def test_the_side_file_may_go_unless_that_opens_a_service(read, tmp_path):
    plain = read()
    (tmp_path / SIDE_FILE).write_text(
        "allow_address_group a {\n10.7.0.1\n}\nvirtual_server 10.0.0.1 80 {\nwaddr_group_name a\n}\n"
    )
    guarded = read()
    (tmp_path / SIDE_FILE).unlink()
    assert validate_reload(Options(), plain, read()).refusal == ""
    assert "would admit all clients" in validate_reload(Options(), guarded, read()).refusal


def test_a_confirmation_overrules_a_loss_on_this_host_but_no_blocker(read):
    arguments = Options(), read(), read()
    assert validate_reload(*arguments, reasons_of(ReasonKind.HOST_LOSS, "lost")).refusal == "lost"
    for kind, refusal in ((ReasonKind.HOST_LOSS, ""), (ReasonKind.BLOCKER, "taken")):
        reasons = reasons_of(kind, "taken")
        assert validate_reload(*arguments, reasons).confirmed(reasons).refusal == refusal


def test_a_refusal_has_the_reasons_of_every_sort(read, tmp_path):
    before = read()
    instance = "vrrp_instance a {\ninterface eht0\nvirtual_router_id 1\nowner_team web\n}\n"
    (tmp_path / "lb.conf").write_text(instance + ONE)
    arguments = (
        Options(max_removals=10),
        before,
        read(),
        reasons_of(ReasonKind.HOST_LOSS, "first lack", "second lack"),
    )
    verdict = validate_reload(*arguments)
    for words in ("owner_team", "eht0", "first lack", "second lack", "would be removed"):
        assert words in verdict.refusal
    for hidden in verdict.reasons:
        shown = set(verdict.reasons) - {hidden}
        assert verdict.confirmed(shown).refusal
    assert not verdict.confirmed(verdict.reasons).refusal
