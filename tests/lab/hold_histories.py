"""Seeded histories after an undone edit: renames, moves, retries, typos, other teams' edits, and corrections.

    PYTHONPATH=tests python -m lab.hold_histories 20               # prints them, without their outcomes
    PYTHONPATH=tests python -m lab.hold_histories 20 --outcomes

The daemon is that of the test kit, under the name keepalived. The verdict of a trial is played, and the
services have no clients. `play` fails if other files than the restored ones run unasked, or if the last
command does not apply files without a typo that it should.
"""

import argparse
import asyncio
import random
import re
import sys
import tempfile
from pathlib import Path
from unittest import mock

import structlog

from keepalive_py.control.reloads import ReloadRequest, TrialResult
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.trial.elections import Elections
from keepalive_py.daemon.trial.trial import NodeTrial
from keepalive_py.testing import run_daemon

FILES = {
    "shop.conf": """allow_address_group office {;10.7.0.0/16;}
vrrp_instance pair {;interface lo;virtual_router_id 7;priority 150;virtual_ipaddress {;192.0.2.10;};}
virtual_server 192.0.2.10 8000 {;lb_algo wrr;lb_kind NAT;protocol TCP;delay_loop 5;persistence_timeout 30
waddr_group_name office
real_server 10.0.0.1 80 {;weight 3;TCP_CHECK {;connect_port 8080;};}
real_server 10.0.0.2 80 {;weight 2;};};""",
    "blog.conf": "virtual_server 192.0.2.10 443 {;lb_algo lc;lb_kind NAT;protocol TCP;"
    "real_server 10.0.1.1 443 {;weight 5;};};",
}
# Each is a text of the shop's file, what replaces it, and a third value if there is one.
SERVER = "waddr", "real_server 10.0.0.66 80 {;weight 1;};waddr", None
HARMFUL = (
    ("lb_algo wrr", "lb_algo sh", "lb_algo wlc"),
    ("connect_port 8080", "connect_port 9", "connect_port 8081"),
    ("priority 150", "priority 7", "priority 140"),
    ("10.7.0.0/16", "10.7.0.0/16;0.0.0.0/1", None),
    ("persistence_timeout 30\n", "#\n", "persistence_timeout 60\n"),
    SERVER,
)
HARMLESS = ("delay_loop 5", "delay_loop 6", None), ("weight 2", "weight 4", None)
UNRELATED = (
    ("shop.conf", "office", "staff"),
    ("shop.conf", "vrrp_instance pair", "vrrp_instance couple"),
    ("shop.conf", "192.0.2.10 8000", "192.0.2.10 8001"),
    ("shop.conf", "10.0.0.1 80", "10.0.0.11 80"),
    ("shop.conf", "66 80 {;weight 1", "66 80 {;weight 9"),
    ("shop.conf", "protocol TCP", "protocol TCP;# a comment"),
    ("blog.conf", "weight 5", "weight 6"),
    ("blog.conf", "lb_algo lc", "lb_algo rr"),
)
TYPOS = ("weight 5", "wieght 5"), ("protocol TCP", "protocol TCP;qourum 1"), ("weight 5", "weight 7 8")
COMMANDS = ("reload", "reload --confirm", "reload --trial", "SIGHUP", "a restart")
DENIED = (("clients_denied", "TCP 192.0.2.10:8000"),)


def words_of(text):
    return [line.split() for line in re.split("[;\n]", text) if not line.startswith("#") and line.strip()]


class History:
    def __init__(self, seed, directory):
        self.chance = random.Random(seed)
        self.directory = directory
        self.texts = dict(FILES)
        self.story = []
        self.verdict = TrialResult()

    def edit(self, name, old, new):
        if old in self.texts[name]:
            self.texts[name] = self.texts[name].replace(old, new)
            self.write()
            self.story.append(f"{name}: `{old.strip()}` becomes `{new.strip()}`")
            return True
        return False

    def write(self):
        for name, text in self.texts.items():
            (self.directory / name).write_text(text.replace(";", "\n"))

    async def command(self, name):
        """Return whether the files run afterwards. A restart is only asked what it would run."""
        self.story.append(name)
        if name == "a restart":
            return load_at_start(self.runtime.options, read_only=True).instead_of is None
        words = tuple(hold.word for hold in self.runtime.history.holds.all) if "WORD" in name else ()
        request = ReloadRequest(
            is_typed=name != "SIGHUP",
            is_unattended=name == "SIGHUP",
            is_confirmed="--confirm" in name,
            hold_words=words,
            trial_seconds=1 if "--trial" in name else None,
        )
        return not (await self.runtime.life_cycle.submit(request).result()).failure

    def restore(self):
        self.texts = {name: f"# restored;{text}" for name, text in FILES.items()}
        self.write()
        self.story.append("both files get their first text back, with a comment")

    async def run(self):
        """Return whether the files run after the last command."""
        chance, harmful = self.chance, self.chance.choice(HARMFUL)
        others = chance.sample(HARMLESS, chance.randint(0, 2))
        for old, new, _ in (harmful, *others):
            self.edit("shop.conf", old, new)
        has_failed = chance.random() < 0.3
        if has_failed:
            self.verdict = TrialResult("clients are denied", effects=DENIED, tests=DENIED)
            assert not await self.command("reload --trial")
            self.story[-1] += ", which fails because the shop's clients suffer; from now on it has none"
            self.verdict = TrialResult()
        else:
            assert await self.command("reload")
            await self.runtime.backend.config_state().rollback(1)
            self.story.append("config rollback 1")

        for _ in range(chance.randint(1, 4)):
            self.edit(*chance.choice(UNRELATED))
            if chance.random() < 0.5:
                assert not await self.command(chance.choice(COMMANDS)), self.story

        ending = chance.choice(("nothing", "revert", "third value", "restore", "restore", "new number"))
        if ending == "third value" and harmful[2]:
            self.edit("shop.conf", harmful[1], harmful[2])
        elif ending == "revert":
            found = re.search(r"real_server 10.0.0.66 [^}]*};waddr", self.texts["shop.conf"])
            self.edit("shop.conf", found[0] if found else harmful[1], harmful[0])
        elif ending == "restore":
            self.restore()
        elif ending == "new number":
            self.edit("shop.conf", "virtual_router_id 7", "virtual_router_id 8")
        has_typo = chance.random() < 0.2 and self.edit("blog.conf", *chance.choice(TYPOS))
        last = chance.choice((*COMMANDS, "reload --trial", "reload --confirm WORD"))
        is_restored = all(words_of(self.texts[name]) == words_of(text) for name, text in FILES.items())
        # The failed test needs the shop's clients, unless the shop has moved, or is as it ran.
        shops = (words_of(texts["shop.conf"]) for texts in (self.texts, FILES))
        may_be_tried = has_failed and "--trial" in last
        is_test_gone = "192.0.2.10 8000" not in self.texts["shop.conf"] or next(shops) == next(shops)
        runs = await self.command(last)

        yields = ending == "new number" and last in ("SIGHUP", "a restart")
        is_released = is_restored or "WORD" in last or yields or (may_be_tried and is_test_gone)
        assert runs == is_released or (has_typo and not runs), self.story
        return runs


async def play(seed, directory):
    """Return the steps of a history, and whether the files run at its end."""
    history = History(seed, directory)
    history.write()
    main = directory / "keepalived.conf"
    main.write_text(f"include {directory}/shop.conf\ninclude {directory}/blog.conf\n")
    with (
        mock.patch.object(sys, "argv", ["/usr/sbin/keepalived"]),
        mock.patch.object(NodeTrial, "_wait_for_first_checks", mock.AsyncMock()),
        mock.patch.object(Elections, "recall", mock.AsyncMock()),
        mock.patch.object(NodeTrial, "watch", mock.AsyncMock(side_effect=lambda *_: history.verdict)),
    ):
        options = Options(state_directory=str(directory / "state"))
        async with run_daemon(main, sockets=False, options=options) as daemon:
            history.runtime = daemon.runtime
            return history.story, await history.run()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("count", type=int, help="number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--outcomes", action="store_true", help="print only whether the files run at the end")
    args = parser.parse_args()
    structlog.configure(processors=[], logger_factory=structlog.ReturnLoggerFactory())
    if not args.outcomes:
        print("The daemon has the name keepalived. Do the files run after the last step? `;` ends a line.")
        print(*(f"{name}:\n{text}" for name, text in FILES.items()), sep="\n")
    for seed in range(args.first, args.first + args.count):
        with tempfile.TemporaryDirectory() as directory:
            story, runs = asyncio.run(play(seed, Path(directory)))
        print(f"{seed}: {'yes' if runs else 'no'}" if args.outcomes else "\n  ".join((f"\n{seed}:", *story)))


if __name__ == "__main__":
    main()
