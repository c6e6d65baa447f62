"""`keepalive-ctl register`: add a real server to a pool of a cluster while the command runs.

The command runs on the real server, and talks to etcd, not to a daemon. It keeps a key with a lease alive, so
the server leaves the pool when the command ends or its host fails.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys

import structlog

from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cluster.etcd import EtcdClient
from keepalive_py.cluster.gateway import COMMON_NAME, EtcdError, Gateway, explain
from keepalive_py.cluster.membership import PREFIX
from keepalive_py.cluster.registrant import Registrant
from keepalive_py.cluster.registrations import SERVERS, parse_server
from keepalive_py.config.blocks.cluster import NAME, Cluster, is_loopback
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.resources.overrides import WEIGHT
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import Endpoint


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "pool", metavar="POOL", type=pool, help="name of the pool in the template of the nodes"
    )
    parser.add_argument("server", metavar="ADDRESS:PORT", type=endpoint, help="where the real server listens")
    parser.add_argument("--cluster", metavar="NAME", type=pool, default="default", help="name of the cluster")
    parser.add_argument(
        "--endpoint",
        metavar="URL",
        action="append",
        required=True,
        help="client URL of an etcd member; may be repeated",
    )
    parser.add_argument("--weight", type=weight, default=1, help="weight of the real server (default 1)")
    parser.add_argument(
        "--lease",
        type=int,
        default=15,
        metavar="SECONDS",
        help="remove it SECONDS after its last sign of life (default 15)",
    )
    parser.add_argument(
        "--remove", action="store_true", help="remove a server whose `register` no longer runs, and exit"
    )
    for name, what in (
        ("ca", "certificates that sign those of etcd"),
        ("certificate", "own certificate"),
        ("key", "key of that certificate"),
    ):
        parser.add_argument(f"--{name}", metavar="FILE", default="", help=f"file with the {what} (PEM)")
    parser.add_argument("--user", metavar="NAME", default="", help="log in to etcd as NAME")
    parser.add_argument("--password-file", metavar="FILE", default="", help="read the password from FILE")
    examples(parser, "keepalive-ctl register web 10.0.0.7:80 --cluster web --endpoint https://10.2.0.1:2379")


def pool(text: str) -> str:
    """Validate the name of a pool, or of a cluster, which follows the same rule."""
    if not NAME.fullmatch(text):
        raise argparse.ArgumentTypeError(f"`{text}` is not a valid name: use letters, digits and . _ -")
    return text


def weight(text: str) -> object:
    try:
        return WEIGHT.from_text(text)
    except ApiError as error:
        raise argparse.ArgumentTypeError(error.message) from None


def endpoint(text: str) -> Endpoint:
    try:
        return parse_server(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"`{text}` is not an address with a port") from None


def run(args: argparse.Namespace) -> int:
    block = Cluster(
        name=args.cluster, endpoints=tuple(url.rstrip("/") for url in args.endpoint),
        authority=args.ca, certificate=args.certificate, key=args.key,
        user=args.user, password_file=args.password_file,
    )  # fmt: skip
    check_access(block)
    structlog.configure(logger_factory=lambda *_: structlog.PrintLogger(sys.stderr))  # scripts read stdout
    name = f"{SERVERS}{args.pool}/{args.server}"
    asyncio.run(register(block, name, args.weight, args.lease, removes=args.remove))
    return 0


def check_access(block: Cluster) -> None:
    """Raise KeepaliveError if the credentials for etcd are incomplete, or would be sent unsafely."""
    if bool(block.user) != bool(block.password_file):
        raise KeepaliveError("--user and --password-file belong together")
    if any("@" in url for url in block.endpoints):
        raise KeepaliveError("an endpoint must not name a user: use --user and --password-file")
    for url in block.endpoints:
        if block.user and url.startswith("http:") and not is_loopback(url):
            raise KeepaliveError(f"the password would be sent to {url} in clear text: use https")


async def register(block: Cluster, name: str, weight: int, seconds: int, *, removes: bool = False) -> None:
    """Keep the key `name` in etcd, with a lease of `seconds`, until SIGTERM or SIGINT.

    With `removes`, only delete the key. Raises KeepaliveError if etcd does not answer at the start.
    """
    stopped = asyncio.Event()
    gateway = Gateway(block)
    registrant = Registrant(EtcdClient(gateway, f"{PREFIX}{block.name}/"), block, name, weight, seconds)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    try:
        if removes:
            await registrant.remove()
            print(f"{name.removeprefix(SERVERS)} is not registered now", flush=True)
            print("not verified: the nodes may still send clients to this server", file=sys.stderr)
            return
        await registrant.start()
        print(f"registered as {name.removeprefix(SERVERS)}", flush=True)
        print("not verified: clients come only if a node has this pool, and its checks pass", file=sys.stderr)
        await registrant.run(stopped, lambda text: print(f"keepalive-ctl: {text}", file=sys.stderr))
    except EtcdError as error:
        if COMMON_NAME not in str(error):
            raise
        cause, _ = explain(COMMON_NAME)
        raise KeepaliveError(f"{cause}: sign one whose subject has no CN; --user names the server") from None
    finally:
        await gateway.close()


COMMAND = Command("register", SUMMARIES["register"], arguments, run)
