"""Gives the commands an input past each limit of docs/reference-api.md, with 500 MB of address space.

    bench/limits.py [WORD...]

It prints the CPU time and memory of each refusal whose name has one of the words, and how the cost grows
below the limits. Exit status 1: a message is missing, a refusal took longer than stated, or the cost is not
linear.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

ADDRESS_SPACE = 500_000_000  # bytes
CTL = (sys.executable, "-m", "keepalive_py.cli.ctl", "config")
CHECK, RENDER = "check c", "render -t t.j2 -v v.yaml"
MAX_GROWTH = 15.0  # of the CPU time, for ten times the input

Files = Mapping[str, str]


class Limit(NamedTuple):
    """`seconds` is the stated CPU time, `message` a part of the refusal."""

    name: str
    seconds: float
    message: str
    files: Callable[[], Files]
    command: str = CHECK


def service(head: str, check: str = "") -> str:
    server = f"real_server 10.0.0.1 80 {{\n{check}\n}}"
    return f"virtual_server {head} {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n{server}\n}}\n"


def group(line: str) -> Files:
    return {"c": f"virtual_server_group g {{\n{line}\n}}\n{service('group g')}"}


def template(text: str, values: str = "a: 1") -> Files:
    return {"t.j2": text, "v.yaml": values}


ALIASES = "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))
DOUBLING = "$A0=x\n" + "".join(f"$A{n + 1}=${{A{n}}}${{A{n}}}\n" for n in range(40)) + "${A40}\n"
NESTED = {"c" * n: f"include c{'c' * n}\n" for n in range(1, 120)}
PATTERN = 'HTTP_GET {\nurl {\npath /\nregex "((a{1000}){1000}){1000}"\n}\n}'
LOOPS = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
SEQUENCE = "~SEQ(a,1,700000) delay_loop 5\n"
UNCOUNTED = LOOPS.replace("b in range(99999)", "b in range(a)")
LIMITS = (
    Limit("a file", 2, "64", lambda: {"c": "#" * (65 << 20)}),
    Limit("a line", 2, "102", lambda: {"c": "x" * (60 << 20)}),
    Limit("a line with its definitions", 2, "4096", lambda: {"c": DOUBLING}),
    Limit("files", 2, "10000", lambda: {"c": "include *.i\n", **{f"{n}.i": "#\n" for n in range(10_001)}}),
    Limit("braces of an include", 2, "1000", lambda: {"c": f"include {'{a,b}' * 40}\n"}),
    Limit("includes in each other", 2, "100", lambda: NESTED),
    Limit("values of a sequence", 2, "1000000", lambda: {"c": "~SEQ(a,1,999999999) x\n"}),
    Limit("lines of sequences", 2, "2000000", lambda: {"c": "~SEQ(a,1,999999) @other x\n" * 3}),
    Limit("lines of sequences that are read", 2, "2000000", lambda: {"c": SEQUENCE * 3}),
    Limit("lines of sequences in includes", 2, "2000000", lambda: {"c": "include i\n" * 3, "i": SEQUENCE}),
    Limit("addresses of a line", 2, "65536", lambda: group("2001:db8::/64 80")),
    Limit("the table", 2, "2000000", lambda: group("~SEQ(p,1,200) 10.1.0.0/16 ${p}")),
    Limit("a regex", 2, "200000", lambda: {"c": service("192.0.2.1 80", PATTERN)}),
    Limit("template: a number", 2, "bits", lambda: template("{{ 9 ** (9 ** 9) }}"), RENDER),
    Limit("template: memory", 2, "MB", lambda: template("{{ node * 10 ** 9 }}"), RENDER),
    Limit("template: loops", 2, "turns", lambda: template(LOOPS), RENDER),
    Limit("template: time", 23, "20", lambda: template(UNCOUNTED), RENDER),
    Limit("template: aliases", 2, "more than", lambda: template("{{ a40 }}", ALIASES), RENDER),
    Limit(
        "a text in values", 2, "990",
        lambda: {"v.yaml": f"max_removals: 1\nconfig: {'x' * 1000}"},
        "render -t keepalive-py.service.j2 -v v.yaml",
    ),
)  # fmt: skip


def servers(count: int) -> list[str]:
    return [f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}" for number in range(count)]


def pool(count: int) -> Files:
    blocks = (
        f"real_server {each} 80 {{\nweight {n}\nTCP_CHECK {{\n}}\n}}\n"
        for n, each in enumerate(servers(count))
    )
    return {"c": service("192.0.2.1 80")[:-2] + "".join(blocks) + "}\n"}


def rules(count: int) -> Files:
    lines = (f"-a -t 192.0.2.1:80 -r {each}:80 -m\n" for each in servers(count))
    return {"r": "-A -t 192.0.2.1:80 -s rr\n" + "".join(lines)}


def keys(count: int) -> Files:
    return {"t.j2": "x", "v.json": json.dumps({f"k{number}": 1 for number in range(count)})}


def values(count: int) -> Files:
    head = "method: DR\nservices:\n- name: a\n  vip: 192.0.2.1\n  port: 80\n  servers:\n"
    return {"v.yaml": head + "".join(f"  - address: {each}\n" for each in servers(count))}


GROWTH = (
    ("servers that differ", pool, CHECK),
    ("rules to import", rules, "import --from r"),
    ("keys of JSON values", keys, "render -t t.j2 -v v.json"),
    ("servers in YAML values", values, "render -t cluster.conf.j2 -v v.yaml"),
)


def run(files: Files, command: str) -> tuple[float, float, str]:
    """Return the seconds of CPU time, the megabytes and the output of a command."""

    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE, ADDRESS_SPACE))
        resource.setrlimit(resource.RLIMIT_CPU, (120, 120))

    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryFile("w+", errors="replace") as output:
        for file, text in files.items():
            Path(name, file).write_text(text)
        child = subprocess.Popen(
            [*CTL, *command.split()], cwd=name, stdout=output, stderr=output, preexec_fn=limit
        )
        _, _, usage = os.wait4(child.pid, 0)
        output.seek(0)
        return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1000, output.read()


def main(words: list[str]) -> int:
    def is_selected(name: str) -> bool:
        return not words or any(word in name for word in words)

    failed = False
    print("| past the limit of | CPU | stated | memory | message |\n|---|--:|--:|--:|---|")
    for limit in (each for each in LIMITS if is_selected(each.name)):
        seconds, megabytes, output = run(limit.files(), limit.command)
        messages = (line.partition("]: ")[2] for line in output.splitlines())
        message = next((each for each in messages if limit.message in each), f"MISSING: {output[:200]!r}")
        failed |= message.startswith("MISSING") or seconds > limit.seconds or "MemoryError" in output
        print(
            f"| {limit.name} | {seconds:.1f} s | {limit.seconds} s | {megabytes:.0f} MB | {message} |",
            flush=True,
        )
    print("\n| input | 2,000 | 20,000 |\n|---|--:|--:|")
    for name, files, command in (each for each in GROWTH if is_selected(each[0])):
        small, large = (run(files(count), command)[0] for count in (2000, 20_000))
        failed |= large > MAX_GROWTH * small
        print(f"| {name} | {small:.1f} s | {large:.1f} s |", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
