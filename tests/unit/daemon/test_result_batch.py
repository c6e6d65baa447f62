"""Results of checks reach log, table and saved health in batches."""

import pytest
from daemon_rig import REFUSED, config_of, virtual_server
from until import until

A, B, C = "192.0.2.1", "192.0.2.2", "192.0.2.3"


@pytest.mark.parametrize("end", ["ends the round", "reloads", "stops"])
async def test_no_waiting_result_is_lost(start, end):
    rig = await start(virtual_server(A, B, C))
    engine = rig.balancer.engine
    for server in (A, B):
        (checker,) = rig.checkers(f"[{server}]:tcp:80")
        rig.balancer.probes.on_verdict(checker, REFUSED, engine.clock(), engine.clock())
    assert not [line for line in rig.lines if line.startswith("Removing")]

    if end == "stops":
        await rig.stop(keep_table=True)
    elif end == "reloads":
        await rig.reload(config_of(virtual_server(B, C)))
    else:
        engine.run_once()
        await rig.balancer.writer.wait_synced()

    removed = [line.split()[2] for line in rig.lines if line.startswith("Removing service")]
    assert removed[:2] == [f"[{A}]:tcp:80", f"[{B}]:tcp:80"]
    assert await rig.table() == {"TCP 10.0.0.1:80": {f"{C}:80": 1}}


@pytest.mark.slow
async def test_a_failure_does_not_wait_with_the_first_successes(start, tmp_path, monkeypatch):
    monkeypatch.setattr("keepalive_py.daemon.balancer.health_store.CONFIRMATION_DELAY", 999.0)
    monkeypatch.setattr("keepalive_py.daemon.balancer.health_store.WRITE_DELAY", 0.01)
    monkeypatch.setattr("keepalive_py.daemon.balancer.health_store.MAX_DUTY_CYCLE", 1.0)
    monkeypatch.setattr("keepalive_py.system.pacing.FOLLOW_UP.share", 2.0)
    rig = await start(virtual_server(A, B), state=str(tmp_path))
    await until(lambda: rig.balancer.health_store.writes)
    await rig.passes(A)
    await rig.fails(B)
    await until(lambda: '"DOWN"' in (tmp_path / "health.json").read_text())
    assert '"UP"' in (tmp_path / "health.json").read_text()
