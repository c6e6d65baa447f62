"""`keepalive-ctl dashboard`: serve the page to a browser, also through ssh -L."""

from __future__ import annotations

import argparse
import asyncio
import os

from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.control_options import asking, control_argument
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.client.blocking import Client
from keepalive_py.errors import KeepaliveError

HOST = "127.0.0.1"


def arguments(parser: argparse.ArgumentParser) -> None:
    control_argument(parser)
    parser.add_argument(
        "--port",
        type=int,
        default=0,
        metavar="PORT",
        help="listen on this port of loopback (default: a free one)",
    )
    examples(parser, "keepalive-ctl dashboard --port 8080")


def run(client: Client, args: argparse.Namespace) -> int:
    client.get("/v1/caller")  # fails now if no daemon answers
    try:
        asyncio.run(serve(args.control, args.port))
    except OSError as error:
        raise KeepaliveError(f"cannot listen on {HOST}:{args.port}: {error.strerror}") from None
    return 0


async def serve(control: str, port: int) -> None:
    """Serve the page until Ctrl-C."""
    from keepalive_py.cli.proxy import Proxy  # aiohttp takes a while to import

    # The proxy calls this after a link was used, so `server` is assigned by then.
    def print_new_link(one_time_token: str) -> None:
        print(f"for another browser: {link(server.port, one_time_token)}", flush=True)

    proxy = Proxy(control, print_new_link)
    server = await proxy.listen(port)
    print(f"open {link(server.port, proxy.once)}")
    if "SSH_CONNECTION" in os.environ:
        print(
            f"first run on your own machine: ssh -L {server.port}:{HOST}:{server.port} {os.uname().nodename}"
        )
    print("The link works once. Press Ctrl-C to stop.", flush=True)
    try:
        await asyncio.Event().wait()
    finally:
        await server.close()


def link(port: int, one_time_token: str) -> str:
    """Return the URL of the page. The token is in the fragment, which a browser does not send by itself."""
    return f"http://{HOST}:{port}/#once={one_time_token}"


COMMAND = Command("dashboard", SUMMARIES["dashboard"], arguments, asking(run))
