"""Search the text of the configured scripts for commands that may not work under this daemon.

`script_needs` passes a test for one line, such as `addresses_keepalived`, to `find_locations`. No script runs
here. The search follows plain shell variables and the scripts that a script names, but no computed names.
Results are locations (`FILE:LINE`), and never quote a line, which may contain a password.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from keepalive_py.config.build import scripts_of
from keepalive_py.config.model import Config
from keepalive_py.config.schema.value_types import Script
from keepalive_py.sources.files import content_of
from keepalive_py.system import disk

__all__ = [
    "addresses_keepalived",
    "all_scripts",
    "find_locations",
    "is_privileged",
    "is_read_only",
    "uses_its_program",
    "writes_to_read_only",
]

MAX_BYTES: Final = 1 << 18
MAX_LINE: Final = 1000  # characters
MAX_FILES: Final = 20  # for one program
MAX_VARIANTS: Final = 20  # of the arguments of one program: ten thousand servers may each have their own
# Programs and libraries of the system, which are not searched when a script names them.
SYSTEM_DIRECTORIES: Final = (
    "/bin/",
    "/sbin/",
    "/lib/",
    "/usr/bin/",
    "/usr/sbin/",
    "/usr/lib/",
    "/etc/init.d/",
)
PSEUDO_FILE_SYSTEMS: Final = ("/proc/", "/sys/", "/dev/")  # never read, since they are not ordinary files

# The patterns are plain strings, so that they are compiled only when used. Most nodes never use them.

# The name `keepalived`, also as `[k]eepalived` or `keepalived.service`.
NAME: Final = r"(?:\[k\]|k)eepalive(?:d|\[d\])?(?:\.service)?(?![\w/.-])"
# Programs that find a process or unit by its name.
FINDERS: Final = (
    "killall|pkill|pgrep|pidof|killproc|ps|e?grep(?! +-v)|systemctl|service|journalctl|invoke-rc.d"
    "|start-stop-daemon|supervisorctl|monit"
)
# What can precede the name of a command in a shell, including its directory.
COMMAND: Final = (
    r"(?:^|[;&|()`{!\[]"  # the start of the line, or an operator
    r"|\s-c"  # as in `sh -c`
    r"|\b(?:if|then|else|do|exec|nohup|sudo|timeout \w+)\s)"  # a keyword, or a program that runs another
    r"[\s'\"]*"  # then blanks and quotes
    r"(?:/[\w/]*/)?"  # then the directory
)
# Commands that need more than the capabilities that the daemon's systemd unit grants.
PRIVILEGED: Final = (
    "sudo|su|runuser|u?mount|drbdadm|exportfs|vgchange|lvchange|nsenter|unshare|podman|ip netns|reboot"
    r"|sendmail|mailx?|mutt|crontab|dmesg|ntpdate|lsof|fuser|(?:ss|netstat) +-\w*p\w*|chown|install .*-o"
)
# An absolute path.
PATH: Final = r"(?<![\w$})./:-])/[\w./+@-]+"
# The path in `> /var/log/state`.
REDIRECTED_PATH: Final = rf">\s*[\"']?({PATH})"
# Commands that write to their last argument.
WRITERS: Final = r"cp|mv|ln|rm|tee|touch|mkdir|chmod|chown|install|rsync|sed +-i\S*"
# All arguments of a command: the text up to the next operator outside quotes.
ARGUMENTS: Final = r"(?:'[^']*'|\"[^\"]*\"|[^;&|<>)'\"])+"
# A path in the last argument. A number may follow: the descriptor of a redirection, as in `2>`.
LAST_PATH: Final = rf"({PATH})\S*[\s\d]*$"
# The `/usr/local/nginx` of /usr/local/nginx/sbin/nginx.
SERVER_PREFIX: Final = r"(/(?:usr/local|opt|home|srv)/[\w./-]+)/sbin/\w"
# The name and the value in `NAME=value` or `export NAME="value"`.
ASSIGNMENT: Final = r"(?:\w+ )?(\w+) *= *[\"']?([^\"'`(;]*)[\"']?"
# A command that only prints (group 1), with its text up to an operator or a command substitution.
PRINTING: Final = r"""\b(echo|logger|printf?|log)\b(?:"(?:[^"`$]|\$(?!\())*"|[^;&|>"`(])*"""
# `$(dirname $0)`, also with quotes or backticks.
OWN_DIRECTORY: Final = r'(?:\$\(|`)dirname "?\$0"?[)`]"?'
# The name in `$NAME` or `${NAME}`.
VARIABLE: Final = r"\$\{?(\w+)\}?"


def all_scripts(config: Config) -> Iterator[Script]:
    """Yield every command of the configuration, including each of a list (`a; b`) and those of all FIFOs."""
    fifos = (config.global_defs.notify_fifo, config.global_defs.vrrp_notify_fifo)
    for script in (*scripts_of(config), *(fifo.script for fifo in fifos if fifo and fifo.script)):
        yield from (command for command in (script, *script.then) if command.argv)


def addresses_keepalived(line: str) -> bool:
    """Return whether the line uses keepalived's process or unit name."""
    by_name = (
        rf"\b(?:{FINDERS})\b[^;&|>]*?(?<![\w/.-]){NAME}"  # pidof keepalived
        rf"|(?:init\.d|bin)/{NAME}"  # /etc/init.d/keepalived stop
        r"|\bawk .{1,9}keepalived"  # awk '/keepalived/'
    )
    # The substring is a cheap first test. It lacks the `k` and the `d`, which NAME allows in brackets.
    return "eepalive" in line and bool(re.search(by_name, line) or uses_its_program(line))


def uses_its_program(line: str) -> bool:
    """Return whether the line needs keepalived's executable or its number of processes, not just its name."""
    pattern = (
        rf"{COMMAND}(?<!init\.d/)keepalived(?:\s+-|\s*(?:$|[;&]))"  # keepalived -t
        rf"|(?:killall|--exec)\b.*bin/{NAME}"  # killall /usr/sbin/keepalived
        rf"|\b(?:ps|pgrep|pidof)\b.*{NAME}.*\bwc\b"  # pgrep keepalived | wc -l
        rf"|grep +-\w*c.*{NAME}"  # grep -c keepalived
    )
    return "eepalive" in line and bool(re.search(pattern, line))


def changes_table(line: str) -> bool:
    """Return whether the line runs `ipvsadm` to add, edit or delete a service or a server."""
    change = r"-[AEDCRaed]|--(?:add|edit|delete)-|--(?:clear|restore)"
    return "ipvsadm" in line and bool(re.search(rf"{COMMAND}ipvsadm(?:-restore|\s+(?:{change}))", line))


def is_privileged(line: str) -> bool:
    """Return whether the line needs more than the capabilities of our unit.

    `chown` counts too: it works, but a chmod of the file afterwards would not.
    """
    return bool(re.search(rf"{COMMAND}(?:{PRIVILEGED})(?![\w=./-])|/proc/1/", line))


def writes_to_read_only(line: str) -> bool:
    """Return whether the line writes where this process cannot."""
    written = re.findall(REDIRECTED_PATH, line)
    for arguments in re.findall(rf"{COMMAND}(?:{WRITERS})\s+({ARGUMENTS})", line):
        written += re.findall(LAST_PATH, arguments)
    # A server that is started from its own prefix counts as writing there.
    written += re.findall(SERVER_PREFIX, line)
    return any(map(is_read_only, written))


def is_read_only(path: str) -> bool:
    """Return whether the path, or its nearest ancestor that exists, is on a read-only file system."""
    while True:
        try:
            return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
        except OSError:
            parent = os.path.dirname(path)
            if parent == path:
                return False
            path = parent


def find_locations(scripts: Iterable[Script], matches: Callable[[str], bool]) -> dict[str, str]:
    """Return the locations of the lines that match, as one text for each configured program."""
    variants: dict[str, dict[tuple[str, ...], Script]] = {}
    for script in scripts:
        known = variants.setdefault(script.argv[0], {})
        if len(known) < MAX_VARIANTS:
            known.setdefault(script.argv, script)
    locations = {}
    for program, known in variants.items():
        origins = []
        for script in known.values():
            origins += [origin for origin, line in _reachable_lines(script) if matches(line)]
        if origins:
            locations[program] = ", ".join(dict.fromkeys(origins))
    return locations


def _reachable_lines(script: Script) -> Iterator[tuple[str, str]]:
    """Yield location and text of the command, and of each line of the files that it names."""
    # If the program is a symbolic link, `link` may have the configured path, and `argv[0]` its target.
    command = " ".join((script.link or script.argv[0], *script.argv[1:]))[:MAX_LINE]
    yield (f"{script.where.file}:{script.where.line}" if script.where else "its command"), command
    # The known shell variables. At first these are the arguments: $0, $1 and so on.
    variables = {str(number): word for number, word in enumerate(script.argv)}
    # The files that were found, each with whether it counts as a script even without `#!`.
    files = dict.fromkeys((script.argv[0], *re.findall(PATH, " ".join(script.argv[1:]))), True)
    waiting = list(files)
    for _ in range(MAX_FILES):
        if not waiting:
            return
        file = waiting.pop(0)
        for number, raw_line in _join_continued_lines(_read(file, is_script=files[file])):
            line = _expand(raw_line[:MAX_LINE], variables, os.path.dirname(file))
            _learn_variable(line, variables)
            yield f"{file}:{number}", line
            for path in re.findall(PATH, line):
                if path not in files and not path.startswith(SYSTEM_DIRECTORIES) and _is_file(path):
                    files[path] = line.startswith((". ", "source ")) or path.endswith((".sh", ".py"))
                    waiting.append(path)


def _join_continued_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield numbered lines. Those that backslashes connect become one, with the number of the last."""
    continued = ""
    for number, line in enumerate(text.split("\n"), 1):
        if line.endswith("\\"):
            continued += line[:-1]
        else:
            yield number, continued + line
            continued = ""


def _learn_variable(line: str, variables: dict[str, str]) -> None:
    """Record `NAME=value`, also after a word like `export`, and `for NAME in ...`."""
    if assigned := re.fullmatch(ASSIGNMENT, line):
        variables[assigned[1]] = assigned[2]
    elif loop := re.match(r"for (\w+) in ([^;]*)", line):
        variables[loop[1]] = loop[2]


def _expand(line: str, variables: dict[str, str], directory: str) -> str:
    """Return the line without its comment and the text that it only prints, with known variables expanded."""
    line = re.sub(r"(^|\s)#.*", "", line).strip()
    line = re.sub(PRINTING, r"\1 ", line)
    line = re.sub(OWN_DIRECTORY, lambda _: directory, line)
    return re.sub(VARIABLE, lambda name: variables.get(name[1], name[0]), line)[:MAX_LINE]


def _is_file(path: str) -> bool:
    with disk.using(path):  # names the file to report if the disk stalls
        return os.path.isfile(path)


def _read(path: str, *, is_script: bool) -> str:
    """Return the text of a script, or "" for any other file and for a binary or unreadable one.

    A file is a script if it begins with `#!`, or if the caller says so with `is_script`.
    """
    try:
        with disk.using(path):
            content = b"" if path.startswith(PSEUDO_FILE_SYSTEMS) else content_of(path, MAX_BYTES)
    except (OSError, ValueError):
        return ""
    is_text = b"\0" not in content and (is_script or content.startswith(b"#!"))
    return content.decode(errors="replace") if is_text else ""
