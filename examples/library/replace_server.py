"""Replace a real server without losing a request: replace_server.py FILE OLD NEW [--confirm HOLD]"""

import asyncio
import sys

from keepalive_py.library import Control, Editor, KeepaliveError


async def replace(file: str, old: str, new: str, confirm: str) -> None:
    daemon = Control()
    for hold in await daemon.holds():
        if not hold.word or hold.word not in confirm.split(","):
            advice = f"; --confirm {hold.word} would apply what is left of that edit too" if hold.word else ""
            raise KeepaliveError(hold.why + advice)

    with Editor(file) as editor:
        editor.add_server(new, like=old, settings={"alpha": True})  # no clients until its checks pass
    await daemon.reload(confirm=confirm)
    await daemon.wait_healthy(new, timeout=120)
    if any(server.state in ("drained", "disabled") for server in await daemon.servers(server=new)):
        raise KeepaliveError(f"an override keeps {new} out: see `keepalive-ctl overrides`")

    if (await daemon.get("/v1/servers", server=old))["servers"]:  # or an earlier run has removed it
        async with daemon.drained(old, reason="replaced", wait=300):
            with Editor(file) as editor:  # a new one, because others may have edited the file meanwhile
                editor.remove_server(old)
            await daemon.reload()
    print(f"{new} has replaced {old}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case [file, old, new]:
            confirm = ""
        case [file, old, new, "--confirm", confirm]:
            pass
        case _:
            sys.exit(__doc__)
    try:
        asyncio.run(replace(file, old, new, confirm))
    except (KeepaliveError, TimeoutError) as error:
        sys.exit("\n".join([str(error), *getattr(error, "__notes__", ())]))
