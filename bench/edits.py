"""The time of an edit of one server in a large file, beside that of `config check`.

python bench/edits.py [--servers 20000]
"""

import argparse
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", type=int, default=20_000)
    servers = parser.parse_args().servers
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "keepalived.conf")
        for per_service in (10, servers):
            text = configuration(servers, per_service)
            check = measure(file, text, ["check", str(file)])
            print(f"{servers} servers, {per_service} in each service: config check {check:.2f} s")
            for title, words in EDITS.items():
                seconds = measure(file, text, [*words, "-f", str(file)])
                print(f"  {title:24} {seconds:.2f} s, {seconds / check:.1f} times as long")


if __name__ == "__main__":
    main()
