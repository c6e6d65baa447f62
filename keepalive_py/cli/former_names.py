"""Add the commands, options and choices of earlier releases to the parser of `keepalive-ctl`.

Help and completion leave them out. The tables are in `aliases.names`. argparse has no public way to find a
parser's options or subcommands, so this uses its private attributes.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from functools import partial
from typing import Any

from keepalive_py.aliases.names import COMMAND_CHOICES, COMMAND_OPTIONS, COMMANDS


def add_former_names(top: argparse.ArgumentParser) -> None:
    """Add the former names of those commands that `top` has, which may be only some (`ctl.commands`)."""
    for name, options in COMMAND_OPTIONS.items():
        if parser := _find(top, name):
            for former, present in options.items():
                action = parser._option_string_actions[present]
                parser.add_argument(former, dest=action.dest, type=action.type, help=argparse.SUPPRESS)
    for (name, option), choices in COMMAND_CHOICES.items():
        if parser := _find(top, name):
            parser._option_string_actions[option].type = partial(_present, choices)
    # `status --tree` replaces the function that runs the command.
    if parser := _find(top, "status"):
        parser.add_argument("--tree", dest="run", action="store_const", const=_tree, help=argparse.SUPPRESS)
    # Former commands are aliases of other commands, so they need the complete parser. These two commands are
    # in different files, so a parser that has both is complete.
    if _find(top, "config") and _find(top, "status"):
        _add_commands(top)


def _add_commands(top: argparse.ArgumentParser) -> None:
    """Add the renamed commands as aliases, and the commands of `commands.former`."""
    from keepalive_py.cli.commands import former

    for name, present in COMMANDS.items():
        _add(
            top, name, parents=[_find(top, present)], add_help=False, description=f"The same as `{present}`."
        )
    for command in former.COMMANDS:
        parser = _add(top, command.name, description=command.help)
        command.arguments(parser)
        parser.set_defaults(run=command.run)


def _add(top: argparse.ArgumentParser, name: str, **options: Any) -> Any:
    """Add a parser for a command, and for its group if that is missing."""
    group, _, word = name.rpartition(" ")
    parent = _find(top, group) or _add(top, group)
    commands = _commands(parent) or parent.add_subparsers(metavar="COMMAND", required=True)
    return commands.add_parser(word, **options)


def _find(parser: Any, name: str) -> Any:
    """Return the parser of a command such as "config check", or None. The name "" gives `parser` itself."""
    for word in name.split():
        commands = _commands(parser)
        # `below` has subcommands that argparse does not know, such as `checks run` (see `ctl.Parser`).
        parser = (commands.choices if commands else parser.below).get(word)
        if parser is None:
            break
    return parser


def _commands(parser: argparse.ArgumentParser) -> Any:
    """Return the action that holds the parser's subcommands, or None."""
    return next(
        (action for action in parser._actions if isinstance(action, argparse._SubParsersAction)), None
    )


def _present(choices: Mapping[str, str], word: str) -> str:
    """Translate a former choice to its present name. argparse calls this before it tests the choices."""
    return choices.get(word, word)


def _tree(args: argparse.Namespace) -> int:
    from keepalive_py.cli.commands import former  # too slow an import for a plain `status`

    return former.status_tree(args)
