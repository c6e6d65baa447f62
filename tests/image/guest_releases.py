"""The manual's upgrade, downgrade and return to keepalived, performed inside the image.

    guest_releases.py taken-over|installed-alone DIRECTORY

DIRECTORY has the packages in `present`, `0.12.0` and `keepalived`. The commands come from the manual.
lb2 runs a copy of keepalived, so a restart on lb1 would move the address and cut the connections.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Final

import pair
from guest import HERE, UNIT, output, process, run, runs_keepalived, step
from pair import shell

DEFAULTS: Final = Path("/etc/default/keepalive-py")
PACKAGES: Final = ("keepalive-py", "keepalive-py-keepalived", "keepalived")
OWN_OPTION: Final = "--log-detail"


def section(page: str, heading: str) -> str:
    text = (HERE.parents[1] / "docs" / page).read_text()
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def written(text: str, beginning: str) -> str:
    """Return the first command of a section that begins with these words, in a block or in a sentence."""
    commands = (block or inline for block, inline in re.findall(r"(?m)^ {4,}(\w.*)$|`([^`\n]+)`", text))
    return next(command for command in commands if command.startswith(beginning))


UPGRADE: Final = written(section("operations.md", "Upgrade"), "apt-get")
DOWNGRADE: Final = section("upgrade.md", "Downgrade")
RETURN: Final = section("migration.md", "Return to keepalived")


def perform(name: str, command: str, directory: str = ".") -> None:
    """Report the command's result, what it cost the clients, and what is installed and runs afterwards."""
    with step(name) as facts:
        done = run("bash", "-ec", f"cd {directory}; {command}")
        listed = output("dpkg-query", "--show", "--showformat=${Status} ${Package} ${Version}\n", *PACKAGES)
        facts |= {
            "status": done.returncode,
            "output": done.stdout[-3000:],
            "installed": dict(re.findall(r"(?m)^install ok installed (\S+) (\S+)", listed)),
            "running": output("sh", "-c", "keepalive-ctl version 2>&1 | sed -n 's/^running *//p'"),
            "pid": output("systemctl", "show", "--property=MainPID", "--value", UNIT),
            "is_edited": DEFAULTS.exists() and OWN_OPTION in DEFAULTS.read_text(),
            "keepalived": runs_keepalived(),
            "masters": pair.masters(),
        }


def prepare(more: str) -> None:
    """Offer keepalived's package to apt, and start the network and lb2."""
    pair.write("/etc/apt/sources.list", f"deb [trusted=yes] file:{Path.cwd()}/keepalived ./\n")
    pair.write("/etc/apt/apt.conf.d/99test", 'APT::Sandbox::User "root";\n')
    shell("apt-get update; install -D /usr/sbin/keepalived /opt/lb2/keepalived")
    pair.prepare(more)


def start_second_node() -> None:
    shell(f"systemd-run --unit=lb2 ip netns exec lb2 /opt/lb2/keepalived --dont-fork {pair.SECOND_OPTIONS}")
    pair.wait_settled()


def return_to_keepalived() -> None:
    perform("remove the links", written(RETURN, "apt-get remove"))
    perform("install keepalived", written(RETURN, "apt-get install"))
    back = written(RETURN, "keepalive-ctl takeover")
    perform("dry run", f"{back} --dry-run")
    perform("return", f"{back}; systemctl is-enabled keepalived; ! systemctl is-enabled {UNIT}")


def taken_over() -> None:
    prepare("omega")
    shell("systemctl start keepalived")
    start_second_node()
    shell("apt-get install -y ./0.12.0/keepalive-py_*.deb")
    DEFAULTS.write_text(DEFAULTS.read_text().replace('DAEMON_ARGS="', f'DAEMON_ARGS="{OWN_OPTION} '))
    downgrade = written(DOWNGRADE, "apt-get")

    perform("takeover", "keepalive-ctl takeover")
    perform("upgrade from 0.12.0", UPGRADE, "present")
    perform("upgrade keepalived", "apt-get install -y --reinstall keepalived")
    perform("install the links", "apt-get install -y ./keepalive-py-keepalived_*.deb", "present")
    perform("downgrade to 0.12.0", downgrade, "0.12.0")
    perform("upgrade without options", "apt-get install -y ./keepalive-py*.deb </dev/null", "present")
    uptime = "keepalive-ctl status --json | grep uptime_seconds"
    reinstall = "apt-get install -y --reinstall ./keepalive-py_*.deb"
    perform("reinstall", f"sleep 5; SECONDS=0; {reinstall}; {uptime}; echo took $SECONDS", "present")
    return_to_keepalived()


def installed_alone() -> None:
    """Without a takeover, the name keepalived.service is free as soon as the links are removed."""
    prepare("")
    shell(f"apt-get install -y ./present/keepalive-py*.deb; systemctl enable --now {UNIT}")
    assert process()["name"] == "keepalived"
    start_second_node()
    return_to_keepalived()


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    os.environ["DEBIAN_FRONTEND"] = "noninteractive"
    {"taken-over": taken_over, "installed-alone": installed_alone}[sys.argv[1]]()
