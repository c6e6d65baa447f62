"""Two properties of a reload's verdict, over the declared keywords and over any files.

- A typo never changes what runs, nor is it ignored, without a refusal or a printed message.
- A deliberate edit is applied.

Each time, the validating command must exit as the reload does. The daemon is that of the test kit, which runs
no script; it reads the files as the real one does, on a host of `lab.reloads`.

A typo is a letter, a unit, a range, or a word such as `false`. It may also be another valid text, which must
run as written. CI runs every 19th case.
"""

import argparse
import asyncio
import contextlib
import io
import os
import random
import re
import socket
import sys
import tempfile
import warnings
from collections import Counter
from dataclasses import replace
from pathlib import Path
from unittest import mock

import structlog

from keepalive_py.cli import ctl
from keepalive_py.config.secret import Secret
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load, read
from keepalive_py.errors import ConfigError
from keepalive_py.testing import VirtualClock, run_daemon
from lab.reloads.cases import CASES, KEYWORDS
from lab.reloads.configurations import compose
from lab.reloads.network import CONFIG, HOLDERS, LAB, become_host, make_certificates, run

NEW = LAB / "new.conf"
PARSER = ctl.argument_parser("config")
# Earlier releases have only `config check`.
VALIDATE = ["validate", "--no-daemon", "-f", str(CONFIG)] if "config.validate" in ctl.FILES else ["check"]
SWITCHES = {each.name for each in KEYWORDS.values() if each.kind.name == "switch"}
UNITS = ("ms", " ms", " min", "m", "%", " %", "k", " h")
SERVER = re.compile(
    r"^[ \t]*real_server [^{}]*\{(?:[^{}]|\{(?:[^{}]|\{[^{}]*\})*\})*\}[ \t]*\n", re.MULTILINE
)


def misspelt(word, rng):
    at = rng.randrange(len(word))
    return word[:at] + ("O" if word[at].isdigit() else "qx"[word[at] == "q"]) + word[at + 1 :]


def typos(line, rng):
    """Yield the line with each kind of typo, and the word before and after it."""
    words = line.split()
    last = len(words) - 1 - (words[-1] == "{")
    changes = [
        (0, misspelt(words[0], rng)),
        (last, f"{words[last]} {rng.choice(('false', 'off', 'no', '0'))}"),
    ]
    if last:
        changes.append((at := rng.randint(1, last), misspelt(words[at], rng)))
    for at, word in enumerate(words):
        if re.fullmatch(r"[0-9]+(\.[0-9]+)?", word):
            changes += [(at, word + rng.choice(UNITS)), (at, rng.choice((f"{word}-9", "9" * 20 + word)))]
        elif re.fullmatch(r"[0-9.]{7,}", word):
            changes.append((at, f"{word}-250"))
    for at, word in changes:
        yield (
            " ".join([*words[:at], word, *words[at + 1 :]]),
            words[at].strip('"'),
            word.split()[-1].strip('"'),
        )


def deliberate_edits(text):
    yield "a comment", f"# edited\n{text}"
    for name, value in (("priority", 77), ("delay_loop", 17), ("connect_timeout", 7), ("lb_algo", "lc")):
        yield name, re.sub(rf"(?m)^([ \t]*{name})[ \t]+\w+[ \t]*$", rf"\1 {value}", text, count=1)
    yield "a server less", SERVER.sub("", text, count=1)
    yield "no servers", SERVER.sub("", text)
    yield "weight 0", SERVER.sub(lambda found: re.sub(r"\bweight \d+", "weight 0", found[0], count=1), text)
    # An instance without its IPv6 addresses is one of IPv4, and may collide with another.
    yield "no addresses", re.sub(r"(?m)^(\s*virtual_ipaddress\s*\{)[^{}:]*\n(\s*\})", r"\1\n\2", text)
    yield (
        "an address more",
        re.sub(r"(?m)^(\s*virtual_ipaddress\s*\{\s*\n)(?=\s*\d+\.)", r"\1 192.0.2.77\n", text, count=1),
    )
    service = "virtual_server 192.0.2.77 80 {\nlb_kind DR\nprotocol TCP\nreal_server 192.0.2.78 80 {\n}\n}\n"
    yield "a service more", service + text


def meaning(text):
    NEW.write_text(text)
    return read(Options(config_file=str(NEW))).config


class Trials:
    def __init__(self):
        self.counts = Counter()

    def note(self, outcome, subject):
        self.counts[outcome] += 1
        if "WRONG" in outcome:
            print(f"{outcome}: {subject}", flush=True)

    @contextlib.asynccontextmanager
    async def running(self, text):
        """Yield a function that tries another text, and returns the refusal and the printed warnings."""
        CONFIG.write_text(text)
        async with run_daemon(CONFIG, sockets=False, clock=self.clock, strict=False, run_scripts=False) as lb:
            reloader = lb.runtime.reloader

            def load_on_host():
                loaded = load(Options(config_file=str(CONFIG)))
                loaded = replace(loaded, config=lb.host.confine(loaded).config)
                reloader.load_config = lambda *_, **__: loaded
                return loaded

            async def attempt(new, subject):
                NEW.write_text(new)
                args = PARSER.parse_args(["config", *VALIDATE, str(NEW)])
                with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
                    is_valid = args.run(args) == 0
                CONFIG.write_text(new)
                load_on_host()
                is_applied = await lb.reload()
                self.note(f"validation: {'agrees' if is_valid == is_applied else 'WRONG'}", subject)
                CONFIG.write_text(text)
                if is_applied:
                    await lb._run(reloader.activate(first))
                return lb.refusal, lb.runtime.backend.config_state().status().get("warnings")

            await lb._run(reloader.activate(first := load_on_host()))
            yield attempt

    async def try_file(self, name, text, numbers, edits):
        """Make typos in the lines with these numbers, and the deliberate edits."""
        lines, before, rng = text.split("\n"), meaning(text), random.Random(f"{self.seed} {name}")
        async with self.running(text) as attempt:
            for title, new in (each for each in edits if each[1] != text):
                refusal, _ = await attempt(new, f"{name}: {title}")
                self.note(
                    f"edit: {'WRONG, refused' if refusal else 'applied'}", f"{name}: {title}: {refusal}"
                )
            for number in numbers:
                for line, old, word in typos(re.split("[#!]", lines[number])[0], rng):
                    new, subject = "\n".join([*lines[:number], line, *lines[number + 1 :]]), f"{name}: {line}"
                    refusal, printed = await attempt(new, subject)
                    if refusal or printed:
                        outcome = "refused" if refusal else "applied with a message"
                    elif (after := meaning(new)) != before:
                        outcome = (
                            "another valid text"
                            if is_as_written(before, after, old, word)
                            else "WRONG, misread"
                        )
                    elif re.fullmatch(r"\s*real_server \S+ 0 \{", line):  # no port means port 0
                        outcome = "the same server, with its port written out"
                    else:
                        is_idle = meaning("\n".join(lines[:number] + lines[number + 1 :])) == before
                        outcome = "the line had no effect" if is_idle else "WRONG, ignored"
                    self.note(f"typo: {outcome}", subject)

    async def try_keywords(self, cases):
        for case in cases:
            texts = [compose([(case, 100, level)]).text for level in range(3)]
            lines, known = texts[1].split("\n"), texts[0].split("\n")
            numbers = [number for number in settings(lines) if lines[number] not in known]
            self.counts["keywords"] += 1
            self.counts["keywords whose edits lose something, and are left out"] += bool(case.loses)
            edits = [] if case.loses else [("removed", texts[0]), ("changed", texts[2])]
            await self.try_file(case.keyword, texts[1], numbers[:3], edits)
            if edits:
                await self.try_file(case.keyword, texts[0], (), [("added", texts[1])])

    async def try_all(self, cases, files, seed):
        self.seed = seed
        async with contextlib.aclosing(VirtualClock()) as self.clock:
            await self.try_keywords(cases)
            for name, text in files.items():
                numbers = settings(text.split("\n"))
                numbers = random.Random(f"{seed} {name}").sample(numbers, min(4, len(numbers)))
                try:
                    await self.try_file(name, text, numbers, deliberate_edits(text))
                    self.counts["files"] += 1
                except ConfigError:
                    self.counts["files that do not start"] += 1


def settings(lines):
    return [number for number, line in enumerate(lines) if re.match(r"\s*\w", line)]


def is_as_written(before, after, old, word):
    """Tell whether the typo is a free text or a valid value, and runs so. A lost interface or file is not."""
    interfaces = {name for _, name in socket.if_nameindex()} - {*HOLDERS}  # the announcer creates its own
    is_input = old.startswith("/") and os.path.isfile(old) and old != str(CONFIG)  # a rollout creates that
    is_of_host = old in interfaces or is_input
    word = "=False" if word in ("false", "off", "no") and old in SWITCHES else word
    forms = word, re.sub(r"(?<=\.)\d+-250$", "250", word)  # in a free text, or the last address of a range
    return not is_of_host and any(shown(after).count(each) > shown(before).count(each) for each in forms)


def shown(config):
    with mock.patch.object(Secret, "__repr__", lambda secret: repr(secret.text)):
        return repr(config)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="use these files in place of the keywords")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="use each Nth keyword")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    files = {path.name: path.read_text(errors="replace") for path in args.files}
    with tempfile.TemporaryDirectory() as certificates:
        make_certificates(Path(certificates))
        become_host(Path(certificates))
    run("ip link add red type bridge")  # for `vrf`
    warnings.simplefilter("ignore")
    structlog.configure(processors=[], logger_factory=structlog.ReturnLoggerFactory())
    asyncio.run((trials := Trials()).try_all(() if files else CASES[:: args.every], files, args.seed))
    for outcome, count in sorted(trials.counts.items()):
        print(f"{count:6} {outcome}")
    return any("WRONG" in outcome for outcome in trials.counts)


if __name__ == "__main__":
    sys.exit(main())
