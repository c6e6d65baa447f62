"""A file with every block and every keyword that names a path, an address or a script, and a use of it."""

from __future__ import annotations

from pathlib import Path

TEXT = Path(__file__).with_name("everything.conf").read_text()
FIXTURES = ("mock_daemon", "live_daemon", "live_daemon on a clock", "mock_pair")
SERVER = "192.0.2.2:443"


async def exercise(fixture: str, fixtures: dict, outside: Path, own: Path):
    """Start, fail, reload, drain and stop under a fixture. Returns the daemon, or the first of a pair."""
    (own / "misc_check").write_text(f"#!/bin/sh\necho ran >> {own}/checked\n")
    (own / "misc_check").chmod(0o755)
    (own / "checks.py").write_text("async def passes(target):\n    return True\n")
    path = own / "keepalived.conf"
    path.write_text(TEXT.replace("OUT", str(outside)).replace("OWN", str(own)))
    if fixture == "mock_pair":
        others = path.read_text().replace("192.0.2.1\n", "192.0.2.9\n").replace("priority 255", "priority 9")
        others = others.replace("node one", "node two")
        pair = await fixtures["mock_pair"]({"a": path, "b": others.replace("priority 200", "priority 100")})
        lb = pair["a"]
    elif fixture == "live_daemon on a clock":
        lb = await fixtures["live_daemon"](path, clock=fixtures["virtual_clock"])
    else:
        lb = await fixtures[fixture](path)

    async def let_pass(seconds: float) -> None:
        if not lb.is_real_time:
            await lb.advance(seconds)

    await let_pass(10)
    await lb.expect_event("server_up", server=SERVER, within=60)
    await lb.expect_state("multicast", "MASTER", within=60)
    await lb.expect_announced("192.0.2.20", "192.0.2.21", "192.0.2.22", within=60)
    if fixture.startswith("mock"):
        lb.fail(SERVER)
    else:
        await lb.backend("192.0.2.2:80").fail()
    await let_pass(10)
    await lb.expect_event("server_down", server=SERVER, within=60)
    assert await lb.reload()
    assert not await lb.reload(path.read_text() + "virtual_server 192.0.2.30 eighty {\n}\n")
    assert await lb.reload(path.read_text().replace("virtual_router_id 53", "virtual_router_id 54"))
    await lb.drain()
    await lb.expect_state("multicast", "FAULT", within=60)
    await let_pass(100)
    if fixture == "mock_pair":
        await pair["b"].kill()
        await pair["b"].start()
        await let_pass(10)
    await lb.stop()
    return lb
