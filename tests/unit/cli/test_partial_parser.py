"""`keepalive-ctl` imports only the files of its command, which makes no difference to the user."""

import argparse
import subprocess
import sys

import pytest

from keepalive_py.cli import ctl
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
    parser = ctl.argument_parser(chosen)
    return described(below(parser)[word])


@pytest.mark.parametrize("word", WORDS)
def test_a_command_is_the_same_as_in_the_whole_parser(word):
    assert command(word, chosen=word) == command(word, chosen="")


def test_the_help_is_that_of_the_whole_parser():
    assert ctl.argument_parser("--help").format_help() == ctl.argument_parser().format_help()


def test_only_the_large_groups_import_all_files():
    everything = list(ctl.commands())
    assert {word for word in WORDS if list(ctl.commands(word)) == everything} == {"config", "announcer"}


@pytest.mark.slow
@pytest.mark.parametrize("group", ["config", "announcer"])
def test_a_command_of_a_group_imports_one_file(group):
    whole = ctl.argument_parser()
    files = {each.name: file for file in ctl.FILES for each in ctl.commands_of(file)}
    for word, parser in below(below(whole)[group]).items():
        partial = ctl.argument_parser(group, word)
        assert described(below(below(partial)[group])[word]) == described(parser)
        if file := files.get(f"{group} {word}"):
            assert tuple(ctl.commands(group, word)) == ctl.commands_of(file)


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--control", "/none"], ["--checks-only", "--control=/none"]])
@pytest.mark.parametrize("word", ["status", "reload", "events"])
def test_frequent_commands_import_neither_the_model_nor_asyncio(word, options):
    program = "import sys; from keepalive_py.cli import ctl; ctl.main(sys.argv[1:]); print(*sys.modules)"
    command = [sys.executable, "-c", program, *options, word, "--control=/none"]
    modules = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    assert f"keepalive_py.cli.commands.daemon.{word}" in modules
    assert not {"keepalive_py.config.model", "asyncio"} & set(modules)
