"""The client's address behind FULLNAT, without kernel modules: client, node with stock IPVS, and nginx."""

from __future__ import annotations

import hashlib
import json
import random
import threading
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest
from lab.fullnat import VIP
from lab.handshake import MSS, Handshake, fragments_of, send_behind_extension, send_padded
from lab.needs import lacking, without_nat_by_nftables
from lab.toa import SERVER, ToaLab, wait_for

from keepalive_py.client_address.ebpf.reader import loaded_program, unload_program
from keepalive_py.net import Endpoint

LACKING = lacking("nft", "ip", "ipvsadm", "nginx", "ethtool") or without_nat_by_nftables()
pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

NGINX = """
user root;
error_log {directory}/error.log;
pid {directory}/pid;
worker_processes 1;
events {{}}
http {{
    log_format peer '$remote_addr $remote_port $request_body_file';
    access_log {directory}/access.log peer;
    client_body_temp_path {directory}/body;
    proxy_temp_path {directory}/proxy;
    fastcgi_temp_path {directory}/fastcgi;
    uwsgi_temp_path {directory}/uwsgi;
    scgi_temp_path {directory}/scgi;
    client_max_body_size 100m;
    server {{
        listen 8080 deferred;
        listen [::]:8080 ipv6only=on;
        location / {{ return 200 "$remote_addr $remote_port\\n"; }}
        location /upload {{ client_body_in_file_only on; proxy_pass http://127.0.0.1:8081; }}
    }}
    server {{
        listen 127.0.0.1:8081;
        access_log off;
        location / {{ return 200 "ok\\n"; }}
    }}
}}
"""
PLAIN, DEFERRED = 81, 82  # servers that tell their client
PORTS = (8080, PLAIN, DEFERRED)
GET = b"GET / HTTP/1.0\r\n\r\n"
CONNECTIONS = 1000  # of each family, divided among the offload settings
UPLOAD_BYTES = 3_000_000
SOURCES = {
    4: [f"10.1.0.{number}" for number in range(2, 10)],
    6: [f"fd01::{number}" for number in range(2, 10)],
}
# Who computes the checksum: the client leaves it to the node, whose interface computes it or leaves it to
# the kernel; or the client does it.
OFFLOADS = (("on", "on"), ("on", "off"), ("off", "off"))


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ToaLab]:
    directory = tmp_path_factory.mktemp("toa")
    made = ToaLab(directory, PORTS)
    try:
        (directory / "nginx.conf").write_text(NGINX.format(directory=directory))
        made.start_agent()
        # Sockets that begin to listen after this keep the SYN. The agent does not find older ones here: the
        # main thread of this process is in another namespace.
        wait_for(lambda: loaded_program("toa") is not None, "the program of the real server")
        made.spawn("nginx", "-c", str(directory / "nginx.conf"), "-g", "daemon off;")
        made.serve(PLAIN)
        made.serve(DEFERRED, deferred=True)
        made.configure()
        made.start()
        yield made
    finally:
        made.close()
        unload_program()


@pytest.mark.parametrize(("client_offload", "node_offload"), OFFLOADS)
def test_nginx_logs_every_client(lab: ToaLab, client_offload: str, node_offload: str) -> None:
    for namespace, interface, state in (
        (lab.client, "eth0", client_offload),
        (lab.node, "back", node_offload),
    ):
        namespace.output(["ethtool", "-K", interface, "tx", state, "tso", state, "gso", state])
    log = lab.directory / "access.log"
    log.write_text("")
    errors = lab.checksum_errors()

    answers = [
        lab.ask(family, 8080, GET, SOURCES[family][number % 8])
        for number in range(-(-CONNECTIONS // len(OFFLOADS)))
        for family in (4, 6)
    ]

    assert [reply for _, reply in answers] == [own for own, _ in answers]
    wait_for(lambda: len(log.read_text().splitlines()) == len(answers), "all requests in nginx's log")
    assert {line.strip(" -") for line in log.read_text().splitlines()} == {own for own, _ in answers}
    for family in (4, 6):
        upload(lab, family)
    assert lab.checksum_errors() == errors


def test_both_ends_count(lab: ToaLab) -> None:
    for _ in range(10):
        lab.ask(4, PLAIN, b"x\n")

    inserted = lab.status()
    assert inserted["interfaces"] == ["front"]
    assert inserted["services"] == 2 * len(PORTS)
    assert not inserted["trouble"]
    assert inserted["counters"]["inserted_syn"] >= 10
    wait_for(lab.is_checked, "TOA_CHECK of all servers")
    (read,) = json.loads(lab.get_from_agent("/modules"))
    assert read["state"] == "works"
    wait_for(  # the agent reads them at an interval
        lambda: json.loads(lab.get_from_agent("/modules"))[0]["counters"]["from_segment"] >= 10,
        "the counters of the real server",
    )


def forged(kind: int, family: int) -> bytes:
    """An option that only a balancer may send."""
    address = ip_address("8.8.8.8" if family == 4 else "2001:4860::8")
    return bytes((kind, 4 + len(address.packed))) + b"\x1a\x0a" + address.packed


WITH_COOKIES = ("plain", "timestamps", "forged everywhere", "deferred")


def cases(family: int) -> dict[str, tuple[int, Handshake]]:
    """Handshakes by name, with their port. In all of them the server must see the real client."""
    toa, timestamps = forged(254, family), b"\1\1\x08\x0a" + bytes(3) + b"\x09" + bytes(4)
    other = forged(200, 4) + (forged(253, 6) if family == 6 else b"")
    full = (toa * 5)[:40]
    apple = MSS + b"\1\3\3\6" + timestamps + b"\4\2\0\0"  # 24 bytes: no room for an IPv6 address
    segment = b"y" * (1459 if family == 4 else 1439) + b"\n"
    if family == 4:
        packets = {"padded frames": Handshake(syn=b"", payload=b"\n", send=send_padded)}
    else:
        packets = {"extension header": Handshake(MSS + toa, toa, toa, send=send_behind_extension)}
    return {
        "data in fragments": (PLAIN, Handshake(payload=segment[-1000:], send=fragments_of(600))),
        "plain": (PLAIN, Handshake()),
        "timestamps": (PLAIN, Handshake(MSS + timestamps, timestamps, timestamps)),
        "Apple's SYN": (PLAIN, Handshake(apple, timestamps, timestamps)),
        "forged everywhere": (PLAIN, Handshake(MSS + toa, toa, toa)),
        "forged, other kinds": (PLAIN, Handshake(MSS + other, other, other)),
        "forged, header full": (PLAIN, Handshake(full, full, full)),
        "forged in data out of order": (
            PLAIN,
            Handshake(data=toa, payload=b"abcdef\n", sends_ack=False, ahead=1),
        ),
        "ACK lost": (PLAIN, Handshake(sends_ack=False)),
        "ACK lost, full segment": (PLAIN, Handshake(sends_ack=False, payload=segment)),
        "deferred": (DEFERRED, Handshake()),
        "deferred, full segment": (DEFERRED, Handshake(payload=segment)),
        **{name: (PLAIN, handshake) for name, handshake in packets.items()},
    }


@pytest.mark.parametrize("syn_cookies", [1, 2])
def test_unusual_and_forged_options(lab: ToaLab, syn_cookies: int) -> None:
    """With 2 the server always sends SYN cookies, so it has no SYN to read from. A client that leaves out the
    ACK can then hide its address, but not forge another."""
    lab.server.sysctl("net.ipv4.tcp_syncookies", syn_cookies)
    for family in (4, 6):
        for name, (port, handshake) in cases(family).items():
            if syn_cookies == 2 and name not in WITH_COOKIES:
                continue
            own, reply = lab.client.call(handshake.run, Endpoint(ip_address(VIP[family]), port))
            assert reply == f"{own.address} {own.port} {len(handshake.payload)}", (family, name)
    lab.server.sysctl("net.ipv4.tcp_syncookies", 1)
    # The API gives an answer to several clients for a moment.
    wait_for(lambda: lab.status()["counters"]["forged"] > 0, "the counter of forged options")


@pytest.mark.parametrize("family", [4, 6])
def test_segments_that_could_hide_an_option_are_dropped(lab: ToaLab, family: int) -> None:
    """No stack sends them: a first fragment that ends in the TCP header, and more than 16 options."""
    refused = lab.status()["counters"]["refused"]
    hidden = forged(254, 4)
    for handshake in (
        Handshake(data=hidden, payload=b"hello\n", send=fragments_of(24), limit=0.3),
        Handshake(b"\1" * 20 + hidden, limit=0.3),
    ):
        _, reply = lab.client.call(handshake.run, Endpoint(ip_address(VIP[family]), PLAIN))
        assert reply == ""
    wait_for(lambda: lab.status()["counters"]["refused"] >= refused + 2, "the counter of refused segments")


@pytest.mark.real_clock  # its clients must meet the daemon at work
def test_insertion_survives_restarts_of_the_daemon(lab: ToaLab) -> None:
    """Death of the daemon, and replacement of its program under load."""
    wait_for(lambda: "Startup complete" in "".join(lab.daemon.lines()), "the first daemon")
    foreign = "filter add dev front ingress pref 60000 protocol ip u32 match ip dport 9 0xffff flowid 1:1"
    lab.node.output(["tc", *foreign.split()])
    answers: list[tuple[str, str]] = []

    def has_started() -> bool:
        return sum("Startup complete" in line for line in lab.daemon.lines()) == 2

    stopping = threading.Event()

    def load() -> None:
        while not stopping.is_set():
            answers.extend(lab.ask(family, 8080, GET) for family in (4, 6))

    worker = threading.Thread(target=load)
    worker.start()
    try:
        lab.daemon.kill()
        dead = len(answers)
        wait_for(lambda: len(answers) >= dead + 50, "connections without the daemon")
        lab.start()
        wait_for(has_started, f"the new daemon\n{lab.daemon.tail()}")
        started = len(answers)
        wait_for(lambda: len(answers) >= started + 50, "connections with the new daemon")
    finally:
        stopping.set()
        worker.join()
    assert [reply for _, reply in answers] == [own for own, _ in answers]
    assert lab.status()["counters"]["inserted_syn"] >= 50

    assert lab.daemon.stop() == 0
    left = lab.node.output(["tc", "filter", "show", "dev", "front", "ingress"])
    assert "keepalive_py" not in left
    assert "pref 60000" in left


def upload(lab: ToaLab, family: int) -> None:
    body = random.randbytes(UPLOAD_BYTES)
    head = f"POST /upload HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n".encode()
    own, _ = lab.ask(family, 8080, head + body)
    log = lab.directory / "access.log"
    wait_for(lambda: f"{own} /" in log.read_text(), f"the upload from {own} in nginx's log")
    line = log.read_text().splitlines()[-1]
    file = Path(line.split()[-1])
    assert hashlib.sha256(file.read_bytes()).digest() == hashlib.sha256(body).digest()
    file.unlink()


@pytest.mark.parametrize(
    ("family", "claimed", "is_believed"),
    [
        (4, "198.51.100.127", True), (4, "127.0.0.1", False), (4, "127.9.9.9", False),
        (6, "2001:db8::1", True), (6, "::1", False), (6, "::ffff:127.0.0.1", False), (6, "127.0.0.1", False),
    ],
)  # fmt: skip
def test_a_trusted_sender_cannot_name_loopback(lab: ToaLab, family: int, claimed: str, is_believed) -> None:
    packed = ip_address(claimed).packed
    option = bytes((254, 4 + len(packed))) + b"\x1a\x0a" + packed
    target = Endpoint(ip_address(SERVER[family]), PLAIN)
    local_address = "10.200.0.1" if family == 4 else "fd03::1"
    _, reply = lab.node.call(Handshake(MSS + option, option, option).run, target, local_address)
    address, port, _ = reply.split()
    assert ((address, port) == (claimed, "6666"), port == "6666") == (is_believed, is_believed)
