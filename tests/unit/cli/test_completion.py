"""Completion, asked as the shell asks."""

from __future__ import annotations

import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest

from keepalive_py.cli.ctl import commands, main

ASK = 'source /dev/stdin\nCOMP_WORDS=({words})\nCOMP_CWORD={at}\n{function}\necho "${{COMPREPLY[@]}}"\n'


@pytest.fixture
def made(capsys: pytest.CaptureFixture[str]) -> str:
    assert main(["completion", "bash"]) == 0
    return capsys.readouterr().out


def completed(made: str, *words: str, function: str = "_keepalive_ctl") -> set[str]:
    quoted = " ".join(f"'{word}'" for word in words)
    ask = ASK.format(words=quoted, at=len(words) - 1, function=function)
    found = subprocess.run(
        ["bash", "-c", ask], input=made, capture_output=True, text=True, timeout=30, check=True
    )
    assert found.stderr == ""
    return set(found.stdout.split())


@pytest.mark.slow
def test_commands(made: str) -> None:
    top = {command.name.split()[0] for command in commands()}
    assert top <= completed(made, "keepalive-ctl", "")
    assert completed(made, "keepalive-ctl", "config", "ro") == {"rollback"}


@pytest.mark.slow
def test_options_and_choices(made: str) -> None:
    assert completed(made, "keepalive-ctl", "reload", "--c") == {"--confirm", "--control"}
    assert completed(made, "keepalive-ctl", "completion", "") >= {"bash", "zsh"}


@pytest.mark.slow
def test_values_of_options(made: str) -> None:
    assert completed(made, "keepalive-ctl", "servers", "--state", "") == {"up", "down"}
    assert completed(made, "keepalive-ctl", "servers", "--state", "down", "--s") == {"--service", "--state"}
    assert completed(made, "keepalive-ctl", "token", "me", "--role", "o") == {"operator"}


@pytest.mark.slow
def test_keywords_of_the_language(made: str) -> None:
    assert completed(made, "keepalive-ctl", "config", "keyword", "persistence_t") == {"persistence_timeout"}


def test_the_daemon(made: str) -> None:
    found = completed(made, "keepalive-py", "--max", function="_keepalive_py")
    assert found == {"--max-removals="}


@pytest.mark.slow
def test_zsh_reads_it(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["completion", "zsh"]) == 0
    text = capsys.readouterr().out
    assert text.startswith("#compdef keepalive-ctl keepalive-py\n")
    if shutil.which("zsh"):
        assert subprocess.run(["zsh", "-n"], input=text, text=True, timeout=30).returncode == 0


def test_the_help_has_each_command_under_one_task(capsys):
    with pytest.raises(SystemExit):
        main(["--help"])
    listed = re.findall(r"(?m)^    ([a-z-]+)", capsys.readouterr().out)
    assert listed[0] == "status"
    assert sorted(listed) == sorted({command.name.split()[0] for command in commands()})


def test_the_manual_page_has_the_exit_statuses_of_the_reference():
    root = Path(__file__).parents[3]
    page = runpy.run_path(str(root / "packaging/manual.py"))["daemon_page"]().partition(".SH EXIT STATUS")[2]
    section = (root / "docs/commands.md").read_text().partition("### Exit statuses of the daemon")[2]
    assert re.findall(r"(?m)^\.B (\d+)", page) == re.findall(r"(?m)^\| (\d+)", section) != []


def test_a_keyword_that_many_blocks_share_is_explained_once(capsys):
    assert main(["config", "keyword", "delay_loop"]) == 0
    text = capsys.readouterr().out
    assert text.count("Time from one check to the next. Inherits.") == 1
    assert all(block in text for block in ("in virtual_server\n", "in real_server, ", "TCP_CHECK, HTTP_GET"))
