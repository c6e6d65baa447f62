"""python -m lab.endurance [CHECKS]: let faults last, as root, and print how much each process has grown."""

import argparse
import asyncio
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from lab.endurance import faults
from lab.endurance.node import PLAIN, WatchedSite, run_alone
from lab.endurance.vitals import family
from lab.outages.site import ETCDCTL, PATIENCE, Program, Receiver, path_of, shell
from lab.outages.things import HOME, THINGS, configuration

# By how much a figure may rise. `blocks` are those of Python's allocator: an object takes one or two.
NOISE = {"kilobytes": 1024, "blocks": 500, "descriptors": 0, "threads": 0, "tasks": 0, "bytes": 1000}
# A sample ends before all periodic jobs have run once. Without its collector, the daemon keeps 30 blocks and
# 3 kB for each failed HTTP check, so a few thousand checks still show that.
SAMPLE_NOISE = {"kilobytes": 4096, "blocks": 10_000}
SAMPLES = 18
DASHBOARD_PORT = 8080
STAYING = ("192.0.2.2", "haproxy")  # the peers with which BFD stays up, and VRRP stays master
COMMANDS = {
    "sessions": "sessions --follow",
    "register": "register web 10.0.0.7:80 --cluster other --endpoint https://127.0.0.1:2379 --lease 2"
    f" --ca {HOME}/pem --user lb --password-file {path_of('password_file')}",
    "dashboard": f"dashboard --port {DASHBOARD_PORT}",
}


class Run:
    """A sample has only the features that need no worker, and no restless server that fills the queues."""

    def __init__(self, release, *, is_sample):
        self.is_sample = is_sample
        config = PLAIN if is_sample else configuration(*THINGS)
        config = config.replace("event vrrp_state\n", "")  # the webhook gets all events
        self.site = WatchedSite(config + faults.services(is_sample=is_sample), release)
        self.installation = self.site.installation
        faults.prepare()
        ctl = f"env KEEPALIVE_CONTROL={HOME}/control {self.installation.bin}/keepalive-ctl"
        self.commands = {name: Program(f"{ctl} {words}") for name, words in COMMANDS.items()}
        if is_sample:
            del self.commands["register"]
        self.host = Namespace("faults", is_new=False)

    def begin(self, *, hangs):
        """The peers work at first. Then they end, or with `hangs` they stop answering."""
        self.site.start()
        self.site.wait_state("MASTER")
        for program in self.commands.values():
            program.start()
        for line in ("The link works once", "Bytes out"):  # of the dashboard and of `sessions`
            eventually(
                lambda line=line: line in Path("programs.log").read_text(),
                within=PATIENCE,
                every=0.2,
                what=line,
            )
        if not self.is_sample:
            listing = f"{ETCDCTL} --user lb:secret get --prefix /keepalive_py/other/servers"
            eventually(lambda: shell(listing), within=PATIENCE, every=0.2, what="the registration")
        for name, peer in self.site.peers.items():
            if name in STAYING:
                continue
            if hangs and not isinstance(peer, Receiver):
                peer.process.send_signal(signal.SIGSTOP)
                continue
            peer.stop()
            if hangs:
                self.host.run(faults.listen("127.0.0.1", peer.port, "silent"))
        if hangs:
            self.host.run(faults.listen("127.0.0.53", 53, "silent"))
        self.host.loop.set_exception_handler(lambda *_: None)  # the checks break off their TLS
        self.tasks = self.host.run(
            faults.begin(f"{HOME}/control", DASHBOARD_PORT, fills_queues=not self.is_sample)
        )

    def failed_checks(self):
        scrape = subprocess.check_output(
            ["curl", "-s", "--unix-socket", f"{HOME}/control", "http://x/metrics"]
        )
        return sum(map(int, re.findall(rb'(?m)^keepalive_probes_total{.*result="failed".* (\d+)$', scrape)))

    def samples(self, count):
        """Yield the vitals of all that is watched, until `count` more checks have failed.

        Counting checks and not seconds gives a slow machine the same run. A process that ends fails it.
        """
        pids = family(self.site.daemon.process.pid)
        pids |= {name: program.process.pid for name, program in self.commands.items()}
        first = self.failed_checks()
        for step in range(1, SAMPLES + 1):
            self.wait_for_failures(first + count * step // SAMPLES)
            stored = sum(file.stat().st_size for file in Path("/var/lib/keepalive_py").rglob("[!.]*"))
            vitals = {name: self.installation.vitals(pid) for name, pid in pids.items()}
            yield {**vitals, "state directory": {"bytes": stored}}

    def wait_for_failures(self, count):
        eventually(lambda: self.failed_checks() >= count, within=8 * PATIENCE, every=0.5, what="the checks")


def judge(samples, noise):
    """Print each figure, and return those that have grown."""
    third = len(samples) // 3
    grown = []
    for name, figures in samples[0].items():
        texts = []
        for figure in (figure for figure in noise if figure in figures):
            values = [sample[name][figure] for sample in samples]
            first, last = values[:third], values[-third:]
            texts.append(f"{figure} {min(first)} -> {min(last)}")
            if min(last) - max(first) > noise[figure]:
                grown.append(f"{figure} of {name}")
        if not any(sample[name].get("has_collector", True) for sample in samples[-third:]):
            grown.append(f"the garbage of {name}, whose collector is off")
        print(f"{name}: {', '.join(texts)}")
    return grown


def run_inside(args):
    run = Run(args.release, is_sample=args.sample)
    run.begin(hangs=args.hang)
    run.wait_for_failures(args.checks // 2)
    before = run.failed_checks()
    grown = judge(list(run.samples(args.checks)), SAMPLE_NOISE if args.sample else NOISE)
    print(f"{run.failed_checks() - before} checks have failed after the warm-up")
    assert not any(map(asyncio.Task.done, run.tasks)), run.tasks
    assert run.site.state() == "MASTER"
    assert not re.findall(".*(?:internal error|Reload).*", run.site.log())
    print(f"WRONG: growth of {', '.join(grown)}" if grown else "ok: all is level")
    return bool(grown)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "checks",
        nargs="?",
        type=int,
        default=100_000,
        help="those that fail, after a warm-up of half as many",
    )
    parser.add_argument("--sample", action="store_true", help="use fewer features, as CI does")
    parser.add_argument("--hang", action="store_true", help="let the peers stop answering, and not end")
    parser.add_argument("--release", metavar="COMMIT", help="test an earlier release")
    args = parser.parse_args()
    if os.getpid() != 1:
        return run_alone("lab.endurance", *sys.argv[1:])
    try:
        return run_inside(args)
    except Exception:
        for log in ("programs.log", "node.log"):
            print(*Path(HOME, log).read_text().splitlines()[-15:], sep="\n")
        raise


if __name__ == "__main__":
    sys.exit(main())
