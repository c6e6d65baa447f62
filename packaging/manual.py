"""Write the manual pages keepalive-py.8 and keepalive-ctl.8 into a directory, from the option parsers."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

from keepalive_py import __version__
from keepalive_py.cli import ctl, options
from keepalive_py.cli.help import TASKS

DAEMON = """\
checks the real servers of a Linux Virtual Server and keeps the IPVS table of the kernel up to date.
It reads the configuration of keepalived and replaces it.
"""
FILES = {
    "/etc/keepalived/keepalived.conf": "the configuration",
    "/etc/keepalived/keepalived.conf.example": "a minimal configuration",
    "/etc/default/keepalive-py": "options of the systemd unit",
    "/run/keepalive_py/control.sock": "the socket of keepalive-ctl",
    "/var/lib/keepalive_py": "saved health, overrides and configurations",
}
DAEMON_STATUSES = {
    "0": "Success; also if the daemon runs already, and for -t without a configuration file.",
    "1": "The command line is wrong, IPVS is missing with --dataplane ipvs, or a pid or log file cannot be "
    "created.",
    "2": "The configuration lacks a required value.",
    "4": "At a start: there is no permission for the IPVS table or the pid files. With -t: the configuration "
    "file exists, but is unreadable or too large.",
    "5": "With -t: other errors in the configuration, such as an unknown keyword.",
    "6": "At a start: the configuration or a required include is missing. With -t: a security warning, such "
    "as scripts without enable_script_security, or an error of an include; this takes precedence over 4 "
    "and 5.",
    "69": "At a start: another program manages the IPVS table.",
    "70": "A bug; KEEPALIVE_PY_DEBUG=1 shows where.",
    "204": "Out of memory.",
}
KEEPALIVEDS_STATUSES = """\
keepalived returns the same values, although its manual page gives 3, 4 and 5 for what -t reports as
4, 5 and 6.
"""
CTL_STATUSES = {
    "0": "Success.",
    "1": "The command has failed or was refused, or what it tests does not hold.",
    "2": "The command line is wrong, or no daemon answers. For checks try and toa verify: the test cannot "
    "run. For local-addresses: an address is nearly full.",
    "3": "A reload waits for confirmation.",
    "5": "For undrain, enable and weight: another override remains.",
    "70": "A bug; KEEPALIVE_PY_DEBUG=1 shows where.",
    "130": "The command was interrupted.",
}
OTHER_STATUSES = """\
doctor has the statuses of a monitoring plugin: 0 no problem, 1 warning, 2 critical, 3 unknown.
config check has those of keepalive-py -t.
config diff exits with 1 for a difference; it and config export exit with 2 for errors in a file.
"""


def escape(text: str) -> str:
    """Protect backslashes and hyphens, and lines that begin like a request."""
    text = text.replace("\\", "\\e").replace("-", "\\-")
    return "\n".join(f"\\&{line}" if line[:1] in {".", "'"} else line for line in text.splitlines())


def page(name: str, purpose: str, synopsis: str, *sections: str) -> str:
    head = f'.TH {name} 8 "" "keepalive_py {__version__}"\n.ad l\n'
    head += f".SH NAME\n{escape(name)} \\- {escape(purpose)}\n"
    return f"{head}.SH SYNOPSIS\n.B {escape(name)}\n{escape(synopsis)}\n" + "".join(sections)


def item(term: str, text: str) -> str:
    return f".TP\n.B {escape(term)}\n{escape(text)}\n"


def flag_names(flag: options.Flag) -> str:
    names = ", ".join([f"-{flag.short}"] * bool(flag.short) + [f"--{flag.long}"])
    return names + (f"[={flag.argument}]" if flag.optional else f"={flag.argument}" if flag.argument else "")


def flag_help(flag: options.Flag) -> str:
    return f"{flag.help} ({flag.difference})" if flag.difference else flag.help


def daemon_page() -> str:
    def describe(flag: options.Flag) -> str:
        return item(flag_names(flag), flag_help(flag))

    return page(
        "keepalive-py",
        "control plane of an LVS load balancer",
        "[OPTION...]",
        f".SH DESCRIPTION\n.B keepalive\\-py\n{escape(DAEMON)}\n",
        ".SH OPTIONS\n",
        *(describe(flag) for flag in options.FLAGS if not flag.hidden),
        ".SH OPTIONS THAT KEEPALIVED DOES NOT HAVE\n",
        *map(describe, options.OWN_FLAGS),
        ".SH EXIT STATUS\n",
        *(item(status, text) for status, text in DAEMON_STATUSES.items()),
        f".PP\n{escape(KEEPALIVEDS_STATUSES)}\n",
        ".SH FILES\n",
        *(item(path, text) for path, text in FILES.items()),
        ".SH SEE ALSO\n.BR keepalive\\-ctl (8),\n.BR keepalived.conf (5),\n.BR ipvsadm (8)\n",
    )


def commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """Yield every parser that runs a command."""
    groups = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    if not groups:
        yield parser
    for group in groups:
        for below in group.choices.values():
            yield from commands(below)
    for below in getattr(parser, "below", {}).values():
        yield from commands(below)


def describe_command(parser: argparse.ArgumentParser) -> str:
    """Return the section of one command: synopsis, purpose, arguments, examples."""
    usage = " ".join(parser.format_usage().split()).removeprefix("usage: keepalive-ctl ")
    text = f".SS {escape(usage)}\n{escape(parser.description or '')}\n"
    formatter = parser._get_formatter()
    for action in parser._actions:
        if action.help not in {None, argparse.SUPPRESS} and action.dest != "help":
            text += item(formatter._format_action_invocation(action), formatter._expand_help(action))
    if parser.epilog:
        text += f".PP\n.nf\n{escape(parser.epilog)}\n.fi\n"
    return text


def ctl_page() -> str:
    parser = ctl.argument_parser()
    return page(
        "keepalive-ctl",
        "inspect and control keepalive-py",
        "[OPTION...] COMMAND [ARGUMENT...]",
        f".SH DESCRIPTION\n{escape(parser.description or '')}\n.SH COMMANDS\n",
        *(item(task, ", ".join(names)) for task, names in TASKS.items()),
        *map(describe_command, commands(parser)),
        ".SH EXIT STATUS\n",
        *(item(status, text) for status, text in CTL_STATUSES.items()),
        f".PP\n{escape(OTHER_STATUSES)}\n",
        ".SH SEE ALSO\n.BR keepalive\\-py (8)\n",
    )


def main() -> None:
    directory = Path(sys.argv[1])
    (directory / "keepalive-py.8").write_text(daemon_page())
    (directory / "keepalive-ctl.8").write_text(ctl_page())


if __name__ == "__main__":
    main()
