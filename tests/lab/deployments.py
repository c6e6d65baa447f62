"""Seeded histories of what deployment tools do to a node. After each start, keepalived is the oracle.

    PYTHONPATH=tests python -m lab.deployments 200
    PYTHONPATH=tests python -m lab.deployments 10 --release 7f074a8

A history writes files, runs `-t`, sends SIGHUP, runs the unit's ExecReload, restarts, boots, upgrades, and
boots a clone with the node's state. Its edits are ordinary ones, a generator's files, typos, lines that
pass `-t` with a warning, blank and deleted files, a retired node's file, and scripts and interfaces that come
late. The daemon has the package's options.

After each start, its IPVS table and addresses must be those of a keepalived that starts on a new
host with the same files. Late things have arrived by then, as keepalived needs them.

With an odd seed, the daemon has the name keepalived. Then the same holds after each SIGHUP, unless a file is
blank, on hold, or is the missing main file, or a running instance would move to a missing interface.

Some histories cut a file or roll back. Under such a hold, keepalived gets the files that were accepted last,
and the daemon must have a critical problem. Files without the accepted address run in spite of a rollback.
A restart that finds no file leaves the table, as the package's
`--dont-release-ipvs` says, so only the addresses are compared. The output counts both.
"""

import argparse
import contextlib
import io
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from releases.installation import ROOT, Installation

from keepalive_py.cli import ctl
from keepalive_py.client.blocking import Client
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import LabError, eventually
from keepalive_py.system import upgrade
from lab import table
from lab.daemons import Keepalived, KeepalivePy, PreloadedKeepalivePy
from lab.reloads.host_state import IPVS

MAIN = "keepalived.conf"
PORTS = {"conf.d/blog.conf": 81, "conf.d/shop.conf": 80}
LIMIT = 300  # seconds for a step
SETTLE_TIME = 40  # seconds in which both programs have to agree
PACKAGE_OPTIONS = ("--dont-release-ipvs",)
RETIRED = "global_defs {\n router_id spare\n}\n"
UNDONE = " persistence_timeout 77\n"
# Lines that pass `-t` with a warning, as public files have them. Those of a service replace a running line.
SCRIPTS = "global_defs {\n enable_script_security\n script_user root\n}\n"
INSTANCE_WARNINGS = (
    'notify_master "/bin/true master >>/var/log/role.log 2>&1"',
    'notify_backup "/bin/true backup | /bin/true"',
    "priority 120 higher",
    "priority 120 nopreempt",
    "garp_master_delay 500 ms",
    "notify_stop /bin/true#old",
)
SERVICE_WARNINGS = (
    (r"weight \d", "weight 10 11"),
    (r"weight \d", "weight 12 inhibit_on_failure"),
    (r"lb_algo \w+", "lb_algo lc lb_kind DR"),
    ("protocol TCP", "protocol TCP\n persistence_timeout 5 minutes"),
    ("protocol TCP", "protocol TCP\n virtualhost shop example"),
    ("protocol TCP", "protocol TCP\n virtualhost shop!example"),
)
COMMANDS = ctl.argument_parser("reload")


class Host:
    """A network namespace and a directory, with one of the two programs."""

    def __init__(self, directory, links):
        self.directory = directory
        self.namespace = Namespace(directory.name)
        (directory / "conf.d").mkdir(parents=True, exist_ok=True)
        for name in links:
            self.add_link(name)

    def add_link(self, name):
        self.namespace.ip(
            f"link add {name} up type veth peer name {name}p",
            f"link set {name}p up",
            f"address add 10.3.{len(name)}.1/24 dev {name}",
        )

    def write(self, files):
        for name in (MAIN, *PORTS):
            path = self.directory / name
            if name not in files:
                path.unlink(missing_ok=True)
            elif not path.exists() or path.read_text() != files[name]:
                draft = path.with_name(".draft")
                draft.write_text(files[name])
                draft.rename(path)

    def addresses(self):
        lines = self.namespace.output(["ip", "-o", "-4", "address"]).splitlines()
        return sorted(" ".join(line.split()[1:4]) for line in lines if " 192.0.2." in line)

    def table(self):
        return table.parse(self.namespace.output(["ipvsadm", "-Sn"]))


class History:
    def __init__(self, seed, directory, program=None, has_holds=True):
        self.has_holds = has_holds
        self.cut = set()  # the files that are cut
        self.chance = random.Random(seed)
        self.directory = directory
        self.program = program  # of a release
        self.counts = Counter()
        self.trace = []
        self.links = ["eth0"]
        self.late_links = []
        self.late_scripts = []
        self.host = Host(directory / "ours", self.links)
        self.node = 0
        self.is_keepalived = seed % 2 == 1
        self.daemon = self._create_daemon()
        self.files = {MAIN: self._main(), **{name: self._service(name) for name in PORTS}}
        self.accepted = {}  # the files that the daemon runs
        self.has_rolled_back = False

    def run(self):
        self.host.write(self.files)
        self._start(is_boot=True, compares=False)
        edits = [self.edit_service, self.edit_service, self.edit_instance, self.misspell, self.blank]
        edits += [self.delete, self.name_late_script, self.name_late_link]
        edits += [self.generate, self.generate, self.retire, *[self.warn] * 6]
        edits += [self.cut_file, self.roll_back] if self.has_holds else []
        deliveries = [self.test, self.signal, self.signal, self.reload, self.reload]
        for _ in range(2):
            for _ in range(self.chance.randint(1, 3)):
                self._take(self.chance.choice(edits))
                self.host.write(self.files)
                for delivery in self.chance.sample(deliveries, self.chance.randint(0, 2)):
                    self._take(delivery)
            if self.chance.random() < 0.12:
                self._take(self.upgrade)
            self._take(self.chance.choice((self.restart, self.restart, self.boot, self.boot, self.clone)))

    def close(self):
        if self.is_running:
            self.daemon.stop()
        self.host.namespace.close()

    def _take(self, step):
        self.trace.append(step.__name__)
        self.counts[step.__name__] += 1
        step()

    def _create_daemon(self):
        options = ("-G", *PACKAGE_OPTIONS, f"--state-directory={self.directory}/state", f"-inode{self.node}")
        kind = KeepalivePy if self.program else PreloadedKeepalivePy
        daemon = kind(self.host.namespace, self.host.directory, options=options)
        daemon.program = self.program or daemon.program
        if self.is_keepalived:
            link = self.directory / "keepalived"
            if not link.exists():
                link.symlink_to(daemon.program)
            daemon.program = str(link)
        return daemon

    @property
    def is_running(self):
        return self.daemon.child is not None and self.daemon.exit_status() is None

    # ------------------------------------------------------------ edits

    def _service(self, name, line=""):
        servers = "".join(
            f" real_server 10.2.0.{host} 8080 {{\n  weight {self.chance.randint(1, 9)}\n }}\n"
            for host in self.chance.sample(range(11, 17), self.chance.randint(1, 3))
        )
        scheduler = self.chance.choice(("rr", "wrr", "wlc"))
        settings = f" lb_algo {scheduler}\n lb_kind NAT\n protocol TCP\n {line}\n"
        return f"virtual_server 192.0.2.10 {PORTS[name]} {{\n{settings}{servers}}}\n"

    def _main(self, line="", link="eth0"):
        address = f"192.0.2.{self.chance.randint(10, 60)}"
        if self.cut:  # without the accepted address, even cut files would run
            address = next(iter(re.findall(r"(\S+)/32", self.accepted.get(MAIN, ""))), address)
        return (
            f"vrrp_instance pair {{\n interface {link}\n version 3\n virtual_router_id 7\n advert_int 0.1\n"
            f" {line}\n virtual_ipaddress {{\n  {address}/32\n }}\n}}\ninclude conf.d/*.conf\n"
        )

    def _write(self, name, text):
        """Write a file, or delete it for None."""
        self.files.pop(name, None)
        self.cut.discard(name)
        if text is not None:
            self.files[name] = text
        if "include" not in self.files.get(MAIN, ""):  # a cut that no reload sees again would be another case
            for each in sorted(self.cut):
                self._write(each, self._service(each))

    def edit_service(self):
        name = self.chance.choice(list(PORTS))
        self._write(name, self._service(name))

    def edit_instance(self):
        self._write(MAIN, self._main())

    def generate(self):
        """Write a file with a generator's habits: a server twice, a repeated line, or an obsolete keyword."""
        name = self.chance.choice(list(PORTS))
        twice = 2 * "real_server 10.2.0.20 8080 {\n  weight 1\n }\n "
        habits = self.chance.sample([twice, "protocol TCP\n", "nat_mask 255.255.255.0\n"], 2)
        self._write(name, self._service(name, " ".join(habits)))

    def warn(self):
        name = self.chance.choice([MAIN, *PORTS])
        if name == MAIN:
            self._write(name, SCRIPTS + self._main(self.chance.choice(INSTANCE_WARNINGS)))
        else:
            self._write(name, re.sub(*self.chance.choice(SERVICE_WARNINGS), self._service(name), count=1))

    def retire(self):
        self._write(MAIN, RETIRED)

    def misspell(self):
        name = self.chance.choice([MAIN, *PORTS])
        self._write(name, self._main("nopremt") if name == MAIN else self._service(name, "delay_lop 5"))

    def blank(self):
        self._write(self.chance.choice([MAIN, *PORTS]), "\n" * self.chance.randint(0, 7))

    def delete(self):
        self._write(self.chance.choice([MAIN, *PORTS, *PORTS]), None)

    def name_late_script(self):
        script = self.directory / f"script{len(self.trace)}"
        self.late_scripts.append(script)
        name = self.chance.choice([MAIN, *PORTS])
        if name == MAIN:
            self._write(name, self._main(f"notify_master {script}"))
        else:
            self._write(name, self._service(name, f"quorum_up {script}"))

    def name_late_link(self):
        if "bond0" not in self.links:
            self.late_links = ["bond0"]
        self._write(MAIN, self._main(link="bond0"))

    def cut_file(self):
        if self.is_running and self._read_files().keys() > {MAIN}:
            name = self.chance.choice(list(PORTS))
            self._write(name, self._service(name).removesuffix(" }\n}\n"))
            self.cut.add(name)
            self._write(MAIN, self._main())

    def roll_back(self):
        """Undo one setting that no other edit writes. All other files are then on hold."""
        if not self.is_running:
            return
        self.signal()
        names = [name for name in PORTS if "virtual_server" in self.accepted.get(name, "")]
        is_undone_back = any(UNDONE in text for text in self.accepted.values())
        if not names or is_undone_back or self.accepted != self._read_files():
            return
        control, good = Client(str(self.daemon.control), LIMIT), self.accepted
        number = control.get("/v1/config")["generation"]
        self._write(names[0], good[names[0]].replace(" protocol TCP\n", f" protocol TCP\n{UNDONE}"))
        self.host.write(self.files)
        self.reload()
        assert not control.post("/v1/config/rollback", generation=number)["refused"]
        self.accepted = good
        self.has_rolled_back = True

    # ------------------------------------------------------------ the rules

    def _read_files(self):
        """Return the files that the main file leads to."""
        if MAIN not in self.files:
            return {}
        return dict(self.files) if "include" in self.files[MAIN] else {MAIN: self.files[MAIN]}

    def _is_held(self, is_lenient=True):
        """A start is lenient, and so is each reload under the name keepalived."""
        files = self._read_files()
        if self.cut or not self.has_rolled_back:
            return bool(self.cut)
        addresses = [re.findall(r"\S+/32", each.get(MAIN, "")) for each in (files, self.accepted)]
        if is_lenient and addresses[0] != addresses[1]:
            return False
        lines = [
            [text for _, text in sorted(each.items()) if text.strip()] for each in (files, self.accepted)
        ]
        return lines[0] != lines[1]

    def _accept(self, is_lenient=True):
        assert not self._is_held(is_lenient), "held files were applied"
        self.accepted = self._read_files()
        self.has_rolled_back = False

    # ------------------------------------------------------------ deliveries

    def test(self):
        tester = self._create_daemon()
        tester.options += ("-t",)
        tester.start()
        tester.wait(LIMIT)

    def _ask_daemon(self, action, ends):
        """Return the log line that ends the action, or "" if the daemon does not run."""
        known = len(self.daemon.lines())

        def last_line():
            return next((line for line in self.daemon.lines()[known:] if re.match(ends, line)), "")

        action()
        eventually(lambda: last_line() or not self.is_running, within=LIMIT, every=0.3, what=self.daemon.tail)
        return last_line()

    def _reload_by(self, action):
        if self.is_running and self._ask_daemon(action, "Reload (complete|refused)") == "Reload complete":
            self._accept(self.is_keepalived)

    def signal(self):
        self._reload_by(self.daemon.reload)
        files = self._read_files()
        is_honest = files and all(text.strip() for text in files.values()) and not self._is_held()
        lacks_link = self.late_links and "bond0" in files.get(MAIN, "")
        loses_link = lacks_link and "vrrp_instance" in self.accepted.get(MAIN, "")
        if self.is_keepalived and self.is_running and is_honest and not loses_link:
            assert self.accepted == files, f"a signal was refused\n{self.daemon.tail()}"
            self._bring_late_things()
            self.counts["signals that run the files"] += 1
            self._compare(files)

    def reload(self):
        arguments = COMMANDS.parse_args(["--control", str(self.daemon.control), "reload"])
        self._reload_by(lambda: arguments.run(arguments))

    def upgrade(self):
        if not self.is_running:
            return
        end = self._ask_daemon(lambda: self.daemon.send(upgrade.SIGNAL), "Startup complete|Upgrade refused")
        assert end, f"the upgrade has ended the daemon\n{self.daemon.tail()}"
        if end == "Startup complete" and self._config()["origin"] == "files":
            self._accept(is_lenient=False)

    def _config(self):
        eventually(self.daemon.control.exists, within=LIMIT, what="the control socket")
        return Client(str(self.daemon.control), LIMIT).get("/v1/config")

    # ------------------------------------------------------------ starts

    def restart(self):
        if self.is_running:
            self.daemon.stop()
        self._start(is_boot=False)

    def boot(self):
        if self.is_running:
            self.daemon.stop()
        self.host.namespace.close()
        self.host = Host(self.host.directory, self.links)
        self.daemon = self._create_daemon()
        self._start(is_boot=True)

    def clone(self):
        """Boot with this state directory as another node, for which no hold counts."""
        for name in sorted(self.cut):  # keepalived would read the following files as a part of it
            self._write(name, self._service(name))
        self.host.write(self.files)
        self.node += 1
        self.has_rolled_back = False
        self.boot()

    def _bring_late_things(self):
        for name in self.late_links:
            self.host.add_link(name)
        self.links += self.late_links
        self.late_links = []
        for script in self.late_scripts:
            script.write_text("#!/bin/sh\n")
            script.chmod(0o755)
        self.late_scripts = []

    def _start(self, is_boot, compares=True):
        self._ask_daemon(self.daemon.start, "Startup complete")
        self._bring_late_things()
        assert self.is_running == (MAIN in self.files), "a start needs the main file, and nothing else"
        if not self.is_running:
            self.counts["starts without a file"] += 1
            self._compare({}, has_table=is_boot)
        elif self._is_held():
            self.counts["starts under a hold"] += 1
            self._compare(self.accepted)
            problems = self.daemon.status()["problems"]
            critical = [each["kind"] for each in problems if each["severity"] == "critical"]
            assert "config_on_hold" in critical, "a start under a hold is no critical problem"
        else:
            self._accept()
            if compares:
                self.counts["starts that run the files"] += 1
                self._compare(self.accepted)

    def _compare(self, files, has_table=True):
        other = Host(Path(tempfile.mkdtemp(dir=self.directory)), self.links)
        other.write(files)
        keepalived = Keepalived(other.namespace, other.directory, options=("-G",))
        has_instance = "vrrp_instance" in files.get(MAIN, "")
        services = sum("virtual_server" in text for text in files.values())
        seen = {}

        def agree():
            for name, host in (("keepalived", other), ("keepalive-py", self.host)):
                seen[name] = host.addresses(), host.table() if has_table else {}
            addresses, entries = seen["keepalived"]
            is_ready = bool(addresses) == has_instance and len(entries) == services
            return is_ready and seen["keepalived"] == seen["keepalive-py"]

        keepalived.start()
        try:
            # An address that must not come would come within this time.
            time.sleep(1 if has_instance else 2)
            eventually(agree, within=SETTLE_TIME, every=1, what=lambda: f"the result of keepalived: {seen}")
        finally:
            keepalived.stop()
            other.namespace.close()


def play(seed, directory, program, has_holds=True):
    """Return the counts of a history, and what went wrong."""
    history = History(seed, directory / str(seed), program, has_holds)
    try:
        history.run()
    except (AssertionError, LabError) as error:
        return history.counts, f"seed {seed}: {' '.join(history.trace)}: {error}"
    except Exception:
        return history.counts, f"seed {seed}: {' '.join(history.trace)}: {traceback.format_exc()}"
    finally:
        history.close()
        shutil.rmtree(history.directory)
    return history.counts, ""


def arguments():
    parser = argparse.ArgumentParser(prog="python -m lab.deployments", description=__doc__.splitlines()[0])
    parser.add_argument("count", type=int, help="number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=3, help="histories at a time")
    parser.add_argument("--no-holds", action="store_true", help="neither cut a file nor roll back")
    parser.add_argument("--release", metavar="COMMIT", help="try this release instead of the checkout")
    return parser.parse_args()


def main():
    given = arguments()
    if not IPVS.exists():
        command = [ROOT / "tests/kernel/boot", sys.executable, "-m", "lab.deployments", *sys.argv[1:]]
        return subprocess.call(command, env={"LIMIT": str(600 + 60 * given.count), **os.environ})
    os.environ["MAINPID"] = "1"  # as systemd runs ExecReload
    directory = Path(tempfile.mkdtemp(dir="/run"))
    directory.chmod(0o755)
    program = given.release and str(Installation(directory / "venv", given.release).bin / "keepalive-py")
    seeds = range(given.first, given.first + given.count)
    totals, wrong, output = Counter(), 0, sys.stdout
    with (
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.redirect_stderr(io.StringIO()),
        ThreadPoolExecutor(given.jobs) as threads,
    ):
        for counts, violation in threads.map(
            lambda seed: play(seed, directory, program, not given.no_holds), seeds
        ):
            totals += counts
            if violation:
                wrong += 1
                print(violation, file=output, flush=True)
    print(", ".join(f"{count} {name}" for name, count in sorted(totals.items())))
    version = ".".join(map(str, Keepalived.version()))
    print(f"{wrong} of {given.count} histories differ from keepalived {version}")
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
