"""The question of `cluster config put` before it removes a service."""

import io
import sys
from types import SimpleNamespace

import pytest

from keepalive_py.cli.commands.daemon.version_preview import ask_before_removals
from keepalive_py.errors import KeepaliveError


def removing(**connections):
    rows = [{"service": name, "name": "", "connections": count} for name, count in connections.items()]
    return {"refused": None, "removed_services": rows}


@pytest.fixture
def ask(monkeypatch):
    def ask(answers, first, later=None, is_terminal=True):
        for name, stream in (("stdin", io.StringIO(answers)), ("stdout", io.StringIO())):
            stream.isatty = lambda: is_terminal
            monkeypatch.setattr(sys, name, stream)
        ask_before_removals(SimpleNamespace(get=lambda _, **__: later or first), None, first)
        return sys.stdout.getvalue().count("[y/N]")

    return ask


def test_only_a_terminal_is_asked_also_for_a_service_without_clients_on_this_node(ask):
    assert ask("", removing(shop=5), is_terminal=False) == 0
    assert ask("", removing()) == 0
    assert ask("y\n", removing(shop=0)) == 1
    assert ask("y\n", removing(shop=5)) == ask("yes\n", removing(shop=None)) == 1


@pytest.mark.parametrize("answer", ["", "\n", "n\n"])
def test_nothing_but_yes_publishes(ask, answer):
    with pytest.raises(KeepaliveError, match="nothing was published"):
        ask(answer, removing(shop=5))


def test_a_yes_does_not_cover_a_service_that_was_removed_meanwhile(ask):
    assert ask("y\ny\n", removing(shop=5), removing(shop=5, blog=1)) == 2
