"""A reload refuses an edit exactly if it loses something."""

import pytest

from keepalive_py.cli.config_test import config_test
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import validate_reload

SERVER = "real_server 10.0.0.1 80 {\nweight 3\nTCP_CHECK {\nretry 2\n}\n}\n"
TEXT = (
    "global_defs {\nrouter_id a\n}\n"
    "vrrp_instance V {\nstate BACKUP\ninterface lo\nvirtual_router_id 1\npriority 100\nadvert_int 1\n"
    "authentication {\nauth_type PASS\nauth_pass 12345678\n}\nvirtual_ipaddress {\n192.0.2.1/24\n}\n}\n"
    f"virtual_server 192.0.2.1 80 {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\ndelay_loop 6\n{SERVER}}}\n"
)


@pytest.fixture
def refusal(tmp_path):
    def ask(before, after, **more):
        options, loaded = Options(config_file=str(tmp_path / "lb.conf"), **more), []
        for text in (before, after):
            (tmp_path / "lb.conf").write_text(text)
            loaded.append(load(options))
        return validate_reload(options, *loaded).refusal

    return ask


@pytest.mark.parametrize(
    "edit",
    [
        ("delay_loop 6", "nat_mask 255.255.255.0"),
        ("delay_loop 6", "persistence_timeout 0"),
        ("delay_loop 6", "delay_loop 6;"),
        ("delay_loop 6", "// every six seconds"),
        ("delay_loop 6", "virtualhost a\nvirtualhost a"),
        ("retry 2", "nb_get_retry 3"),
        ("router_id a", "lvs_id a"),
        ("lb_kind NAT", ""),
        ("priority 100", "priority 100;"),
        ("advert_int 1", "advert_int 1;"),
        ("weight 3", "weight 4;"),
        ("10.0.0.1 80", "10.0.0.1 80;"),
        ("BACKUP", "SLAVE"),
        ("12345678", "123456789"),
        ("/24", "/24;"),
        (SERVER, ""),
    ],
)
def test_an_error_that_loses_nothing_is_refused_only_with_strict(refusal, edit):
    assert refusal(TEXT, TEXT.replace(*edit)) == ""
    assert "--strict" in refusal(TEXT, TEXT.replace(*edit), strict=True)


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ("weight 3", "wieght 3", "did you mean `weight`"),
        ("weight 3", "weight 1O", "`1O` is not a number"),
        ("priority 100", "priority 150;", "`150;` is not a number"),
        ("advert_int 1", "advert_int 2;", "`2;` is not a number"),
        ("advert_int 1", "track_script {\nnone\n}", "there is no vrrp_script `none`"),
        ("BACKUP", "master", "not a state"),
        ("10.0.0.1", "10.0.0.300", "not an IP address"),
        ("10.0.0.1 80", "10.0.0.1 8O", "`8O` is not a number"),
        ("delay_loop 6", "sorry_server 10.0.0.9 80-89", "`80-89` is not a number"),
        ("protocol TCP", "", "the running TCP service would be lost"),
        ("delay_loop 6", "quorum 50%", "`50%` is not a number"),
        ("delay_loop 6", "delay_loop 500 ms", "write only the number, in s"),
        ("delay_loop 6", "inhibit_on_failure false", "switches it on"),
        ("10.0.0.1 80", "10.0.0.1 80 backup", "ignores `backup`"),
        ("10.0.0.1 80", "10.0.0.1-5 80", "one address here"),
        ("10.0.0.1 80", "10.0.0.0/24 80", "one address here"),
        ("advert_int 1", "advert_int 0.5", "rounded"),
        ("interface lo", "interface ol", "Line 4) the interface ol"),
        ("/24", "/24 dev ol", "the interface ol"),
        ("router_id a", "script_user nonexistent", "the account nonexistent"),
        ("retry 2", "bind_if ol", "the interface ol (bind_if)"),
        ("weight 3", "notify_up /etc/passwd", "the script /etc/passwd cannot run"),
        ("global_defs", "SSL {\nca /nonexistent\n}\nglobal_defs", "the file /nonexistent"),
        ("global_defs", "track_file f {\nfile /nonexistent\n}\nglobal_defs", "without init_file"),
        ("global_defs", "bfd_instance b {\nneighbor_ip ::1\nmin_rx 10s\n}\nglobal_defs", "`10s`"),
        ("real_server", "backup_real_server", "has no real servers"),
        (SERVER + "}", "", "missing at the end"),
    ],
)
def test_a_loss_is_refused(refusal, old, new, why):
    assert why in refusal(TEXT, TEXT.replace(old, new))


@pytest.mark.parametrize(
    "edit",
    [
        ("delay_loop 6", "delay_loop 7 seconds"),
        ("delay_loop 6", "alpha True"),
        ("10.0.0.1 80", "10.0.0.1/24 80"),
        ("advert_int 1", "use_vmac\nvirtual_ipaddress {\n192.0.2.2 dev vrrp.1\n}"),
        ("router_id a", "dynamic_interfaces allow_if_changes\nlvs_sync_daemon later"),
    ],
)
def test_text_that_runs_as_it_is_meant_is_applied(refusal, edit):
    assert refusal(TEXT, TEXT.replace(*edit)) == ""


def test_what_the_running_file_names_may_be_missing(refusal):
    text = TEXT.replace("interface lo", "interface gone").replace("weight 3", "notify_up /nonexistent")
    assert refusal(text, text.replace("/24", "/24 dev gone")) == ""


def test_one_of_many_blocks_with_a_loss_may_go(refusal):
    block = "vrrp_instance V{0} {{\ninterface lo\nvirtual_router_id {0}\nadvert_int 1.5\n}}\n"
    blocks = list(map(block.format, range(1, 60)))
    assert refusal("".join(blocks), "".join(blocks[1:])) == ""


def test_a_new_kind_of_warning_is_a_loss():
    assert Diagnostic(Severity.WARNING, "unheard-of", "").is_loss


@pytest.mark.parametrize(
    ("absent", "why"),
    [
        ("lb_kind DR", "from DR to NAT"),
        ("10.7.0.0/16", "has no lines"),
        ("10.8.0.2", "would turn to multicast"),
        ("waddr_group_name a", ""),
        ("unicast_peer {\n10.8.0.2\n}", ""),
        (SERVER, ""),
    ],
)
def test_absence_does_not_change_the_nature_of_a_service(refusal, absent, why):
    text = "allow_address_group a {\n10.7.0.0/16\n}\n" + TEXT.replace("NAT", "DR\nwaddr_group_name a")
    text = text.replace("advert_int 1", "unicast_peer {\n10.8.0.2\n}\ntrack_service {\n192.0.2.1:80\n}")
    found = refusal(text, text.replace(absent, ""))
    assert why in found if why else found == ""


def test_a_number_that_did_not_count_may_change(refusal):
    assert refusal(TEXT.replace("100", "100;"), TEXT.replace("100", "110;")) == ""
    assert "`high`" in refusal(TEXT.replace("100", "100;"), TEXT.replace("100", "high"))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("10.0.0.1 80", "10.0.0.1 PORT"),
        ("10.0.0.1 80", "10.0.0.1/24 PORT"),
        ("192.0.2.1 80", "192.0.2.1 PORT"),
        ("delay_loop 6", "sorry_server 10.0.0.9 PORT"),
        ("router_id a", "smtp_server 10.0.0.9 PORT"),
        (
            "virtual_server 192.0.2.1 80",
            "virtual_server_group g {\n192.0.2.1 PORT\n}\nvirtual_server group g",
        ),
    ],
)
def test_a_port_is_its_leading_digits_unless_they_are_0(tmp_path, old, new):
    def read(port):
        (tmp_path / "lb.conf").write_text(TEXT.replace(old, new.replace("PORT", port)))
        return load(Options(config_file=str(tmp_path / "lb.conf"))).config

    assert read("81;") == read("81,") == read("81") != read("82")
    assert read("0x51") == read("high")


@pytest.mark.parametrize("port", ["8o", "o8"])
def test_a_second_server_with_the_same_bad_port_is_a_new_loss(refusal, port):
    bad, other = SERVER.replace("80", port), SERVER.replace(".1 80", f".2 {port}")
    assert f"`{port}`" in refusal(TEXT.replace(SERVER, SERVER + other), TEXT.replace(SERVER, bad + other))


def test_a_loss_is_found_behind_many_harmless_lines(refusal):
    many = TEXT.replace("delay_loop 6", "nat_mask 255.0.0.0\n" * 70)
    assert refusal(TEXT, many) == ""
    assert "wieght" in refusal(TEXT, many.replace("weight", "wieght"))


def test_the_config_test_has_one_line_for_all_extensions(tmp_path, capsys):
    options = Options(config_file=str(tmp_path / "lb.conf"))
    for more, expected in (
        ("", ""),
        ("slow_start 9\nrise 2", "note: keepalived does not know `slow_start`, `rise`\n"),
    ):
        (tmp_path / "lb.conf").write_text(TEXT.replace("delay_loop 6", more))
        assert (config_test(options), capsys.readouterr().err) == (0, expected)


def test_the_test_names_our_own_keywords_in_one_note(tmp_path, capsys):
    path = tmp_path / "lb.conf"
    path.write_text(TEXT.replace("delay_loop 6", "name web\nmax_connections 100"))

    config_test(Options(config_file=str(path)))

    assert "note: keepalived does not know `name`, `max_connections`\n" in capsys.readouterr().err
