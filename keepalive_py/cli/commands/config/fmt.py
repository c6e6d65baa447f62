"""`keepalive-ctl config fmt`: write files in the canonical layout."""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Callable
from typing import Final

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.commands.config.check import checkout_argument, options_of, reading_arguments
from keepalive_py.cli.input_files import read_input
from keepalive_py.cli.output import print_diagnostics, write_document
from keepalive_py.config.build import language
from keepalive_py.config.tools.fmt import format_text
from keepalive_py.config.tools.writer import write
from keepalive_py.daemon.options import DEFAULT_CONFIG
from keepalive_py.daemon.reload.loading import read
from keepalive_py.editing.nodes import skipped_nodes
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.text import encode_text

COMMENT: Final = re.compile(r"[#!].*")
OTHER_LINE: Final = re.compile(
    r"include[a-z_]*\s.*"
    r"|\$\w+\s*=.*|\$\{?\w+\}?|[@~].*"  # a definition, its use, a condition or a loop of the preprocessor
    r"|\$(?:[A-Z\d_]+|\{\w+\})\s.*"  # a variable before other words, unlike rsyslog's `$ModLoad imfile`
    r"|(?:[\d./-]+|[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:./-]*)(?:\s.*)?"  # an address in a list
)


def arguments(parser: argparse.ArgumentParser) -> None:
    help = f"configuration file (default {DEFAULT_CONFIG}; - reads standard input)"
    parser.add_argument("files", metavar="FILE", nargs="*", default=[DEFAULT_CONFIG], help=help)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("-w", "--write", action="store_true", help="replace the files")
    mode.add_argument("--check", action="store_true", help="list the files that would change")
    mode.add_argument(
        "--flat", action="store_true", help="print the parsed configuration, without comments and includes"
    )
    reading_arguments(parser)
    checkout_argument(parser)
    examples(
        parser,
        "keepalive-ctl config fmt --write keepalived.conf",
        "keepalive-ctl config fmt --flat keepalived.conf",
    )


def run(args: argparse.Namespace) -> int:
    """Return 1 if --check found a file in another layout, 2 if a file cannot be read."""
    if args.flat:
        return max(print_flat(args, file) for file in args.files)
    # Each mode is a function of the file's name, its text and its formatted text, and returns an exit status.
    handle: Callable[[str, str, str], int]
    if args.check:
        handle = report_change
    elif args.write:
        handle = replace
    else:
        handle = print_text
    return max(format_file(file, handle) for file in args.files)


def format_file(file: str, handle: Callable[[str, str, str], int]) -> int:
    """Call `handle` with a file's name, its text and its formatted text. Return the exit status."""
    try:
        text = read_input(file)
        # A pattern such as *.conf also selects the files of other programs, which formatting would damage.
        after = format_text(text)
        if handle is not print_text and file != "-" and after != text and not is_configuration(text):
            print(f"{file}: left alone, because it does not look like keepalived.conf", file=sys.stderr)
            return 0
        return handle(file, text, after)
    except BrokenPipeError:  # an error of the output, not of the file
        raise
    except OSError as error:
        print(f"{file}: {error.strerror}", file=sys.stderr)
        return 2


def is_configuration(text: str) -> bool:
    """Tell whether most lines outside of blocks begin as those of a main file or an included part do."""
    keywords = language(REGISTRY).owners
    known = unknown = depth = 0
    for line in text.removeprefix("\ufeff").splitlines():
        code = COMMENT.sub("", line).strip()
        word = re.split(r"[\s{}]", code)[0]
        if word and depth <= 0:
            is_known = (word in keywords or bool(OTHER_LINE.fullmatch(code))) and not code.endswith(";")
            known += is_known
            unknown += not is_known
        depth += code.count("{") - code.count("}")
    return known > unknown


def print_text(_file: str, _text: str, after: str) -> int:
    write_document(after)
    return 0


def report_change(file: str, text: str, after: str) -> int:
    if text == after:
        return 0
    write_document(f"{file}\n")
    return 1


def replace(file: str, text: str, after: str) -> int:
    """Replace a file atomically. Keep its mode and owner; follow a symbolic link."""
    if file == "-":
        return print_text(file, text, after)
    if text == after:
        return 0
    path = os.path.realpath(file)
    status = os.stat(path)
    owner = (status.st_uid, status.st_gid) if os.geteuid() == 0 else None
    content = encode_text(after)
    write_atomic(path, content, mode=status.st_mode & 0o7777, owner=owner, durable=True)
    write_document(f"{file}\n")
    return 0


def print_flat(args: argparse.Namespace, file: str) -> int:
    """Return the exit status of `keepalived -t` if the configuration is invalid."""
    options = options_of(args, file)
    loaded = read(options)
    # `skipped_nodes` warns if the files have `@ID` lines and none is for this host: the output lacks them.
    print_diagnostics([*skipped_nodes(options, loaded), *loaded.diagnostics], sys.stderr)
    if loaded.config is None:
        return loaded.exit_status or 1
    write_document(write(loaded.config))
    return 0


COMMAND = Command("config fmt", "format configuration files, keeping comments", arguments, run)
