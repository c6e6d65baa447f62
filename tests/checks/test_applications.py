"""docs/applications.md with real daemons, HAProxy and PostgreSQL. A real client is the oracle."""

import contextlib
import re
import socket
import subprocess
from pathlib import Path

import pytest
from lab.check_site import LIMIT, PASSWORD
from lab.daemons import KeepalivePy
from lab.vrrp_pair import Pair

from keepalive_py.cli.ctl import main
from keepalive_py.lab.waiting import LabError, equal, eventually

pytestmark = pytest.mark.release  # takes minutes

PAGE = (Path(__file__).parents[2] / "docs/applications.md").read_text()
HAPROXY, PROXY_PAIR, DATABASE_PAIR = re.findall(r"(?ms)^```\n(.*?)^```", PAGE)
PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path())


@pytest.fixture
def stack():
    with contextlib.ExitStack() as made:
        yield made


@pytest.fixture
def pair(tmp_path, stack):
    """The switch is the client, and the web server."""
    made = stack.enter_context(contextlib.closing(Pair(tmp_path, KeepalivePy, KeepalivePy)))
    made.switch.ip("address add 10.0.0.11/24 dev switch")
    return made


def start(stack, host, *command, **options):
    child = host.call(subprocess.Popen, list(map(str, command)), stderr=subprocess.DEVNULL, **options)
    stack.callback(stop, child)
    return child


def stop(child):
    child.send_signal(3 if "postgres" in child.args[0] else 15)
    child.wait(LIMIT)


def problems(node):
    return [f"{each['severity']} {each['kind']}" for each in node.daemon.status()["problems"]]


def test_haproxy_is_highly_available(pair, stack, tmp_path, capsys):
    def get():
        """Return the node from which the web server gets the request."""
        with contextlib.suppress(OSError), pair.switch.call(socket.socket) as client:
            client.settimeout(2)
            client.connect(("10.0.0.100", 80))
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return client.makefile().read().rpartition("\n")[2]

    def start_proxy(node):
        return start(stack, node.space, "haproxy", "-db", "-n", 100, "-f", tmp_path / "haproxy.cfg")

    server = "events {} http { access_log off; server { listen 80; return 200 $remote_addr; } }"
    (tmp_path / "nginx.conf").write_text(f"daemon off; master_process off; pid pid; {server}")
    start(stack, pair.switch, "nginx", "-p", tmp_path, "-e", "log", "-c", "nginx.conf")
    (tmp_path / "haproxy.cfg").write_text(HAPROXY)
    first, second = start_proxy(pair.a), start_proxy(pair.b)
    for node, priority in ((pair.a, 150), (pair.b, 100)):
        node.daemon.config.write_text(PROXY_PAIR.replace("priority 150", f"priority {priority}"))
        node.daemon.start_and_wait()
    equal(get, "10.0.0.1", within=LIMIT, what="the first node")
    equal(lambda: problems(pair.a) + problems(pair.b), [], within=LIMIT, what="no problem")

    stop(first)
    equal(get, "10.0.0.2", within=LIMIT, what="the second node")
    assert main(["vrrp", "--control", str(pair.a.daemon.control)]) == 0
    shown = re.search(r"\$ keepalive-ctl vrrp\n((?:    .*\n)+)", PAGE)[1]
    assert re.sub(r" \d+s ", " 4s ", capsys.readouterr().out).split() == shown.split()
    assert problems(pair.a) == ["warning vrrp_fault"]

    stop(second)
    eventually(lambda: "critical vrrp_no_master" in problems(pair.a), within=LIMIT, what="no master")
    start_proxy(pair.a)
    equal(get, "10.0.0.1", within=LIMIT, what="the first node again")


def test_the_address_follows_the_primary_of_postgresql(site, pair, stack):
    home = site.create_directory("pair", "postgres")

    def call(program, *words):
        return site.call(PROGRAMS / program, *words, user="postgres")

    def start_server(node, sockets):
        directory = home / node.name
        options = ("-h", "*", "-k", sockets, "-F", f"--cluster_name={node.name}")
        options += ("--shared_memory_type=mmap", "--dynamic_shared_memory_type=mmap")
        child = start(stack, node.space, PROGRAMS / "postgres", "-D", directory, *options, user="postgres")
        eventually(lambda: re.search("ready|standby", state(directory)), within=LIMIT, what="PostgreSQL")
        return child

    def state(directory):
        with contextlib.suppress(OSError):
            return (directory / "postmaster.pid").read_text()
        return ""

    def write():
        """Return the server that has taken a write at the virtual address."""
        target = f"host=10.0.0.101 user=lb password={PASSWORD} dbname=postgres connect_timeout=2"
        statement = "INSERT INTO visits VALUES (current_setting('cluster_name')) RETURNING server"
        with contextlib.suppress(LabError):
            return pair.switch.output([str(PROGRAMS / "psql"), target, "-qAtc", statement]).strip()

    call("initdb", "--no-sync", "--locale=C", "--auth-host=scram-sha-256", home / "a")
    with (home / "a/pg_hba.conf").open("a") as rules:
        rules.write("host all lb 10.0.0.0/24 scram-sha-256\n")
    primary = start_server(pair.a, home)
    setup = (
        f"CREATE USER lb PASSWORD '{PASSWORD}'; CREATE TABLE visits (server text); GRANT ALL ON visits TO lb"
    )
    call("psql", "-h", home, "-c", setup)
    call("pg_basebackup", "-h", home, "-D", home / "b", "-R", "-N", "-c", "fast")
    start_server(pair.b, "")
    password = site.write("pgsql.password", PASSWORD, 0o600)
    text = DATABASE_PAIR.replace("/etc/keepalived/pgsql.password", str(password))
    for node in (pair.b, pair.a):
        node.daemon.config.write_text(text.replace("role primary", "role primary\nuser root"))
        node.daemon.start_and_wait()
    equal(write, "a", within=LIMIT, what="a write to the primary")
    equal(
        lambda: (problems(pair.a), problems(pair.b)), ([], ["note vrrp_fault"]), within=LIMIT, what="a note"
    )

    stop(primary)
    eventually(lambda: "critical vrrp_no_master" in problems(pair.b), within=LIMIT, what="no primary")
    call("pg_ctl", "promote", "-D", home / "b")
    equal(write, "b", within=LIMIT, what="a write to the new primary")
    equal(
        lambda: (problems(pair.a), problems(pair.b)), (["note vrrp_fault"], []), within=LIMIT, what="a note"
    )
