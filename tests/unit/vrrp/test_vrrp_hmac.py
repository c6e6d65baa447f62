"""`auth_hmac`: against adverts that keepalived 2.4.3 has sent, and the exit status of its `-t`."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.net import Family
from keepalive_py.vrrp.adverts.transport import AdvertWriter
from keepalive_py.vrrp.protocol.checks import AdvertReader, Packet
from keepalive_py.vrrp.protocol.settings import HmacSettings, Peer, RouterSettings
from keepalive_py.vrrp.protocol.states import RefusedAdvert
from keepalive_py.vrrp.protocol.trailers import next_sequence
from keepalive_py.vrrp.settings import build_settings

KEYS = ((1, bytes(range(32))), (2, b"password" * 4))
SENT_AT = 0x6B2D7E19  # in all recorded adverts
HMAC = HmacSettings(keys=KEYS, active_key=1)
GROUP, GROUP6 = ip_address("224.0.0.18"), ip_address("ff02::12")
ADDRESSES = (ip_address("10.0.0.100"), ip_address("10.0.0.101"))


def settings(**changes: Any) -> RouterSettings:
    default = RouterSettings(
        name="V", family=Family.INET, virtual_router_id=51, interface="eth0", priority=255, group=GROUP,
        addresses=ADDRESSES[:1], source=ip_address("10.0.0.1"), hmac=HMAC,
    )  # fmt: skip
    return replace(default, **changes)


VERSION_2 = settings()
VERSION_3 = settings(
    version=3, virtual_router_id=52, addresses=ADDRESSES, hmac=replace(HMAC, active_key=2, is_required=False)
)
UNICAST = settings(version=3, virtual_router_id=53, group=None, peers=(Peer(ip_address("10.0.0.2")),))
IPV6 = settings(
    version=3, virtual_router_id=54, family=Family.INET6, group=GROUP6, source=ip_address("fe80::1"),
    addresses=(ip_address("fe80::100"),),
)  # fmt: skip
RECORDED = [
    (
        VERSION_2,
        "45c0004400010000ff70d0750a000001e00000122133ff010001d5650a0000640000000000000000"
        "010100006b2d7e196a1a000069e42122832fa89418849f3b389973de",
    ),
    (
        VERSION_3,
        "45c0004000010000ff70d0790a000001e00000123134ff020064d0070a0000640a000065"
        "010200006b2d7e196c9000000a3d2d572da2adff77af1458217c7907",
    ),
    (
        UNICAST,
        "45c0003c00010000ff70a68e0a0000010a0000023135ff010064b0810a000064"
        "010100006b2d7e196c680000124731f92e4d679e496cbbfccee3263a",
    ),
    (
        IPV6,
        "3136ff01006417abfe800000000000000000000000000100"
        "010100006b2d7e196c79000073dcfb0b617adfc5faa83e539f2bdaea",
    ),
]


def packet(sender: RouterSettings, recorded: str) -> Packet:
    data = bytes.fromhex(recorded)
    start = 20 if sender.family is Family.INET else 0
    destination = sender.group or sender.peers[0].address
    assert sender.source is not None
    return Packet(sender.source, destination, 255, data[:start], data[start:])


def receiver(sender: RouterSettings) -> RouterSettings:
    """Return the settings of the other node."""
    return replace(sender, peers=(Peer(ip_address("10.0.0.1")),) if sender.peers else ())


@pytest.mark.parametrize(("sender", "recorded"), RECORDED)
def test_adverts_are_those_of_keepalived(sender: RouterSettings, recorded: str) -> None:
    advert = AdvertReader(receiver(sender)).read(packet(sender, recorded), SENT_AT + 1.0)
    assert (advert.priority, advert.addresses) == (255, sender.addresses)
    expected = bytes.fromhex(recorded)
    sequence = int.from_bytes(expected[-24:-16], "big")
    assert sender.source is not None
    ((ours, _),) = AdvertWriter(sender, sender.source).packets(255, sequence)
    checksum = slice(10, 12) if sender.family is Family.INET else slice(6, 8)  # the kernel writes it
    assert ours[: checksum.start] == expected[: checksum.start]
    assert ours[checksum.stop :] == expected[checksum.stop :]


OTHER_KEY = replace(HMAC, keys=((1, b"x" * 32),))


@pytest.mark.parametrize(
    ("changes", "clock", "counter"),
    [
        ({}, SENT_AT + 6, "auth_ext_stale"),
        ({}, SENT_AT - 6, "auth_ext_stale"),
        ({"hmac": OTHER_KEY}, SENT_AT, "auth_ext_invalid_hmac"),
        ({"hmac": replace(HMAC, keys=KEYS[1:])}, SENT_AT, "auth_ext_unknown_key"),
        ({"hmac": None}, SENT_AT, "packet_len_err"),
    ],
)
def test_refused_adverts_are_counted_by_reason(changes: Any, clock: float, counter: str) -> None:
    with pytest.raises(RefusedAdvert) as refused:
        AdvertReader(settings(**changes)).read(packet(*RECORDED[0]), clock)
    assert refused.value.counter == counter


def test_a_changed_packet_is_refused() -> None:
    recorded = RECORDED[2][1].replace("3135ff01", "3135fe01")
    with pytest.raises(RefusedAdvert) as refused:
        AdvertReader(receiver(UNICAST)).read(packet(UNICAST, recorded), SENT_AT)
    assert refused.value.counter == "auth_ext_invalid_hmac"


def test_a_stranger_with_the_key_is_no_unicast_peer() -> None:
    with pytest.raises(RefusedAdvert, match="not a unicast peer"):
        AdvertReader(UNICAST).read(packet(*RECORDED[2]), SENT_AT)


@pytest.mark.parametrize("window", [5, 0])
def test_an_advert_counts_once(window: int) -> None:
    reader = AdvertReader(settings(hmac=replace(HMAC, window=window)))
    advert = packet(*RECORDED[0])
    reader.read(advert, SENT_AT)
    with pytest.raises(RefusedAdvert) as refused:
        reader.read(advert, SENT_AT + 1)
    assert refused.value.counter == "auth_ext_replay"


def test_a_sender_whose_clock_was_set_back_is_accepted_again() -> None:
    reader = AdvertReader(VERSION_2)
    reader.sequences[ip_address("10.0.0.1")] = SENT_AT + 100 << 32
    reader.read(packet(*RECORDED[0]), SENT_AT)


def test_a_clock_that_drifts_is_a_remark_before_adverts_are_refused() -> None:
    reader = AdvertReader(VERSION_2)
    reader.read(packet(*RECORDED[0]), SENT_AT + 4)
    assert reader.notes == ("clock of 10.0.0.1 differs by 4 s; above 5 s its adverts are refused",)


def test_adverts_without_hmac_count_only_during_a_migration() -> None:
    plain, hmac = replace(VERSION_2, hmac=None), replace(HMAC, signs=False)
    assert plain.source is not None
    ((data, _),) = AdvertWriter(replace(VERSION_2, hmac=hmac), plain.source).packets(255, 1)
    advert = packet(plain, data.hex())
    with pytest.raises(RefusedAdvert) as refused:
        AdvertReader(VERSION_2).read(advert, SENT_AT)
    assert refused.value.counter == "auth_ext_missing"
    assert AdvertReader(settings(hmac=replace(HMAC, is_required=False))).read(advert, SENT_AT).priority == 255


def test_sequence_numbers_grow_also_when_the_clock_is_set_back() -> None:
    first = next_sequence(0, 1000.5, 5)
    assert first == 1000 << 32 | 1 << 31
    assert next_sequence(first, 1000.5, 5) == first + 1
    assert next_sequence(first, 998.0, 5) == first + 1
    assert next_sequence(first, 900.0, 5) == 900 << 32  # receivers would refuse the time
    assert next_sequence(first, 900.0, 0) == first + 1


# ------------------------------------------------------------ configuration

KEY = "x" * 32
GOOD = f"auth_hmac {{\n key 1 {KEY}\n active_key 1\n"
INSTANCE = """vrrp_instance V {{
 interface lo
 virtual_router_id 1
 {}
 virtual_ipaddress {{
  10.0.0.9
 }}
}}
"""


def load_instance(directory: Path, options: str) -> LoadedConfig:
    file = directory / "lb.conf"
    file.write_text("global_defs {\n dynamic_interfaces\n}\n" + INSTANCE.format(options))
    return load(Options(config_file=str(file)))


@pytest.mark.parametrize(
    ("options", "status"),  # of keepalived 2.4.3
    [
        (GOOD + "}", 0),
        (f"auth_hmac {{\n key 1 {KEY}\n}}", 5),
        ("auth_hmac {\n key 1 short\n active_key 1\n}", 5),
        ("auth_hmac {\n key 1\n active_key 1\n}", 5),
        (f"auth_hmac {{\n key 300 {KEY}\n active_key 1\n}}", 5),
        (GOOD + f" key 1 {KEY}\n}}", 5),
        (GOOD + " active_key\n}", 2),
        (GOOD + " active_key 0\n}", 5),
        (GOOD + " time_window\n}", 2),
        (GOOD + " time_window 400\n}", 5),
        (GOOD + " anti_replay x\n}", 5),
        (GOOD + " mode\n}", 2),
        (GOOD + " mode x\n}", 5),
        (GOOD + " mode permissive\n}\nstrict_mode on", 5),
        (GOOD + "}\nauthentication {\n auth_type PASS\n auth_pass x\n}", 5),
        (GOOD + "}\nauth_hmac {\n mode permissive\n}", 0),
        (f"auth_hmac {{\n key 1 hex:{'0' * 64}\n active_key 1\n}}", 0),
        (f"auth_hmac {{\n key 1 hex:{'0' * 62}\n active_key 1\n}}", 5),
        (f"auth_hmac {{\n key 1 hex:{'0' * 64}x\n active_key 1\n}}", 5),
    ],
)
def test_the_exit_status_is_that_of_keepalived(tmp_path: Path, options: str, status: int) -> None:
    assert load_instance(tmp_path, options).exit_status_of_test == status


def test_the_settings_of_a_block(tmp_path: Path) -> None:
    text = f"advert_int 3\n{GOOD} key 2 hex:{'0f' * 32}\n mode receive-only\n}}"
    config = load_instance(tmp_path, text).config
    assert config is not None
    keys = ((1, KEY.encode()), (2, b"\x0f" * 32))
    assert build_settings(config).routers[0].hmac == HmacSettings(
        keys=keys, active_key=1, window=9, signs=False, is_required=False
    )


@pytest.mark.parametrize(
    ("content", "mode", "status"),
    [(f"{KEY}\n", 0o600, 0), (f"{KEY}\n", 0o644, 6), ("short", 0o600, 5), (None, 0, 5)],
)
def test_a_key_can_stand_in_a_file(tmp_path: Path, content: str | None, mode: int, status: int) -> None:
    file = tmp_path / "key"
    if content is not None:
        file.write_text(content)
        file.chmod(mode)
    loaded = load_instance(tmp_path, f"auth_hmac {{\n key 1 file:{file}\n active_key 1\n}}")
    assert loaded.exit_status_of_test == status
    assert str(file) in loaded.watched
    assert loaded.config is not None
    hmac = build_settings(loaded.config).routers[0].hmac
    assert (hmac.keys, hmac.signs) == ((((1, KEY.encode()),), True) if status != 5 else ((), False))
    assert hmac.is_required
