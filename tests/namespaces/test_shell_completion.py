"""The first Tab in a new interactive shell."""

import os
import select
import subprocess

import pytest

from keepalive_py.cli.ctl import main

SHELLS = {
    "bash": (["bash", "--norc"], "source ../_keepalive-ctl"),
    "zsh, installed": (["zsh", "-f"], "fpath=($PWD/.. $fpath); autoload compinit; compinit -uD"),
    "zsh, sourced": (["zsh", "-f"], "autoload compinit; compinit -uD; source ../_keepalive-ctl"),
}
LINES = {
    "keepalive-ctl config ro\t": "config rollback",
    "keepalive-ctl config check \t": "config check my file.conf",
    "keepalive-ctl --control \t": "--control my file.conf",
    "keepalive-ctl servers --sta\td\t": "servers --state down",
    "keepalive-py --use-f\tm\t": "--use-file=my file.conf",
}


def read_until(terminal, end):
    text = ""
    while end not in text:
        assert select.select([terminal], [], [], 60)[0], text
        text += terminal.read(4096).decode()
    return text


@pytest.mark.parametrize("shell", SHELLS)
def test_it_completes_commands_values_and_files(tmp_path, capsys, shell):
    command, set_up = SHELLS[shell]
    main(["completion", command[0]])
    (tmp_path / "_keepalive-ctl").write_text(capsys.readouterr().out)
    (home := tmp_path / "home").mkdir()
    (home / "my file.conf").touch()
    programs = 'keepalive-ctl() { echo "<$*>"; }; keepalive-py() { echo "<$*>"; }'
    ours, theirs = os.openpty()
    environment = {"PATH": os.environ["PATH"], "TERM": "vt100", "HOME": str(tmp_path)}
    with (
        open(ours, "r+b", 0) as terminal,
        subprocess.Popen(
            ["setsid", "-c", *command], stdin=theirs, stdout=theirs, stderr=theirs, cwd=home, env=environment
        ) as process,
    ):
        os.close(theirs)
        try:
            terminal.write(f"{set_up}; {programs}; PS1=rea''dy\n".encode())
            read_until(terminal, "ready")
            for line, words in LINES.items():
                terminal.write(f"{line}; echo do''ne\n".encode())
                assert f"<{words}>" in read_until(terminal, "done")
        finally:
            process.kill()
