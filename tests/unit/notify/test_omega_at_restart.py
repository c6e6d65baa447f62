"""A restart spares the scripts of `omega` only where the next daemon will run them."""

import pytest
from strategies import loaded

from keepalive_py.health.lifecycle import start
from keepalive_py.net import parse_endpoint
from keepalive_py.notify.omega import spared_at_restart
from keepalive_py.pools.members import Member, fill_pools

SETTINGS = 'notify_down "/bin/true down"\nTCP_CHECK {\nconnect_port 80\n}\n'
FIRST, SECOND = (f"real_server 10.0.0.{number} 80 {{\n{SETTINGS}}}\n" for number in (1, 2))
POOL = f"dns_pool web.test 80 {{\nallowed_network 10.0.0.0/24\n{SETTINGS}}}\n"
MEMBER = Member(parse_endpoint("10.0.0.9:80"), None, False)
QUORUM_DOWN = 'quorum_down "/bin/true quorum"\n'


def spared(before, after):
    """Return the spared servers, and "None" for the service. All checks of `before` have passed."""
    text = "virtual_server 192.0.2.1 80 {\nprotocol TCP\nomega\n%s}\n"
    written = loaded(text % before).config
    services, _ = start(fill_pools(written, lambda vs, pool: [MEMBER]), 0.0)
    files = loaded(text % after).config
    return {str(endpoint) for _, endpoint in spared_at_restart(services, written, files)}


@pytest.mark.parametrize("quorum_down", ["", QUORUM_DOWN])
@pytest.mark.parametrize(
    "second",
    ["", SECOND.replace("true down", "true other"), SECOND.replace("port 80", "port 81")],
    ids=["removed", "another script", "another check"],
)
def test_a_server_that_the_next_daemon_would_not_report_gets_its_script(quorum_down, second):
    before = quorum_down + FIRST + SECOND
    assert spared(before, f"alpha\n{before}") == {"None", "10.0.0.1:80", "10.0.0.2:80"}
    assert spared(before, f"alpha\n{quorum_down}{FIRST}{second}") == {"None", "10.0.0.1:80"}


@pytest.mark.parametrize(
    ("pool", "is_spared"),
    [
        (POOL, True),
        (f"# moved\n{POOL}", True),
        (POOL.replace("0.0/24", "1.0/24"), False),
        (POOL.replace("allowed", "weight 0\nallowed"), False),
        (POOL.replace("web.test", "shop.test"), False),
        (POOL.replace("port 80", "port 81"), False),
        (f"quorum 2\n{POOL}", False),
    ],
    ids=[
        "the same",
        "another line",
        "another network",
        "weight 0",
        "another name",
        "another check",
        "a higher quorum",
    ],
)
def test_a_dns_pool_is_spared_if_its_members_keep_their_health(pool, is_spared):
    expected = {"None", "10.0.0.9:80"} if is_spared else set()
    assert spared(QUORUM_DOWN + POOL, QUORUM_DOWN + pool) == expected


@pytest.mark.parametrize(
    ("settings", "expected"),
    [(SETTINGS, {"None", "10.0.0.9:80"}), ("", {"None"}), (f"weight 0\n{SETTINGS}", set())],
    ids=["the same", "no script", "weight 0"],
)
def test_a_written_server_takes_the_place_of_a_member(settings, expected):
    before = QUORUM_DOWN + POOL
    assert spared(before, f"{before}real_server 10.0.0.9 80 {{\n{settings}}}\n") == expected
