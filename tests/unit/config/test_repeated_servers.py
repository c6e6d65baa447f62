"""Real servers with known lines get the model and the diagnostics that reading them would give."""

from __future__ import annotations

import random

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import Loaded, load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.config.repeated_servers import ServerCopies
from keepalive_py.config.tools.provenance import SettingSources

BODIES = (
    "weight 1\nTCP_CHECK {\n connect_timeout 5\n}\n",
    "\tTCP_CHECK {\n}\n\n# a comment\n",
    "TCP_CHECK {\n connect_port 8080\n}\nHTTP_GET {\n url {\n  path /\n  status_code 200\n }\n}\n",
    "HTTP_GET {\n url { path / }\n retry 2\n}\nweight 0\n",
    "inhibit_on_failure\nSMTP_CHECK {\n host {\n  connect_port 25\n }\n host {\n  connect_port 26\n }\n}\n",
    "lvs_method TUN\n",
    "lvs_method DR\nTCP_CHECK { # }\n}\n",
    "TCP_CHECK {\n connect_ip 192.0.2.1\n bindto 192.0.2.9\n}\n",
    "MISC_CHECK {\n misc_path /bin/true\n}\nnotify_up /bin/true\n",
    "FILE_CHECK {\n track_file there\n}\n",
    "weight $WEIGHT\nTCP_CHECK {\n}\n",
    "weight 1 # {\n",
    "delay_loop 3\nrise 2\nTCP_CHECK {\n}\n",
    "HTTP_GET {\n url {\n }\n}\n",
    "weight -1\nTCP_CHECK {\n}\n",
    "unknown 1\nTCP_CHECK {\n connect_port 0\n}\n",
)
HEADS = (
    "real_server {address} 80 {{\n",
    "  real_server  {address}  80{{\n",
    "real_server {address} 080 {{\n",
    "real_server {address} 8080 {{ \n",
    "real_server {address} {{\n",
    "real_server {address} 80 {{ # {{\n",
    "real_server {address} 80\n{{\n",
)
SETTINGS = (
    "lb_kind NAT\n",
    "lb_kind DR\n",
    "lb_kind TUN\n",
    "delay_loop 9\nalpha\n",
    "weight 3\n",
    "quorum 2\nconnect_timeout 2\n",
    "sorry_server 192.0.2.1 80\n",
    "\n",
)
SERVICES = ("10.0.0.{} 80", "10.0.0.{} 8080", "2001:db8::{} 80", "fwmark {}", "group web", "group none")
AROUND = ("", "# comment\n", "$WEIGHT=5\n", "track_file there {\n file /tmp/there\n}\n", "}\n", "unknown {\n")
SIDE = (
    "",
    "virtual_server 10.0.0.1 80 {\n lb_kind FNAT\n}\n",
    "virtual_server 10.0.0.2 80 {\n slow_start 9\n}\n",
)


def random_service(dice: random.Random, bodies: list[str]) -> str:
    name = SERVICES[0] if dice.random() < 0.7 else dice.choice(SERVICES)
    address = "2001:DB8::{}" if ":" in name else "192.0.2.{}"
    if dice.random() < 0.1:
        address = dice.choice(["192.0.2.{}", "2001:db8::{}", "192.0.2.999{}"])
    text = f"virtual_server {name.format(dice.randint(1, 9))} {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n"
    for _ in range(dice.randint(1, 12)):
        if dice.random() < 0.1:
            text += dice.choice(SETTINGS)
        head = dice.choice(HEADS) if dice.random() < 0.1 else HEADS[0]
        text += head.format(address=address.format(dice.randint(1, 40))) + dice.choice(bodies) + "}\n"
    return text + "}\n"


def read(text: str, side: str, written: SettingSources | None) -> Loaded:
    files = {"main.conf": text, "keepalive_py.conf": side}
    return load("main.conf", Documents(files), ReadOptions(), REGISTRY, written=written)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(100))
def test_the_result_is_that_of_reading_every_block(seed: int) -> None:
    dice = random.Random(seed)
    bodies = dice.sample(BODIES, dice.randint(1, 3))
    groups = "virtual_server_group web {\n 10.9.0.1 80\n}\nglobal_defs {\n smtp_alert on\n}\n"
    parts = [random_service(dice, bodies) for _ in range(8)]
    parts.insert(dice.randrange(8), dice.choice(AROUND))
    text, side = groups + "".join(parts), dice.choice(SIDE)
    # Somebody who asks where each setting was written gets a reading without repetitions.
    repeated, complete = read(text, side, None), read(text, side, SettingSources())
    assert repr(repeated.config) == repr(complete.config)  # positions, too, which are not compared
    assert repeated.diagnostics == complete.diagnostics


def test_equal_real_servers_are_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    copied = 0
    copy = ServerCopies.copy

    def count(self: ServerCopies, repeated: object) -> object:
        nonlocal copied
        server = copy(self, repeated)  # type: ignore[arg-type]
        copied += server is not None
        return server

    monkeypatch.setattr(ServerCopies, "copy", count)
    server = f"real_server 192.0.2.%d 80 {{\n{BODIES[0]}}}\n"
    services = (
        f"virtual_server 10.0.0.{number} 80 {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n"
        + "".join(server % last for last in range(10))
        + "}\n"
        for number in range(5)
    )
    loaded = read("".join(services), "", None)
    assert loaded.config is not None
    assert copied == 5 * 10 - 2  # the first one was read, the second one was built
