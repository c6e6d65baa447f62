"""A text of the configuration reaches its receiver with the bytes of the file, in any encoding."""

from __future__ import annotations

import json

import pytest

from keepalive_py.cli.commands import print_json
from keepalive_py.kernel.codecs import netlink, nftables, rtnetlink
from keepalive_py.notify.mail import command
from keepalive_py.text import decode_text

BYTES = "商店网".encode("gbk")
NAME = decode_text(BYTES)
SERVICE = """
virtual_server 192.0.2.10 80 {{
    delay_loop 1
    warmup 0
    protocol TCP
    lvs_sched rr
    lvs_method NAT
    alpha
    real_server 10.0.0.1 80 {{
        {kind} {{
            {lines}
        }}
    }}
}}
"""
LINES = {
    "SMTP_CHECK": f"helo_name {NAME}",
    "REDIS_CHECK": f"username {NAME}\npassword x",
    "HTTP_GET": f"virtualhost {NAME}\nurl {{\npath /\n}}",
    "TOA_CHECK": f"page /{NAME}",
    "AGENT_CHECK": f"connect_port 80\nagent_send {NAME}\nagent_required",
}


@pytest.mark.parametrize("kind", LINES)
async def test_a_check_sends_them(live_daemon, virtual_clock, tmp_path, kind):
    file = tmp_path / "keepalived.conf"
    file.write_text(SERVICE.format(kind=kind, lines=LINES[kind]), errors="surrogateescape")
    lb = await live_daemon(file, clock=virtual_clock)
    await lb.advance(10)
    assert (await lb.table())["TCP 192.0.2.10:80"]
    if kind != "AGENT_CHECK":  # whose mock does not keep its requests
        assert any(BYTES in request for request in lb.backend("10.0.0.1:80").requests)


def test_a_mail_has_them():
    assert command("MAIL FROM:", NAME) == b"MAIL FROM: " + BYTES + b"\r\n"


def test_json_stays_valid_and_keeps_them(capsysbinary):
    print_json({"name": NAME})
    assert json.loads(capsysbinary.readouterr().out.decode()) == {"name": NAME}


def test_the_kernel_gets_them_in_labels_and_names():
    assert BYTES + b"\0" in rtnetlink._encode_options(rtnetlink.AddressOptions(label=NAME))
    assert BYTES + b"\0" in rtnetlink.encode_ipvlan(NAME, 1, 0, 0)
    assert BYTES + b"\0" in nftables._encode(1, NAME)


def test_a_name_comes_back_from_the_kernel_as_the_file_has_it():
    assert netlink.text(BYTES + b"\0") == nftables.text_of(BYTES + b"\0") == NAME
