"""`keepalive-ctl` imports only the files of its command, which makes no difference to the user."""

import argparse

import pytest

from keepalive_py.cli import ctl
from keepalive_py.cli.former_names import add_former_names
from keepalive_py.cli.help import TASKS

WORDS = [word for words in TASKS.values() for word in words]


def below(parser):
    groups = (each.choices for each in parser._actions if isinstance(each, argparse._SubParsersAction))
    return next(groups, parser.below)


def described(parser):
    options = [each.option_strings for each in parser._actions]
    commands = {word: described(each) for word, each in below(parser).items()}
    return parser.format_help(), options, parser.get_default("run") is None, commands


def command(word, *, chosen):
    add_former_names(parser := ctl.argument_parser(chosen))
    return described(below(parser)[word])


@pytest.mark.parametrize("word", [*WORDS, "check", "genhash"])
def test_a_command_is_the_same_as_in_the_whole_parser(word):
    assert command(word, chosen=word) == command(word, chosen="")


def test_only_the_groups_with_former_names_import_all_files():
    everything = list(ctl.commands())
    assert {word for word in WORDS if list(ctl.commands(word)) == everything} == {"config", "announcer"}
