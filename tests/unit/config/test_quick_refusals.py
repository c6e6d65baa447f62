"""`keepalive-py -t` names the limit that an input exceeds, within 2 GB and 10 s of processor time."""

import resource
import subprocess

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.lab.daemons import installed_program

SERVICE = "virtual_server {} {{\nlb_kind NAT\nprotocol TCP\nreal_server 10.0.0.1 80 {{\n{}\n}}\n}}\n"
DOUBLING = "$A0=\\\nrouter_id a \\\nrouter_id a\n" + "".join(
    f"$A{n + 1}=\\\n$A{n} \\\n$A{n}\n" for n in range(40)
)
GROUP = "virtual_server_group g {{\n{}\n}}\n" + SERVICE.format("group g", "").replace("{", "{{").replace(
    "}", "}}"
)
REGEX = 'HTTP_GET {\nurl {\npath /\nregex "((a{1000}){1000}){1000}"\n}\n}'

# The name of the limit in the message, the main file, and the files that it includes. A number is the size of
# a file of zeros, and a pair is a text and its repetitions.
CASES = {
    "file": ("64 MiB", "include 0\n", [65 << 20]),
    "bytes": ("256 MiB", "include [0-9]*\n", [60 << 20] * 40),
    "line-ends": ("4000000 lines", "include 0\n", [("\n", 60_000_000)]),
    "access-list": ("4000000 lines", "deny_address_group a {\ninclude 0\n}\n", [("11.0.0.1\n", 4_000_001)]),
    "line": ("1022", "include 0\n", [("x", 50_000_000)]),
    "broken-lines": ("limit is 1000", "include 0\n", [('"\n', 1_000_000)]),
    "log": (
        "5000 unusable",
        "include 0\n",
        [("Jan 5 03:42:15 lb1 sshd[7]: Accepted publickey\n", 1_200_000)],
    ),
    "files": ("10000 files", "include 0\n" * 10_001, [("#\n", 1)]),
    "names": ("1000", "include " + "{a,b}" * 30 + "\n", []),
    "nesting": ("100", "include 0\n", [(f"include {n + 1}\n", 1) for n in range(102)]),
    "expansion": ("4096", f"$A={'x' * 900}\n$B={'${A}' * 5}\n${{B}}\n", []),
    "sequence": ("1000000", "~SEQ(n,1,1000000000000) x\n", []),
    "sequences": ("2000000 lines", "~SEQ(a,700000) x\n" * 3, []),
    "doubling": ("2000000 lines", DOUBLING + "global_defs {\n$A40\n}\n", []),
    "mistyped-sequence": ("5000 unusable", GROUP.format("~SEQ(n,1,254254) 10.0.0.$n 80"), []),
    "range": ("65536", GROUP.format("10.0.0.0/8 80"), []),
    "table": ("limit is 2000000", GROUP.format("~SEQ(p,1,200) 10.1.0.0/16 ${p}"), []),
    "regex": ("200000", SERVICE.format("192.0.2.1 80", REGEX), []),
}


def cap():
    resource.setrlimit(resource.RLIMIT_DATA, (2_000_000_000,) * 2)
    resource.setrlimit(resource.RLIMIT_CPU, (10, 10))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_the_limit_is_named(tmp_path, case):
    limit, main, included = CASES[case]
    (tmp_path / "main.conf").write_text(main)
    for number, content in enumerate(included):
        with (tmp_path / str(number)).open("w") as file:
            file.truncate(content) if isinstance(content, int) else file.write(content[0] * content[1])

    command = [installed_program(), "-t", "-f", "main.conf"]
    result = subprocess.run(
        command, cwd=tmp_path, preexec_fn=cap, capture_output=True, text=True, check=False
    )

    for file in tmp_path.iterdir():
        file.unlink()
    messages = [line.partition("]: ")[2] for line in (result.stdout + result.stderr).splitlines()]
    assert result.returncode >= 0
    assert any(limit in message for message in messages), result.stderr[-2000:]


@pytest.mark.slow
def test_an_access_list_that_is_given_up_stays_broken():
    entries = "".join(f"11.{n >> 8}.{n & 255}.1/24\n" for n in range(6000))
    files = Documents({"main.conf": b"deny_address_group a {\ninclude list\n}\n", "list": entries.encode()})
    loaded = load("main.conf", files, ReadOptions(), REGISTRY)
    assert "not-text" in [each.code for each in loaded.diagnostics]
    assert loaded.config.deny_lists["a"].entries[0] == "11.0.0.1/24"  # a text, which closes its services
