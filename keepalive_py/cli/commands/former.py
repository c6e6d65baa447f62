"""Commands of earlier releases whose successors take other arguments.

They stay so that existing scripts keep working. Each translates its arguments and calls the present code.
"""

from __future__ import annotations

import argparse
import asyncio
import getpass
import sys
import time
from collections.abc import Iterator
from typing import Any

from keepalive_py.cli import genhash
from keepalive_py.cli.client import Client, NotAnswered
from keepalive_py.cli.commands import Command, print_json, repeat
from keepalive_py.cli.commands.announcer.vips import directory_argument
from keepalive_py.cli.commands.config.check import file_arguments, options_of
from keepalive_py.cli.commands.daemon import describe, drain_wait, overrides, status
from keepalive_py.cli.terminal import Colorizer
from keepalive_py.daemon.stored_data import Owner, owner_of
from keepalive_py.dataclasses import replace
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import AUTO, DPVS, IPVS, MEMORY, parse_address
from keepalive_py.node.drains import ALL, Drain, Drains
from keepalive_py.system.state_directory import StateDirectory


def plan_arguments(parser: argparse.ArgumentParser) -> None:
    file_arguments(parser)
    parser.add_argument("--dataplane", choices=(AUTO, IPVS, MEMORY, DPVS), default=AUTO)


def plan(args: argparse.Namespace) -> int:
    """Run `config plan`, which is now `keepalive-py --dry-run`."""
    from keepalive_py.cli.dry_run import dry_run

    return dry_run(replace(options_of(args, args.file), dataplane=args.dataplane))


def status_tree(args: argparse.Namespace) -> int:
    """Run `status --tree`: the summary, and then each service with its servers."""
    client = Client(args.control)

    def show() -> None:
        if args.json:
            print_json(client.get("/v1/snapshot"))
            return
        paint = Colorizer()
        state = client.get("/v1/status")
        print("\n".join([*status.summary(state, paint), *status.overrides(client, state, paint)]))
        for service in client.get("/v1/services")["services"]:
            print("\n".join(tree_lines(service, paint)))

    return repeat(show, args.watch)


def tree_lines(service: dict[str, Any], paint: Colorizer) -> Iterator[str]:
    yield f"{paint('bold', describe.service_address(service))} {paint(*describe.service_state(service))}"
    for server in service["real_servers"]:
        branch = "└─" if server is service["real_servers"][-1] else "├─"
        colour, state = describe.server_state(server)
        active = (server["counters"] or {}).get("active_connections")
        active = "-" if active is None else active
        weight = "-" if server["effective_weight"] is None else server["effective_weight"]
        head = f"  {branch} {server['server']:<28} {paint(colour, f'{state:<8}')}"
        yield f"{head}  weight {weight:<4} active {active:<5} {describe.state_reason(server)}".rstrip()


def address(text: str) -> str:
    """Parse a virtual address. ALL stands for the whole node."""
    return text if text == ALL else str(parse_address(text))


def undrain_arguments(parser: argparse.ArgumentParser) -> None:
    directory_argument(parser)
    parser.add_argument("vips", nargs="*", type=address, metavar="VIP", help="default: the whole node")


def drain_arguments(parser: argparse.ArgumentParser) -> None:
    undrain_arguments(parser)
    parser.add_argument("--for", dest="seconds", type=overrides.duration, default=0.0, metavar="TIME")
    parser.add_argument("--reason", default="", metavar="TEXT")
    parser.add_argument("--wait", type=overrides.duration, default=0.0, metavar="TIME")


def drain(args: argparse.Namespace) -> int:
    """Run `announcer drain`. If no daemon runs, save the drains for its next start."""
    names = args.vips or [ALL]
    owner, client = find_daemon(args)
    if client is None:
        now = time.time()
        new = Drain(getpass.getuser(), args.reason, now, now + args.seconds if args.seconds else 0.0)
        return asyncio.run(change_saved(owner, args.state_directory, names, new))
    for name in names:
        client.post("/v1/overrides", action="drain", seconds=args.seconds, reason=args.reason, **target(name))
    if not args.wait:
        print_warning("The drain has begun, and clients may still arrive; --wait waits for its end.")
        return 0
    deadline = time.monotonic() + args.wait
    for name in names:
        # The arguments of today's `drain`. With `json`, `wait_drained` prints no progress.
        quietly = argparse.Namespace(server=None, json=True, **target(name))
        has_timed_out = drain_wait.wait_drained(client, quietly, max(0.0, deadline - time.monotonic()))
        if has_timed_out:
            return 1
    return 0


def undrain(args: argparse.Namespace) -> int:
    """Without an address, end all drains."""
    owner, client = find_daemon(args)
    if client is None:
        return asyncio.run(change_saved(owner, args.state_directory, args.vips, None))
    for drained in client.get("/v1/overrides")["addresses"]:
        name = ALL if drained["node"] else drained["vip"]
        if name in args.vips or not args.vips:
            client.delete("/v1/overrides", **target(name))
    for drained in client.get("/v1/overrides")["addresses"]:
        if drained["node"] or drained["vip"] in args.vips:
            print_warning(f"{drained['vip'] or 'The node'} is still drained; see `keepalive-ctl overrides`.")
    return 0


def target(name: str) -> dict[str, Any]:
    """Return the parameters of /v1/overrides that select a virtual address, or with ALL the node."""
    return {"node": True, "vip": None} if name == ALL else {"node": None, "vip": name}


def find_daemon(args: argparse.Namespace) -> tuple[Owner, Client | None]:
    """Return the daemon that last used the announcer's state directory, and a client, or None if it is down.

    The former commands were given only that directory. A file in it names the daemon's control socket and its
    own state directory; without that file, --control is used.
    """
    directory = StateDirectory(args.state_directory, print_warning, read_only=True)
    owner = owner_of(directory) or Owner(args.control, state_directory="")
    if not owner.control:
        raise KeepaliveError("a drain needs the control socket: start the daemon without `--control none`")
    client = Client(owner.control)
    try:
        client.get("/v1/live")
    except NotAnswered as error:
        if isinstance(error.__context__, FileNotFoundError | ConnectionRefusedError):
            return owner, None
        raise
    return owner, client


async def change_saved(owner: Owner, directory: str, names: list[str], new: Drain | None) -> int:
    """Change the saved drains, which the daemon reads at its next start. Return the exit status.

    `new` is the drain for each of `names`, or None to end their drains. No names means all saved drains.
    `directory` is the announcer's. Its drains are read too, and it gets the file if the daemon has no state
    directory.
    """
    drains = Drains(StateDirectory(owner.state_directory, print_warning))
    await drains.load(directory)
    for name in names or list(drains.current):
        drains.change(name, new)
    is_saved = await drains.save()
    await drains.close()
    if is_saved:
        print_warning("The daemon does not run, so no address changes before its next start.")
    return 0 if is_saved else 1


def print_warning(text: str) -> None:
    print(text, file=sys.stderr)


COMMANDS = (
    Command("config plan", "The same as `keepalive-py --dry-run`.", plan_arguments, plan),
    Command("genhash", "The same as `keepalive-py --genhash`.", genhash.add_arguments, genhash.run),
    Command("announcer drain", "Like `drain --vip` and `drain --node`.", drain_arguments, drain),
    Command("announcer undrain", "Like `undrain --vip` and `undrain --node`.", undrain_arguments, undrain),
)
