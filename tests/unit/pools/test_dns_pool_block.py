"""`dns_pool` in files, and in the commands that read them without a daemon."""

import subprocess
import sys

import pytest

from keepalive_py.config.tools.json_schema import as_plain
from keepalive_py.config.tools.lint import lint
from keepalive_py.config.tools.writer import write
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.single_checks import select
from keepalive_py.pools.members import pools_of

SERVICE = "virtual_server 192.0.2.10 80 {\nprotocol TCP\nlb_kind NAT\nlb_algo wrr\n%s\n}\n"
NETWORK = "allowed_network 10.3.0.0/16"


def pool(*lines, head="shop.service.consul 8080"):
    return "\n".join([f"dns_pool {head} {{", *lines, "}"])


@pytest.fixture
def read(tmp_path):
    def read_text(text):
        (tmp_path / "keepalived.conf").write_text(text)
        return load(Options(config_file=str(tmp_path / "keepalived.conf")))

    return read_text


def mistakes(loaded):
    return [each for each in loaded.diagnostics if each.code != "own-keyword"]


@pytest.mark.parametrize(
    ("block", "line", "words"),
    [
        (pool(), 5, "has no allowed_network"),
        (pool(NETWORK, head="10.3.0.1 80"), 5, "not a DNS name"),
        (pool(NETWORK, head="shop.consul:80"), 5, "not a DNS name"),
        (pool(NETWORK, head="shop..consul"), 5, "not a DNS name"),
        (pool(NETWORK, head="*.consul"), 5, "not a DNS name"),
        (pool(NETWORK, head="shop.consul 0"), 5, "is outside"),
        (pool("allowed_network 10.3.0.1/16"), 6, "bits beyond its length"),
        (pool("allowed_network 10.3.0.0/33"), 6, "not a network"),
        (pool("allowed_network fd00::/64"), 5, "fd00::/64 is not of the virtual server's family"),
        (pool(NETWORK, "allowed_network fd00::/64"), 7, "not of the family of 10.3.0.0/16"),
        (pool(NETWORK, "nameserver consul"), 7, "not an IP address"),
        (pool(NETWORK, "nameserver 127.0.0.1#8600"), 7, "is a comment, and not a port"),
        (pool(NETWORK, "hold_time -1"), 7, "-1"),
        (pool(NETWORK, "max_removals 101%"), 7, "is outside"),
        (pool(NETWORK, "max_removals %"), 7, "not a number"),
        (pool(NETWORK, "min_ttl 9", "max_ttl 8"), 8, "max_ttl 8 is below min_ttl 9"),
        (pool(NETWORK, "max_servers 4001"), 7, "is outside"),
        (f"{pool(NETWORK)}\n{pool(NETWORK, head='SHOP.service.consul. 8080')}", 8, "already a server here"),
    ],
)
def test_a_mistake_is_an_error_at_its_line(read, block, line, words):
    loaded = read(SERVICE % block)
    assert any(words in each.summary and each.subject.line == line for each in loaded.losses), (
        loaded.diagnostics
    )
    assert loaded.exit_status_of_test


def test_a_pool_without_a_valid_name_server_does_not_ask_those_of_the_host(read):
    assert read(SERVICE % pool(NETWORK, "nameserver 127.0.0.1:8600")).config.virtual_servers == ()


@pytest.mark.parametrize(("line", "limits"), [("max_ttl 2", (2, 2)), ("min_ttl 90", (90, 90))])
def test_one_limit_of_the_ttl_moves_the_default_of_the_other(read, line, limits):
    loaded = read(SERVICE % pool(NETWORK, line))
    (block,) = pools_of(loaded.config.virtual_servers[0])
    assert ((block.min_ttl, block.max_ttl), mistakes(loaded)) == (limits, [])


def test_a_quorum_and_backups_are_left_to_dns(read):
    block = pool(NETWORK, "TCP_CHECK {\n}", head="_http._tcp.shop.example")
    loaded = read(SERVICE % f"quorum 10\ndepool_threshold 50%\nfailover_threshold 50\n{block}")
    assert (loaded.config.virtual_servers[0].quorum, mistakes(loaded), lint(loaded.config)) == (10, [], [])


def test_pools_are_written_and_exported_as_they_were_read(read):
    checks = "TCP_CHECK {\nconnect_port 80\n}\nTCP_CHECK {\nconnect_ip 10.9.0.9\n}"
    blocks = (
        "real_server 10.3.0.9 80 {\n}",
        pool(NETWORK, "allowed_network 10.5.0.1", "nameserver ::1 8600", "weight 3", checks),
        pool(NETWORK, checks, head="shop.service.consul"),
    )
    config = read(SERVICE % "\n".join(blocks)).config
    assert read(write(config)).config == config
    exported = as_plain(config)["virtual_server"][0]
    assert [each["of"] for each in exported["dns_pool"]] == [
        "shop.service.consul 8080",
        "shop.service.consul",
    ]
    assert [each["of"] for each in exported["real_server"]] == ["10.3.0.9 80"]


def test_the_side_file_adds_a_pool_to_a_service_of_the_main_file(read, tmp_path):
    (tmp_path / "keepalive_py.conf").write_text("virtual_server 192.0.2.10 80 {\n%s\n}\n" % pool(NETWORK))  # noqa: UP031
    loaded = read(SERVICE.replace("NAT", "TUN") % "inhibit_on_failure")
    (block,) = pools_of(loaded.config.virtual_servers[0])
    assert (block.forwarding.value, block.inhibit_on_failure) == ("TUN", True)


def test_the_scripts_of_a_pool_are_vetted(read):
    loaded = read(
        SERVICE % pool(NETWORK, 'notify_up "/no/such/script"', 'MISC_CHECK {\nmisc_path "/no/such"\n}')
    )
    (block,) = pools_of(loaded.config.virtual_servers[0])
    assert (block.notify_up, block.checks) == (None, ())


def test_checks_try_takes_any_server_that_the_pool_could_list(read):
    config = read(SERVICE % pool(NETWORK, "TCP_CHECK {\n}")).config
    (server,) = select(config, "10.3.0.7", None).virtual_servers[0].real_servers
    assert str(server.checks[0].target) == "10.3.0.7:8080"
    assert select(config, "10.4.0.7", None).virtual_servers[0].real_servers == ()


@pytest.mark.slow
def test_only_a_running_pool_imports_dnspython(read, tmp_path):
    read(SERVICE % pool(NETWORK))
    program = (
        "import sys\n"
        "import keepalive_py.daemon.assembly\n"
        "from keepalive_py.daemon.options import Options\n"
        "from keepalive_py.daemon.reload.loading import load\n"
        "assert load(Options(config_file=sys.argv[1])).exit_status_of_test == 0\n"
        "assert 'dns' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path / "keepalived.conf"], check=True)
