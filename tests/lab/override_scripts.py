"""Run scripts of overrides with the release on PYTHONPATH: `python override_scripts.py WAY [keep]`.

The scripts come as JSON on the standard input. Each command is its words, a reason and a service. With
`keep`, the daemon has a state directory, and its overrides are not ended before each script.
"""

import asyncio
import json
import sys
import warnings
from pathlib import Path

from keepalive_py.cli.ctl import main
from keepalive_py.library import Control, RequestRejected
from keepalive_py.testing import Options, run_daemon

A = "10.0.0.1"
HERE = Path.cwd()
SOCKET = str(HERE / "control.sock")
SERVICE = """virtual_server 192.0.2.{} 80 {{
    name {}
    protocol TCP
    real_server 10.0.0.1 80 {{ weight 1 }}
    real_server 10.0.0.2 80 {{ weight 1 }}
}}
"""


async def by_command(word, weight, options):
    flags = [f"--{name}={value}" for name, value in options.items()]
    return not await asyncio.to_thread(main, [word, A, *weight, *flags, "--control", SOCKET])


async def by_library(word, weight, options):
    try:
        await getattr(Control(SOCKET), word)(A, *map(int, weight), **options)
    except RequestRejected:
        return False
    return True


async def by_api(word, weight, options):
    connection = Control(SOCKET)._connection
    try:
        if word in ("undrain", "enable"):
            prefer = "drain" if word == "undrain" else None
            await connection.delete("/v1/overrides", server=A, prefer=prefer, **options)
        else:
            value = int(weight[0]) if weight else None
            await connection.post("/v1/overrides", action=word, server=A, weight=value, **options)
    except RequestRejected:
        return False
    return True


async def run(way, keeps=""):
    results = []
    settings = Options(control=SOCKET, state_directory=str(HERE / "state") if keeps else "")
    text = SERVICE.format(10, "shop") + SERVICE.format(11, "blog")
    async with run_daemon(text, options=settings, directory=HERE) as daemon:
        store = daemon.balancer.overrides
        for script in json.load(sys.stdin):
            if not keeps:
                deletion = store.delete(list(store.overrides), "the test")
                if deletion is not None:  # the released store returns a coroutine
                    await deletion
            successes = []
            for command, reason, service in script:
                word, *weight = command.split()
                options = {name: value for name, value in (("reason", reason), ("service", service)) if value}
                successes.append(await globals()[f"by_{way}"](word, weight, options))
            await daemon.wait_synced()
            results.append(
                (all(successes), [each.get(f"{A}:80", 0) for each in (await daemon.table()).values()])
            )
    return results


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    (HERE / "results.json").write_text(json.dumps(asyncio.run(run(*sys.argv[1:]))))
