"""The CPU time of every interface on realistic files (see realistic.py), beside keepalived and HAProxy.

    bench/interfaces.py [--servers 4 1000 10000] [PART...]

The time of a request includes a second of the idle daemon. keepalived gets bench/ipvs_standin.c in place of
IPVS, and keepalive-py keeps its table in memory for that comparison. The test kit runs up to 1,000 servers.
`growth` compares the last two sizes, and the last column has the peer at the last size. KEEPALIVED in the
environment names another keepalived. It needs root, cc(1) and etcd.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from compare import Daemon
from isolated import isolate
from lab.etcd import Etcd
from realistic import Files
from sites import KEEPALIVED, wait_until

from keepalive_py.library import Control, Editor, load

BIN = Path(sys.executable).parent
MAX_KIT_SERVERS = 1000
KIT_OPTIONS = "asyncio_default_fixture_loop_scope = function\nkeepalive_mock_scripts = true\n"
KIT_TEST = """
import time
from pathlib import Path
import pytest

@pytest.mark.parametrize("turn", ("warm", "timed"))
@pytest.mark.parametrize("name", ("mock_daemon", "live_daemon"))
async def test_time(mock_daemon, live_daemon, virtual_clock, name, turn):
    began = time.process_time()
    await (mock_daemon if name == "mock_daemon" else live_daemon)(Path("keepalived.conf"))
    print(f"\\n{turn} {name} {time.process_time() - began}")
"""


class Row(NamedTuple):
    name: str
    seconds: float
    peer: str = ""


def beside(peer: str, theirs: float, ours: float) -> str:
    return f"{peer} {theirs:.3f} (we: {ours / theirs:.2f} times)"


def cost(*words: object, statuses: tuple[int, ...] = (0,)) -> float:
    """Run a command, and return its CPU time."""
    with tempfile.TemporaryFile() as output:
        child = subprocess.Popen(list(map(str, words)), stdout=output, stderr=output)
        _pid, status, usage = os.wait4(child.pid, 0)
        child.returncode = os.waitstatus_to_exitcode(status)
        if child.returncode not in statuses:
            output.seek(0)
            raise SystemExit(f"{words}: exit status {child.returncode}\n{output.read()[-2000:].decode()}")
    return usage.ru_utime + usage.ru_stime


# The old keyword fails a test of the configuration with the status 5.
test = partial(cost, statuses=(0, 1, 5))
ctl = partial(test, BIN / "keepalive-ctl")


def commands(files: Files, servers: int) -> Iterator[Row]:
    pair = Files(files.home / "pair", servers, is_pair=True)
    main, values, service = files.main, files.home / "values.yaml", files.services[-1]
    server = service.servers[0].address
    ours = test(BIN / "keepalive-py", "-t", "-f", main)
    peers = beside("keepalived", test(KEEPALIVED, "-t", "-f", main), ours)
    peers += "; " + beside("HAProxy", cost("haproxy", "-c", "-f", files.home / "haproxy.cfg"), ours)
    yield Row("`-t`", ours, peers)
    template = ("--template", "cluster.conf.j2", "--values", values)
    yield Row("`-t` of a template", test(BIN / "keepalive-py", "-t", *template))
    yield Row("`--help`", ctl("--help"))
    for name, words in {
        "`config check`": ("check", main),
        "`config check` of a pair": ("check", pair.main),
        "`config lint`": ("lint", main),
        "`config fmt`": ("fmt", "--check", main, *map(files.file_of, files.services)),
        "`config diff`": ("diff", main, pair.main),
        "`config explain`": ("explain", f"{service.vip}:{service.port}", main),
        "`config render`": ("render", *template),
        "`config set`": ("set", "weight", 5, "--server", server, "-f", main),
        "`config set` of a pair": ("set", "weight", 5, "--server", server, "-f", pair.main),
        "`config add-server`": ("add-server", "10.99.0.1", "--like", server, "-f", main),
        "`config remove-server`": ("remove-server", "10.99.0.1", "-f", main),
    }.items():
        yield Row(name, ctl("config", *words))


def spent(daemon: Daemon, work: Callable[[], object]) -> float:
    """Return the daemon's CPU time for `work`."""
    before = daemon.cpu_when_idle()
    work()
    return daemon.cpu_when_idle() - before


def reload_cost(daemon: Daemon, files: Files, reload: Callable[[], object]) -> float:
    def change(weight: int) -> None:
        files.change_weight(weight)
        reload()

    return median(spent(daemon, partial(change, weight)) for weight in (1, 2, 3))


def daemons(files: Files, _servers: int) -> Iterator[Row]:
    figures = []
    for name in ("keepalive-py", "keepalived"):
        daemon = Daemon(name, files.home, files.main)
        with daemon.running():
            start, memory = daemon.cpu_when_idle(), daemon.memory()
            reload = reload_cost(daemon, files, daemon.reload)
            figures.append((start, memory, reload, spent(daemon, partial(daemon.send, signal.SIGUSR1))))
    names = ("start", "memory after it, MB", "reload of one weight", "dump by SIGUSR1")
    for name, ours, theirs in zip(names, *figures, strict=True):
        yield Row(name, ours, beside("keepalived", theirs, ours))
    daemon = Daemon("keepalive-py", files.home, files.main, "--dataplane", "nftables", "--watch")
    with daemon.running():
        yield Row("start with nftables", daemon.cpu_when_idle())
        yield Row("`--watch` with nftables", reload_cost(daemon, files, partial(time.sleep, 2)))


def fetch(path: Path, request: str) -> None:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
        client.sendall(request.encode())
        client.makefile("rb").read()


def haproxy_costs(files: Files) -> dict[str, float]:
    admin = files.home / "haproxy.sock"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    daemon = Daemon("HAProxy", files.home, files.home / "haproxy.cfg")
    with daemon.running():
        wait_until(admin.exists, "HAProxy")
        return {
            "servers": spent(daemon, partial(fetch, admin, "show stat\n")),
            "metrics": spent(daemon, lambda: opener.open("http://127.0.0.1:8405/metrics").read()),
        }


def control(files: Files, _servers: int) -> Iterator[Row]:
    theirs = haproxy_costs(files)
    path, service = files.home / "control", files.services[0]
    server = service.servers[0].address
    daemon = Daemon("keepalive-py", files.home, files.main, "--control", str(path), "--dataplane", "nftables")

    def command(line: str) -> float:
        before = daemon.cpu_when_idle()
        own = ctl("--control", path, *line.split(), statuses=(0, 1, 2, 3))  # `doctor` finds no servers
        return own + daemon.cpu_when_idle() - before

    async def set_weights() -> None:
        client = Control(str(path))
        for each in files.services[:100]:
            await client.weight(each.servers[0].address, 5)

    with daemon.running():
        yield Row("the first command", command("status"))
        lines = ["status", f"why {server}", f"drain {server}", f"undrain {server}", "overrides", "events"]
        for line in (*lines, "servers", "checks", "table", "doctor", "reload --preview"):
            yield Row(f"`{line.removesuffix(f' {server}')}`", command(line))
        yield Row("`doctor SERVICE`", command(f"doctor {service.vip}:{service.port}"))
        for route in ("status", "overview", "services", "servers", "snapshot", "metrics"):
            ours = spent(daemon, partial(fetch, path, f"GET /v1/{route} HTTP/1.0\r\nHost: localhost\r\n\r\n"))
            yield Row(
                f"API: {route}", ours, beside("HAProxy", theirs[route], ours) if route in theirs else ""
            )
        yield Row("`Control`: up to 100 weights", spent(daemon, lambda: asyncio.run(set_weights())))


def mistakes(files: Files, _servers: int) -> Iterator[Row]:
    path, edited = files.home / "control", files.file_of(files.services[0])
    options = ("--control", str(path), "--state-directory", str(files.home / "state"))
    daemon = Daemon("keepalive-py", files.home, files.main, *options)

    def command(*words: str, status: int = 0) -> float:
        before = daemon.cpu_when_idle()
        return ctl("--control", path, *words, statuses=(status,)) + daemon.cpu_when_idle() - before

    with daemon.running():
        files.change_weight(1)
        yield Row("the first reload", command("reload"))
        edited.write_text(edited.read_text().replace("weight", "wieght", 1))
        yield Row("a refused reload", command("reload", status=1))
    with daemon.running():
        yield Row("start after a typo", daemon.cpu_when_idle())
        files.change_weight(2)
        command("reload")
        yield Row("rollback of one weight", command("config", "rollback", "1"))
        files.change_weight(files.services[0].servers[0].weight + 1)
        for each in map(files.file_of, files.services):
            each.write_text(each.read_text().replace("weight 100", "weight 101"))
        command("reload")
        yield Row("rollback of most weights", command("config", "rollback", "1"))


def cluster(files: Files, _servers: int) -> Iterator[Row]:
    """Two nodes share one file with all services."""
    text = "".join(files.file_of(each).read_text() for each in files.services)
    text = "global_defs {\nscript_user root\n}\n" + text
    etcd, homes, nodes = Etcd(files.home), [files.home / name for name in ("lvs1", "lvs2")], []
    with ExitStack() as stack:
        etcd.start()
        stack.callback(etcd.stop)
        etcd.wait_ready()
        for home in homes:
            home.mkdir()
            (home / "shared.conf").write_text(text)
            lines = f"node {home.name}\nendpoint {etcd.urls[0]}\nconfig_file {home}/shared.conf\n"
            (home / "keepalive_py.conf").write_text(f"cluster {{\n{lines}settle_time 0\n}}\n")
            options = ("--control", str(home / "control"), "--state-directory", str(home / "state"))
            nodes.append(Daemon("keepalive-py", home, home / "shared.conf", *options))
            stack.enter_context(nodes[-1].running())

        def put(text: str) -> float:
            (homes[0] / "shared.conf").write_text(text)
            before = sum(node.cpu_when_idle() for node in nodes)
            own = ctl("--control", homes[0] / "control", "cluster", "config", "put", statuses=(0,))
            return own + sum(node.cpu_when_idle() for node in nodes) - before

        yield Row("the first rollout", put(text))
        yield Row("rollout of one weight", put(text.replace("weight ", "weight 1", 1)))


def library(files: Files, _servers: int) -> Iterator[Row]:
    rows = []

    @contextmanager
    def timed(name: str) -> Iterator[None]:
        began = time.process_time()
        yield
        rows.append(Row(f"library: {name}", time.process_time() - began))

    with timed("`load`"):
        config = load(files.main)
    with timed("`virtual_server` for each service"):
        services = [config.virtual_server(f"{each.vip}:{each.port}") for each in files.services]
    with timed("the `settings` of each server"):
        assert all(server.settings["weight"] for each in services for server in each.real_servers)
    del config, services
    with timed("open, one edit, save"):
        editor = Editor(files.main)
        editor.set("weight", 3, server=files.services[0].servers[0].address)
        editor.save()
    with timed("up to 100 `set`"):
        for each in files.services[:100]:
            editor.set("weight", 4, server=each.servers[0].address)
    yield from rows


def kit(files: Files, servers: int) -> Iterator[Row]:
    if servers > MAX_KIT_SERVERS:
        return
    (files.home / "test_time.py").write_text(KIT_TEST)
    (files.home / "pytest.ini").write_text("[pytest]\nasyncio_mode = auto\n" + KIT_OPTIONS)
    output = subprocess.check_output([sys.executable, "-m", "pytest", "-qs"], cwd=files.home, text=True)
    for line in output.splitlines():
        if line.startswith("timed "):
            _, name, seconds = line.split()
            yield Row(f"kit: start of `{name}`", float(seconds))


PARTS = {part.__name__: part for part in (commands, daemons, control, mistakes, cluster, library, kit)}


def main() -> None:
    parser = argparse.ArgumentParser(description="Time every interface on realistic files.")
    parser.add_argument("parts", nargs="*", default=list(PARTS), metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--servers", type=int, nargs="+", default=[4, 1000, 10_000])
    given = parser.parse_args()
    sizes = " | ".join(f"{servers:,}" for servers in given.servers)
    print(f"| CPU seconds | {sizes} | growth | peer |\n|---|{'--:|' * (len(given.servers) + 1)}---|")
    for part in given.parts:
        table: dict[str, list[Row]] = {}
        for servers in given.servers:
            with tempfile.TemporaryDirectory(dir="/run") as home:
                for row in PARTS[part](Files(Path(home), servers), servers):
                    table.setdefault(row.name, []).append(row)
        for name, rows in table.items():
            cells = [f"{row.seconds:.3f}" for row in rows] + ["–"] * (len(given.servers) - len(rows))
            growth = f"{rows[-1].seconds / rows[-2].seconds:.1f}" if len(rows) == len(cells) > 1 else "–"
            print(f"| {name} | {' | '.join(cells)} | {growth} | {rows[-1].peer} |", flush=True)


if __name__ == "__main__":
    isolate()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # an installed program has its bytecode
    main()
