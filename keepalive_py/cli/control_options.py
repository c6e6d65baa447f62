"""The options by which the commands find the daemon's control socket."""

from __future__ import annotations

import argparse
from collections.abc import Callable

from keepalive_py.client.api import VARIABLE, checks_only_socket
from keepalive_py.client.blocking import Client
from keepalive_py.daemon.paths import control_name


class UseChecksOnly(argparse.Action):
    """The option --checks-only: use the control socket of this user's `keepalive-py --checks-only`."""

    def __call__(self, parser: object, namespace: argparse.Namespace, *_: object, **__: object) -> None:
        namespace.control = checks_only_socket()
        namespace.checks_only = True


def control_argument(parser: argparse.ArgumentParser, default: str = argparse.SUPPRESS) -> None:
    """Add --control, which is accepted both before and after the command.

    Only the top parser passes a `default`. A default in a command's parser would overwrite a value that was
    given before the command.
    """
    parser.add_argument(
        "--control",
        metavar="PATH",
        default=default,
        help=f"use this control socket (default ${VARIABLE} or {control_name()})",
    )


def asking(work: Callable[[Client, argparse.Namespace], int]) -> Callable[[argparse.Namespace], int]:
    """Return a command that calls `work` with a client for --control."""
    return lambda args: work(Client(args.control, is_checks_only=getattr(args, "checks_only", False)), args)
