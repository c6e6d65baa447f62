"""The time of an edit of one server in a large file, beside that of `config check`.

Also the time in which one `Editor` replaces 50 of 2,000 servers, and that of a preview for a server that
1,000 services share.

python bench/edits.py [--servers 20000]
"""

import argparse
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import cycle
from pathlib import Path

from keepalive_py.library import Editor

RUNS = 3
CHECK = "        HTTP_GET {\n            url {\n                path /health\n            }\n        }\n"
EDITS = {
    "set": ["set", "weight", "7", "--server", "10.0.20.20"],
    "remove-server": ["remove-server", "10.0.20.20"],
    "add-server --like": ["add-server", "10.9.9.9", "--like", "10.0.20.20"],
    "add-server --like --set": ["add-server", "10.9.9.9", "--like", "10.0.20.20", "--set", "weight", "7"],
    "set --preview": ["set", "weight", "7", "--server", "10.0.20.20", "--preview"],
}


def configuration(servers: int, per_service: int) -> str:
    parts = []
    for service in range(servers // per_service):
        parts.append(f"virtual_server 198.18.{service // 250}.{service % 250 + 1} 80 {{\n")
        parts.append("    lb_algo wrr\n    lb_kind NAT\n    protocol TCP\n")
        for number in range(service * per_service, (service + 1) * per_service):
            parts.append(f"    real_server 10.0.{number // 250}.{number % 250 + 1} 80 {{\n")
            parts.append(f"        weight 1\n{CHECK}    }}\n")
        parts.append("}\n")
    return "".join(parts)


def processor_time() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(file: Path, text: str, words: list[str]) -> float:
    """Return the least processor time of the command, in seconds."""
    command = [sys.executable, "-m", "keepalive_py.cli.ctl", "config", *words]
    times = []
    for _ in range(RUNS):
        file.write_text(text)
        start = processor_time()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        times.append(processor_time() - start)
    return min(times)


def measure_editor(file: Path, text: str, edit: Callable[[Editor], object]) -> float:
    """Return the least processor time for reading, editing and saving the file, in seconds."""
    times = []
    for _ in range(RUNS):
        file.write_text(text)
        start = time.process_time()
        with Editor(file) as editor:
            edit(editor)
        times.append(time.process_time() - start)
    return min(times)


def replace_many(file: Path, per_service: int) -> None:
    text = configuration(2000, per_service)
    names = [f"10.0.{number // 250}.{number % 250 + 1}" for number in range(2000)]
    pairs = [(old, f"10.9.9.{number + 1}") for number, old in enumerate(names[:50])]
    service = "198.18.0.1:80"

    def by_copies(editor: Editor) -> None:
        for old, new in pairs:
            editor.add_server(new, like=old, settings={"alpha": True})
            editor.remove_server(old)

    def by_pool(editor: Editor) -> None:
        for old, new in pairs:
            editor.add_server(new, service=service)
            editor.remove_server(old, service=service)

    def by_list(editor: Editor) -> None:
        editor.set("real_server", [new for _, new in pairs] + names[50:per_service], service=service)

    single = measure_editor(file, text, lambda editor: editor.add_server("10.9.9.9", like=names[0]))
    print(f"2000 servers, {per_service} in each service: one Editor adds a server in {single:.2f} s")
    for edit in (by_copies, by_pool, by_list) if per_service >= 50 else (by_copies,):
        seconds = measure_editor(file, text, edit)
        title = f"replaces 50 {edit.__name__.replace('_', ' ')}"
        print(f"  {title:24} {seconds:.2f} s, {seconds / single:.1f} times as long")


def preview_shared(file: Path) -> None:
    hosts = cycle(range(1, 5))
    text = re.sub(r"real_server \S+", lambda _: f"real_server 10.0.0.{next(hosts)}", configuration(4000, 4))
    words = ["add-server", "10.9.9.9", "--like", "10.0.0.1", "-f", str(file)]
    edit, preview = measure(file, text, words), measure(file, text, [*words, "--preview"])
    print(f"a server of 1000 services: add-server --like {edit:.2f} s, with --preview {preview:.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", type=int, default=20_000)
    servers = parser.parse_args().servers
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "keepalived.conf")
        for per_service in (10, 50, 2000):
            replace_many(file, per_service)
        preview_shared(file)
        for per_service in (10, servers):
            text = configuration(servers, per_service)
            check = measure(file, text, ["check", str(file)])
            print(f"{servers} servers, {per_service} in each service: config check {check:.2f} s")
            for title, words in EDITS.items():
                seconds = measure(file, text, [*words, "-f", str(file)])
                print(f"  {title:24} {seconds:.2f} s, {seconds / check:.1f} times as long")


if __name__ == "__main__":
    main()
