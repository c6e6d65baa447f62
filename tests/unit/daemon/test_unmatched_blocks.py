"""What a reload does with a block of the side file that matches no service of the main file."""

import pytest

from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import validate_reload

LIST = "allow_address_group office {\n 10.7.0.0/16\n}\n"
ATTACHED = "waddr_group_name office"
SERVER = "real_server 10.0.0.1 80 {\n}"
EXTENSIONS = {
    "a list": ATTACHED,
    "a list for a protocol": f"protocol TCP\n{ATTACHED}",
    "a list and a backup": f"{ATTACHED}\nbackup_real_server 10.0.0.9 80 {{\n}}",
    "a list and a server": f"protocol TCP\n{ATTACHED}\n{SERVER}",
    "a setting": "slow_start 60",
    "a backup": "backup_real_server 10.0.0.9 80 {\n}",
}
ALLOW_EMPTY = "global_defs {\n allow_empty\n}\n"


def block(port, *lines):
    return f"virtual_server 192.0.2.10 {port} {{\n" + "".join(f"{line}\n" for line in lines) + "}\n"


def service(port, *lines, protocol="TCP", servers=SERVER):
    return block(port, "lb_algo rr", "lb_kind NAT", f"protocol {protocol}", servers, *lines)


@pytest.fixture
def verdict(tmp_path):
    def judge(before, after):
        """Each argument has the texts of the main file and of the side file."""
        options = Options(config_file=str(tmp_path / "keepalived.conf"))
        loaded = []
        for main, side in (before, after):
            (tmp_path / "keepalived.conf").write_text(service(22) + main)
            (tmp_path / "keepalive_py.conf").write_text(LIST + side)
            loaded.append(load(options, known=loaded[0].known if loaded else KnownBlocks()))
        validation = validate_reload(options, *loaded)
        refusal = validation.refusal
        if not refusal:
            return "applied"
        assert "matches no virtual server of the main file" in refusal
        return "damaged" if validation.damage else "refused"

    return judge


@pytest.mark.parametrize("defaults", ["", ALLOW_EMPTY])
@pytest.mark.parametrize("name", EXTENSIONS)
def test_a_first_line_that_changes_in_one_file_is_damage(verdict, name, defaults):
    def files(main_port, side_port):
        return defaults + service(main_port), block(side_port, EXTENSIONS[name])

    assert verdict(files(80, 80), files(81, 80)) == "damaged"
    assert verdict(files(80, 80), files(80, 81)) == "damaged"
    assert verdict(files(80, 80), files(81, 81)) == "applied"


def test_another_protocol_in_one_file_is_damage(verdict):
    side = block(80, "protocol TCP", ATTACHED)
    assert verdict((service(80), side), (service(80, protocol="UDP"), side)) == "damaged"
    assert verdict((service(80), side), (service(80), side.replace("TCP", "UDP"))) == "damaged"


def test_a_new_extension_with_a_typo_is_damage(verdict):
    assert verdict((service(80), ""), (service(80), block(8, ATTACHED))) == "damaged"
    assert verdict((service(80), ""), (service(80), block(8, ATTACHED, SERVER))) == "damaged"


@pytest.mark.parametrize("name", ["a list", "a list for a protocol", "a list and a backup", "a setting"])
def test_a_service_may_be_removed_if_none_is_added(verdict, name):
    side = block(80, EXTENSIONS[name])
    assert verdict((service(80), side), ("", side)) == "applied"
    assert verdict((service(80), side), (service(81, servers=""), side)) != "applied"
    assert verdict(("", side), (service(81), side)) == "applied"


def test_one_of_two_protocols_may_be_removed(verdict):
    side, udp = block(80, "protocol TCP", ATTACHED), service(80, protocol="UDP")
    assert verdict((service(80) + udp, side), (udp, side)) == "applied"


def test_an_address_that_moves_into_a_group_counts_as_added(verdict):
    def group(*ports):
        lines = "".join(f"192.0.2.10 {port}\n" for port in ports)
        return f"virtual_server_group g {{\n{lines}}}\n" + service(0).replace("192.0.2.10 0", "group g")

    side = block(80, ATTACHED)
    assert verdict((service(80) + group(90), side), (group(90, 80), side)) == "damaged"


def test_a_whole_service_may_move_into_the_side_file_or_begin_there(verdict):
    before = service(80), block(80, ATTACHED)
    assert verdict(before, (service(81), service(80, ATTACHED))) == "applied"
    assert verdict(before, (service(80), block(80, ATTACHED) + service(81))) == "applied"
    assert (
        verdict(before, (service(80), block(80, ATTACHED) + block(81, "protocol TCP", SERVER))) == "applied"
    )
