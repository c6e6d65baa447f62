"""Without keepalived.conf, the package of links skips a start only if nothing could supply a file."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "packaging/links/usr/lib/keepalive-py-keepalived/options"
OURS = "/usr/bin/env /usr/lib/keepalive-py-keepalived/options"
COMMANDS = [
    ("ExecStartPre", f"{OURS} copy"),
    ("ExecStartPre", f"{OURS} join"),
    ("ExecStart", "/usr/bin/env /usr/sbin/keepalived --dont-fork $DAEMON_ARGS"),
]


@pytest.mark.parametrize(
    ("added", "options", "status"),
    [
        ([], "-D", 1),
        ([], "-f /srv/lb.conf", 0),
        ([("ExecStartPre", "/usr/local/bin/render-keepalived-conf")], "", 0),
    ],
)
def test_a_start_without_the_usual_file(tmp_path, added, options, status):
    shown = tmp_path / "shown"  # in the form of `systemctl show`
    shown.write_text(
        "".join(
            f"{key}={{ path={command.split()[0]} ; argv[]={command} ; ignore_errors=no ; pid=0 }}\n"
            for key, command in COMMANDS + added
        )
    )
    systemctl = f'systemctl() {{ grep "^${{2#--property=}}=" {shown}; }}\n'
    script = systemctl + SCRIPT.read_text().replace("/etc/", f"{tmp_path}/")
    environment = {"PATH": os.environ["PATH"], "DAEMON_ARGS": options}

    done = subprocess.run(["sh", "-c", script, "options", "need-start"], env=environment, check=False)

    assert done.returncode == status
