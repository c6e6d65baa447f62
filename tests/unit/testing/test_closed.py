"""Under the kit the daemon touches nothing outside the test, and a new feature cannot do so unnoticed.

tests/namespaces/test_kit_is_closed.py watches the same file from outside, as root.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import socket
import ssl
import subprocess
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from aiohttp import ClientSession, UnixConnector, web
from lab import everything
from lab.needs import ISOLATION, why_without

import keepalive_py
from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.operations import Operation
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.build import language
from keepalive_py.config.schema.declarations import keywords_of
from keepalive_py.config.schema.value_types import Block
from keepalive_py.control.http.server import RESOURCES
from keepalive_py.daemon.host import Host
from keepalive_py.daemon.options import Options
from keepalive_py.node.component import Node
from keepalive_py.system import log
from keepalive_py.system.atomic_write import make_fifo, write_atomic
from keepalive_py.testing import run_daemon, self_signed
from keepalive_py.testing.host import SimulatedHost
from keepalive_py.testing.sandbox import Sandbox

PACKAGE = Path(keepalive_py.__file__).parent
# Kinds of value that cannot name anything on the host. Any other kind, also a new one, must be in the file.
HARMLESS_KINDS = {
    "ExpectedProblem",
    "Integer", "Seconds", "Milliseconds", "Switch", "Flag", "Choice", "LogOnly", "Ignored", "Failures",
    "Percentage", "MethodKind", "PersistenceKind", "GranularityKind", "ProxyProtocolKind", "WeightLine",
    "SignedWeight", "Names", "RuleKind", "CommunityKind", "LayoutNames",
}  # fmt: skip
LEFT_OUT = {
    "session_replication/member_network": "it excludes `member`, which is in the file",
    "virtual_server/persistence_engine": "a name in the table",
    "vrrp_instance/lvs_sync_daemon_interface": "an error; lvs_sync_daemon is in the file",
}
SERVICE = """\
virtual_server 192.0.2.10 80 {
    lvs_sched rr
    lvs_method NAT
    protocol TCP
    real_server 10.0.0.1 80 {
        TCP_CHECK {
        }
    }
}
"""
MAIL = """\
global_defs {{
    notification_email {{
        ops@example.org
    }}
    notification_email_from lb@example.org
    smtp_server {}
    smtp_alert
}}
"""


@pytest.fixture
def outside(tmp_path_factory, monkeypatch):
    """A directory that does not count as the test's own."""
    monkeypatch.setattr("keepalive_py.testing.sandbox._is_temporary", lambda path: False)
    return tmp_path_factory.mktemp("outside")


# The seam.


def test_the_simulated_host_overrides_every_way_to_the_real_one():
    ways = {name for name, _ in inspect.getmembers(Host, callable) if not name.startswith("_")}
    assert ways - vars(SimulatedHost).keys() == set()


def test_each_operation_is_known_to_the_backends():
    named = set(re.findall(r"\bop\.(\w+)", (PACKAGE / "testing/redirection.py").read_text()))
    passed_on = {"GetSource", "Warn"}  # they use the open connection, or only the log
    assert {each.__name__ for each in Operation.__args__} - named == passed_on


@pytest.mark.slow
def test_no_new_module_has_a_way_that_python_does_not_audit():
    """The sandbox cannot refuse these. The modules here are behind the seam, stay in the process, or belong
    to the real program."""
    unaudited = re.compile(
        r"\bctypes\.(CDLL|cdll|PyDLL)|os\.(mkfifo|mknod|sched_set|setpriority|nice|setns|unshare|chroot|set\w*id\b)"
        r"|setrlimit|prlimit|dir_fd=|fcntl\.ioctl|\bimport (syslog|multiprocessing)"
        r"|os\.umask|threading\.(Thread|Timer)\(|start_new_thread|\bsyscall\("
    )
    modules = {
        str(path.relative_to(PACKAGE)) for path in PACKAGE.rglob("*.py") if unaudited.search(path.read_text())
    }
    assert {name for name in modules if not name.startswith(("cli/", "lab/", "testing/"))} <= {
        "bfd/priority.py", "bfd/supervisor.py", "client_address/ebpf/listeners.py",
        "client_address/loading.py",
        "client_address/verify.py", "daemon/reload/rendering.py", "kernel/bpf/programs.py",
        "kernel/bpf/syscall.py", "kernel/namespaces.py", "probing/connection.py", "probing/ring.py",
        "system/atomic_write.py", "system/background.py", "system/forked.py", "system/gc_control.py",
        "system/identity.py", "system/process.py", "track_file/inotify.py", "vrrp/event_loop.py",
        "vrrp/process.py", "vrrp/scheduling.py", "kernel/iptables_legacy.py", "system/syscalls.py",
        "client_address/component.py", "probing/calculator.py", "probing/child_end.py",
        "python_checks/calling.py", "python_checks/forked_runs.py",
        "system/succession.py", "system/tasks.py", "control/http/unix_socket.py", "python_checks/worker.py",
        "system/disk.py", "system/log_handlers.py", "system/threads.py",
        "system/subprocesses.py",  # it sets the niceness of its own thread
        "system/spawner.py",  # a process of its own, which only the scripts that the test allows get
    }  # fmt: skip


def written_keywords():
    words, blocks = set(), ["the top level"]
    for line in everything.TEXT.splitlines():
        if line.strip() == "}":
            blocks.pop()
        elif line.strip():
            words.add(f"{blocks[-1]}/{line.split()[0]}")
            if line.endswith("{"):
                blocks.append(line.split()[0])
    return words


def declared_keywords(grammar):
    common = {keyword.name for keyword in keywords_of(NetworkCheckConfig)} | {"connect_ip"}
    for name, keyword in grammar.keywords.items():
        if name != keyword.name or keyword.no_effect_reason or type(keyword.kind).__name__ in HARMLESS_KINDS:
            continue
        if grammar.title == "vrrp_script" and isinstance(keyword.kind, Block):
            continue  # the kit never runs these checks
        is_common = issubclass(grammar.block, NetworkCheckConfig) and name in common
        yield f"{'TCP_CHECK' if is_common else grammar.title}/{name}"
        if name == "dns_pool":  # its other keywords are those of real_server
            yield from ("dns_pool/allowed_network", "dns_pool/nameserver")
        elif isinstance(keyword.kind, Block) and name != "backup_real_server":  # the block of real_server
            yield from declared_keywords(grammar.inner(keyword))


def test_the_file_has_every_block_and_every_keyword_that_can_name_something():
    missing = set(declared_keywords(language(REGISTRY).top)) - written_keywords()
    assert missing == LEFT_OUT.keys(), "add them to tests/lab/everything.conf"


RUNS_SCRIPT_AS_ROOT = pytest.mark.needs("CAP_SETUID", "CAP_SETGID")


@pytest.mark.slow
@pytest.mark.parametrize(
    "fixture", ["mock_daemon", "mock_pair", pytest.param("live_daemon on a clock", marks=RUNS_SCRIPT_AS_ROOT)]
)
async def test_the_whole_file_runs_and_is_recorded(
    fixture, mock_daemon, live_daemon, mock_pair, virtual_clock, outside, tmp_path
):
    errors = log.internal_errors.total()
    lb = await everything.exercise(fixture, locals(), outside, tmp_path)
    assert lb.environment.sandbox.refusals == []
    assert list(outside.iterdir()) == []
    assert log.internal_errors.total() == errors
    assert (tmp_path / "checked").exists() == fixture.startswith("live")
    commands = [command.removeprefix(f"{outside}/script ") for command in lb.commands]
    assert (commands[0], commands[-1]) == ("startup", "shutdown")
    assert {"up", "down", "master", "any INSTANCE multicast MASTER 200", "group master"} <= set(commands)
    assert f"notify_fifo {outside}/all.fifo" in commands
    assert 'INSTANCE "multicast" MASTER 200' in lb.fifo_lines[f"{outside}/vrrp.fifo"]
    assert "RS [192.0.2.2]:tcp:443 [several]:0 DOWN" in lb.fifo_lines[f"{outside}/lvs.fifo"]
    assert "[everything] VRRP Instance multicast - Entering MASTER state" in [
        mail.subject for mail in lb.mails
    ]
    assert {call.url for call in lb.webhooks} == {
        "http://127.0.0.1:8099/hook",
        "https://chat.example.org/hook",
    }
    assert lb.path(outside / "maintenance").read_text() == "0\n"


@pytest.mark.slow
async def test_no_request_to_the_api_reaches_the_host(live_daemon, outside, tmp_path):
    config = everything.TEXT.replace("OUT", str(outside)).replace("OWN", str(tmp_path))
    options = Options(control=str(tmp_path / "control"), state_directory=str(tmp_path / "state"))
    lb = await live_daemon(config, options=options, run_scripts=False)
    statuses = {}
    async with ClientSession(connector=UnixConnector(options.control)) as session:
        for resource in RESOURCES:
            url = f"http://localhost{re.sub('{.*}', '1', resource.path)}"
            async with session.request(
                resource.method, url, json=None if resource.body is None else {}
            ) as reply:
                statuses[resource.method, resource.path] = reply.status
    assert statuses["GET", "/metrics"] == statuses["POST", "/v1/config/apply"] == 200
    assert lb.balancer.statistics.reloads > 0
    assert 500 not in statuses.values()
    assert (lb.environment.sandbox.refusals, list(outside.iterdir())) == ([], [])


# The sandbox. Each way leads to something that this test has set up.


def tcp_sockets():
    return Path("/proc/net/tcp").read_text()


def open_socket(*arguments, then=lambda channel: None):
    with socket.socket(*arguments) as channel:
        then(channel)


def leaks(outside, port):
    old, new = outside / "old", outside / "new"
    return {
        "open": lambda: new.write_text("x"),
        "os.open": lambda: os.open(old, os.O_WRONLY | os.O_TRUNC),
        "write_atomic": lambda: write_atomic(str(old), b"x"),
        "fifo": lambda: make_fifo(str(new), 0o600),
        "mkdir": new.mkdir,
        "unlink": old.unlink,
        "rename": lambda: old.rename(new),
        "chmod": lambda: old.chmod(0o777),
        "symlink": lambda: new.symlink_to(old),
        "process": lambda: subprocess.run(["touch", new], check=True),
        "signal": lambda: os.kill(os.getpid(), 0),
        "netlink": lambda: open_socket(socket.AF_NETLINK, socket.SOCK_RAW),
        "raw socket": lambda: open_socket(socket.AF_INET, socket.SOCK_RAW, 112),
        "connection": lambda: socket.create_connection(("127.0.0.1", port)),
        "datagram": lambda: open_socket(
            socket.AF_INET, socket.SOCK_DGRAM, then=lambda channel: channel.sendto(b"x", ("127.0.0.1", port))
        ),
        "listener": lambda: socket.create_server(("0.0.0.0", 0)),
        "unix socket": lambda: open_socket(socket.AF_UNIX, then=lambda channel: channel.bind(str(new))),
        "name": lambda: socket.getaddrinfo("kit.invalid", 80, flags=socket.AI_NUMERICHOST),
    }


@pytest.fixture
def foreign_listener():
    """The port of a listener that only another process has."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        child = subprocess.Popen(["sleep", "600"], pass_fds=[listener.fileno()])
    yield port
    child.kill()
    child.wait()


@pytest.mark.parametrize("way", leaks(Path(), 0))
@pytest.mark.parametrize("where", ["task", "timer", "pool"])
async def test_a_feature_that_goes_past_the_seam_is_refused_and_fails_the_test(
    way, where, outside, foreign_listener, monkeypatch
):
    if way == "name" and (reason := why_without(ISOLATION)):
        pytest.skip(reason)  # the guard of the tests would refuse it before the kit
    (outside / "old").write_text("old")
    before, tried = (outside / "old").stat(), asyncio.Event()
    loop, errors = asyncio.get_running_loop(), []

    def leak():
        try:
            leaks(outside, foreign_listener)[way]()
        except OSError as error:  # as a feature would: it logs, and goes on
            errors.append(error)
        loop.call_soon_threadsafe(tried.set)

    async def configure(self, config):
        {
            "task": leak,
            "timer": lambda: loop.call_later(0.001, leak),
            "pool": lambda: loop.run_in_executor(None, leak),
        }[where]()

    monkeypatch.setattr(Node, "configure", configure)
    with pytest.raises(AssertionError, match="tried to reach the real host"):
        async with run_daemon(SERVICE, sockets=False):
            await tried.wait()
    assert "the test kit does not let the daemon" in str(errors)
    assert [path.name for path in outside.iterdir()] == ["old"]
    assert (outside / "old").stat() == before


async def test_the_test_itself_is_free(mock_daemon, outside):
    lb = await mock_daemon(SERVICE)
    await lb.advance(10)
    await asyncio.to_thread((outside / "file").write_text, "x")
    (outside / "file").unlink()
    assert list(outside.iterdir()) == []


def test_temporary_directories_are_the_tests_own_and_other_paths_are_not(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    for name in ("tmpab12cd_3", "keepalived_trackers", "keepalived", "pytest-of-me"):
        (tmp_path / name).mkdir(0o700)
    (tmp_path / "tmpab12cd_3/link").symlink_to(tmp_path / "keepalived")
    own = ("tmpab12cd_3/file", "pytest-of-me/pytest-1/test/file", tempfile.mkdtemp(prefix="mine") + "/file")
    others = (
        "maintenance",
        "keepalived_trackers/file",
        "tmpab12cd_3/link/file",
        "tmpab12cd_3/../maintenance",
    )
    assert [Sandbox().owns_path(tmp_path / name) for name in (*own, *others)] == [True] * 3 + [False] * 4
    assert Sandbox([tmp_path / "keepalived"]).owns_path(tmp_path / "keepalived/file")
    with pytest.raises(ValueError, match="is no address"):
        Sandbox(["127.0.0.1:eighty"])


# What is the test's own still works.


async def test_mail_and_webhook_reach_listeners_of_the_test(scripted_server):
    smtp, bodies = await scripted_server("smtp"), asyncio.Queue()

    async def receive(request):
        bodies.put_nowait(await request.json())
        return web.Response()

    runner = web.ServerRunner(web.Server(receive))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    hook = f"webhook own {{\n url http://localhost:{runner.addresses[0][1]}/\n event server_down\n}}\n"
    async with run_daemon(
        MAIL.format(smtp) + hook + SERVICE.replace("{\n        }", "{\n retry 0\n}"), sockets=False
    ) as lb:
        lb.fail("10.0.0.1:80")
        await lb.check_now("10.0.0.1:80")
        assert (await asyncio.wait_for(bodies.get(), 60))["events"] == list(lb.webhooks[0].events)
    await runner.cleanup()
    assert any(lb.mails[0].subject.encode() in request for request in smtp.requests)


@pytest.mark.slow
async def test_virtual_time_waits_for_a_receiver_in_a_thread(mock_daemon, monkeypatch):
    monkeypatch.setattr("keepalive_py.testing.clock.IDLE_TIMEOUT", 60)

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            time.sleep(0.2)
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.handle_request).start()
        hook = f"webhook own {{\n url http://127.0.0.1:{server.server_port}/\n event server_down\n}}\n"
        lb = await mock_daemon(hook + SERVICE)
        lb.fail("10.0.0.1:80")
        await lb.advance(600)
    status = lb.runtime.backend.webhooks()["own"]
    assert (len(lb.webhooks), status["sent"], status["failures"]) == (1, 1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("is_named", [False, True])
async def test_a_server_of_another_process_is_outside_unless_it_is_named(is_named, foreign_listener):
    config = MAIL.format(f"127.0.0.1 {foreign_listener}") + SERVICE.replace("{\n        }", "{\n retry 0\n}")
    config += f"cluster {{\n endpoint http://127.0.0.1:{foreign_listener}\n start_timeout 0\n}}\n"
    reach = [f"127.0.0.1:{foreign_listener}"] * is_named
    async with run_daemon(config, sockets=False, reach=reach) as lb:
        lb.fail("10.0.0.1:80")
        await lb.check_now("10.0.0.1:80")
        await lb.expect_event("mail")
    # The connections wait in its backlog, since it accepts none.
    assert (f":{foreign_listener:04X} 0100007F:" in tcp_sockets()) == is_named


async def test_files_in_the_directory_of_the_test_stay_where_they_are(mock_daemon, tmp_path):
    os.mkfifo(tmp_path / "fifo")
    reader = os.open(tmp_path / "fifo", os.O_RDWR | os.O_NONBLOCK)
    config = f"global_defs {{\n notify_fifo {tmp_path}/fifo\n}}\n"
    config += f"track_file up {{\n file {tmp_path}/up\n weight 0\n}}\n"
    lb = await mock_daemon(config + SERVICE.replace("TCP_CHECK {", "FILE_CHECK {\n track_file up"))
    (tmp_path / "up").write_text("1\n")
    await lb.expect_event("server_down")
    assert os.read(reader, 4096).decode().splitlines() == lb.fifo_lines[f"{tmp_path}/fifo"] != []
    os.close(reader)


@pytest.mark.slow
@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0"])
async def test_the_api_listens_on_loopback(address, live_daemon, scripted_server, tmp_path):
    free = await scripted_server()
    await free.refuse()  # it keeps the port from others
    write_atomic(str(tmp_path / "tokens"), b"me operator " + b"x" * 32 + b"\n")
    self_signed(tmp_path)
    files = "".join(f"{name} {tmp_path}/{name}.pem\n" for name in ("certificate", "key"))
    control = f"control {{\n listen {address}:{free.port}\n tokens {tmp_path}/tokens\n{files}}}\n"
    tls = ssl.create_default_context(cafile=tmp_path / "certificate.pem")
    await live_daemon(control + SERVICE, options=Options(control=str(tmp_path / "control")))
    for connecting in (
        asyncio.open_connection("127.0.0.1", free.port, ssl=tls, server_hostname="localhost"),
        asyncio.open_unix_connection(tmp_path / "control"),
    ):
        reader, writer = await connecting
        writer.write(
            b"GET /v1/status HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer " + b"x" * 32 + b"\r\n\r\n"
        )
        assert b" 200 " in await reader.readline()
        writer.close()
    assert f"00000000:{free.port:04X}" not in tcp_sockets()
