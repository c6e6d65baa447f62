"""`keepalive-ctl token`: create a token for the API on TCP."""

from __future__ import annotations

import argparse
import hashlib
import re
import secrets
import sys

from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.config.keywords.teams import NAME, NAME_RULE
from keepalive_py.control.http.tokens import DIGEST_PREFIX, ROLES, SERVICES_PREFIX


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name", metavar="NAME", type=name, help="owner: shown with each change made with the token"
    )
    parser.add_argument(
        "--role", choices=tuple(ROLES), default="read-only", help="what the token allows (default read-only)"
    )
    parser.add_argument(
        "--service",
        type=service_names,
        action="extend",
        metavar="NAME",
        help="limit the token to the virtual servers with this `name`; repeat it for more (default: all)",
    )
    examples(
        parser,
        "keepalive-ctl token grafana >>/etc/keepalive_py/tokens",
        "keepalive-ctl token shop --role operator --service shop-https >>/etc/keepalive_py/tokens",
    )


def service_names(text: str) -> list[str]:
    names = text.split(",")
    if not all(map(NAME.fullmatch, names)):
        raise argparse.ArgumentTypeError(
            f"`{text}` is not the `name` of a virtual server: it has {NAME_RULE}"
        )
    return names


def name(text: str) -> str:
    if not re.fullmatch(r"[\w.@-]{1,64}", text):
        raise argparse.ArgumentTypeError(f"`{text}` is not a valid name: use letters, digits and . _ @ -")
    return text


def run(args: argparse.Namespace) -> int:
    """Print the line for the file to standard output. The token itself appears only on standard error."""
    token = secrets.token_urlsafe(32)
    services = f" {SERVICES_PREFIX}{','.join(args.service)}" if args.service else ""
    print(f"{args.name} {args.role} {DIGEST_PREFIX}{hashlib.sha256(token.encode()).hexdigest()}{services}")
    if sys.stderr is not None and sys.stderr.isatty():  # a script may read the token from there
        note = "the token works once its line is in the tokens file, and the daemon has reloaded"
        print(note, file=sys.stderr)
    print(f"token of {args.name}: {token}", file=sys.stderr)
    return 0


COMMAND = Command("token", SUMMARIES["token"], arguments, run)
