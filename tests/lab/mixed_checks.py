"""Correct Python checks beside functions that block, spin, leak, crash or hang, in a real daemon.

    PYTHONPATH=tests python -m lab.mixed_checks 20 [--first SEED]

Each function asks a real server, so the state of that server is the verdict that it gives alone. At one
moment the faults begin and some servers die. No other server may fail a run, and the dead ones have to leave:
those of a correct check within the manual's formula plus one interval.
"""

import argparse
import contextlib
import os
import random
import socket
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import NamedTuple

from keepalive_py.lab.waiting import eventually
from lab.check_site import LIMIT, SECURE, Site, check, service

INTERVAL, TIMEOUT, PORT = 1, 2, 4063
HEAD = "import asyncio, ctypes, os, socket, time\n"
FUNCTION = """
kept{number} = []

{word} f{number}(target):
    if target.options["has_fault"] == "True" and os.path.exists(target.options["flag"]):
        {fault}
    {dialogue}
"""
DIALOGUES = {
    "def": """with socket.create_connection((target.address, target.port), 30) as server:
        return server.recv(1) == b"+"
    """,
    "async def": """reader, writer = await asyncio.open_connection(target.address, target.port)
    try:
        return await reader.read(1) == b"+"
    finally:
        writer.close()
    """,
}
FAULTS = {
    "correct": "pass",
    "blocks": "time.sleep({seconds})",
    "spins": "while True: pass",
    "leaks memory": "kept{number}.append(b'x' * (40 << 20))",
    "leaks descriptors": "kept{number}.extend(os.dup(0) for _ in range(500))",
    "crashes": "ctypes.string_at(0)",
    "hangs": "time.sleep(1000)",
}
FATAL = ("spins", "crashes", "hangs")


class Pool(NamedTuple):
    """A function and its servers. It shows its fault on those in `faulty`."""

    number: int
    kind: str
    word: str
    file: str
    seconds: float
    addresses: list
    faulty: list
    dying: dict

    def source(self):
        fault = FAULTS[self.kind].format(**self._asdict())
        return FUNCTION.format(**self._asdict(), fault=fault, dialogue=DIALOGUES[self.word])

    def config(self, directory, flag):
        lines = (f"call {directory}/{self.file}:f{self.number}", "user nobody", f"option flag {flag}")
        servers = {
            f"{each} {PORT}": check("PYTHON_CHECK", *lines, f"option has_fault {each in self.faulty}")
            for each in self.addresses
        }
        return service(
            self.number, servers, f"delay_loop {INTERVAL}\nfall 1\nconnect_timeout {TIMEOUT + self.seconds}"
        )

    def leaving(self):
        return {*self.dying, *(self.faulty if self.kind in FATAL else ())}

    def __str__(self):
        seconds = f" {self.seconds} s" if self.seconds else ""
        return f"{self.word} {self.kind}{seconds} on {len(self.faulty)}/{len(self.addresses)}"


def generate(seed, kinds=(), sizes=(1, 3, 10, 30, 100), blocks=(0.05, 0.15, 0.3, 1, 3, 10)):
    chance, pools = random.Random(seed), []
    kinds = kinds or ["blocks", *chance.sample(list(FAULTS)[1:], 2)]
    for number, kind in enumerate(["correct", "correct", *kinds], 1):
        addresses = [f"127.63.{number}.{n + 1}" for n in range(chance.choice(sizes))]
        faulty = chance.choice([addresses, addresses[:1]])
        dying = {each: chance.choice(["refuses", "silent"]) for each in addresses[::-5]}
        word, file = chance.choice(["def", "async def", "async def"]), chance.choice(["one.py", "two.py"])
        seconds = chance.choice(blocks) if kind == "blocks" else 0
        pools.append(Pool(number, kind, word, file, seconds, addresses, faulty, dying))
    return pools


class Server:
    def __init__(self, address):
        self.listener, self.is_silent = socket.create_server((address, PORT)), False
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        with self.listener, contextlib.ExitStack() as unanswered, contextlib.suppress(OSError):
            while True:
                connection = unanswered.enter_context(self.listener.accept()[0])
                if not self.is_silent:
                    with connection, contextlib.suppress(OSError):
                        connection.send(b"+")

    def die(self, way="refuses"):
        self.is_silent = True
        if way == "refuses":
            with contextlib.suppress(OSError):
                self.listener.shutdown(socket.SHUT_RDWR)


def play(site, node, pools):
    """Return the wrong verdicts, and the seconds until the last dead server of a correct check had left."""
    flag, left, unknown = site.directory / f"{node.directory.name}.flag", {}, set()
    for file in {pool.file for pool in pools}:
        site.write(file, HEAD + "".join(pool.source() for pool in pools if pool.file == file))
    leaving = {each for pool in pools for each in pool.leaving()}
    correct = {each for pool in pools if pool.kind == "correct" for each in pool.addresses}
    with contextlib.ExitStack() as stack:
        servers = {each: Server(each) for pool in pools for each in pool.addresses}
        for server in servers.values():
            stack.callback(server.die)
        node.run(SECURE + "".join(pool.config(site.directory, flag) for pool in pools))
        eventually(lambda: all(each["last"] for each in node.checks().values()), within=LIMIT, what=node.tail)
        flag.touch()
        for pool in pools:
            for address, way in pool.dying.items():
                servers[address].die(way)
        began, least = time.monotonic(), 2 * (INTERVAL + TIMEOUT) + max(pool.seconds for pool in pools)
        while time.monotonic() - began < (least if leaving <= left.keys() else LIMIT):
            for address, state in node.checks().items():
                if state["last"]["result"] == "failed":
                    left.setdefault(address, time.monotonic() - began)
                elif state["last"]["result"] == "unknown":
                    unknown.add(address)
            time.sleep(0.2)
        lines = node.lines()
        flag.unlink()
    wrong = [f"{each} has stayed" for each in leaving - left.keys()]
    wrong += [f"{each} was unknown" for each in unknown & correct]
    wrong += [line for line in lines if "Adding service" in line or "internal error" in line]
    healthy = [f"[{each}]:tcp:{PORT} failed" for each in servers.keys() - leaving]
    wrong += [line for line in lines if any(each in line for each in healthy)]
    return wrong, max(left.get(each, LIMIT) for each in leaving & correct)


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0)
    args, status = parser.parse_args(), 0
    for seed in range(args.first, args.first + args.count):
        with tempfile.TemporaryDirectory(dir="/run") as directory:
            os.chmod(directory, 0o755)
            site, pools = Site(Path(directory)), generate(seed)
            node = site.create_node()
            try:
                wrong, seconds = play(site, node, pools)
            finally:
                node.stop()
        if seconds > 2 * INTERVAL + TIMEOUT:
            wrong.append("a correct check was late")
        print(
            f"seed {seed}: {seconds:.1f} s; {', '.join(map(str, pools))}",
            *wrong[:5],
            sep="\n  WRONG ",
            flush=True,
        )
        status |= bool(wrong)
    return status


if __name__ == "__main__":
    sys.exit(main())
