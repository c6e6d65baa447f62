"""A reload refuses an edit exactly if it loses something."""

import pytest

from keepalive_py.cli.config_test import config_test
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import rejection_reason

SERVER = "real_server 10.0.0.1 80 {\nweight 3\nTCP_CHECK {\nretry 2\n}\n}\n"
TEXT = (
    "global_defs {\nrouter_id a\n}\n"
    "vrrp_instance V {\nstate BACKUP\ninterface lo\nvirtual_router_id 1\npriority 100\nadvert_int 1\n"
    "authentication {\nauth_type PASS\nauth_pass 12345678\n}\nvirtual_ipaddress {\n192.0.2.1/24\n}\n}\n"
    f"virtual_server 192.0.2.1 80 {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\ndelay_loop 6\n{SERVER}}}\n"
)


@pytest.fixture
def refusal(tmp_path):
    def judge(before, after, **more):
        options, loaded = Options(config_file=str(tmp_path / "lb.conf"), **more), []
        for text in (before, after):
            (tmp_path / "lb.conf").write_text(text)
            loaded.append(load(options))
        return rejection_reason(options, *loaded)

    return judge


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
        ("protocol TCP", "", "the running TCP service would be lost"),
        ("real_server", "backup_real_server", "has no real servers"),
        (SERVER + "}", "", "missing at the end"),
    ],
)
def test_a_loss_is_refused(refusal, old, new, why):
    assert why in refusal(TEXT, TEXT.replace(old, new))


def test_a_number_that_did_not_count_may_change(refusal):
    assert refusal(TEXT.replace("100", "100;"), TEXT.replace("100", "110;")) == ""
    assert "`high`" in refusal(TEXT.replace("100", "100;"), TEXT.replace("100", "high"))


def test_a_second_server_with_the_same_bad_port_is_a_new_loss(refusal):
    bad = SERVER.replace("80", "8o")
    assert "`8o`" in refusal(TEXT.replace(SERVER, SERVER + bad), TEXT.replace(SERVER, bad + bad))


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
