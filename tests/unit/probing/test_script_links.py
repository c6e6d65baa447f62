"""A MISC_CHECK behind a link that moves, as in a mounted ConfigMap, and one that cannot be executed."""

import asyncio
import shutil

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.misc import MiscCheck
from keepalive_py.config.schema.value_types import Script
from keepalive_py.health.verdict import Failed, Passed, Unknown
from keepalive_py.notify.launcher import NotifyLauncher, ScriptCredentials
from keepalive_py.notify.security import ScriptPolicy, daemon_account, vet
from keepalive_py.probing import Engine

POLICY = ScriptPolicy(daemon_account())


def publish(directory, number, line, mode=0o755):
    (directory / str(number)).mkdir()
    (directory / f"{number}/check").write_text(f"#!/bin/sh\n{line}\n")
    (directory / f"{number}/check").chmod(mode)
    (directory / "new").symlink_to(str(number))
    (directory / "new").replace(directory / "data")
    shutil.rmtree(directory / str(number - 1), ignore_errors=True)


def check_of(directory):
    return MiscCheck(script=vet(Script((f"{directory}/data/check",), "check"), POLICY).script)


@pytest.fixture
async def run():
    credentials = ScriptCredentials(POLICY)
    engine = Engine(registry=REGISTRY, on_error=lambda *_: None, resolve=credentials)
    engine.attach(asyncio.get_running_loop())
    NotifyLauncher(engine, credentials)

    async def verdict(check):
        verdicts = asyncio.Queue()
        subscription = engine.add(
            check, lambda result, *_: verdicts.put_nowait(result) or 1000.0, first_in=0.0
        )
        result = await asyncio.wait_for(verdicts.get(), 20)
        engine.remove(subscription)
        return type(result)

    yield verdict
    await engine.close()


async def test_the_new_script_decides_if_it_may_run(run, tmp_path):
    publish(tmp_path, 1, "exit 0")
    check = check_of(tmp_path)
    steps = [
        ("exit 0", 0o755, Passed),
        ("exit 1", 0o755, Failed),
        ("exit 0", 0o644, Unknown),
        ('rm "$0"; exit 2', 0o755, Unknown),
    ]
    for number, (line, mode, verdict) in enumerate(steps, 2):
        publish(tmp_path, number, line, mode)
        assert await run(check) is verdict
    assert await run(check) is Unknown


def test_a_reload_takes_it_for_the_same_check(tmp_path):
    publish(tmp_path, 1, "exit 1")
    before = check_of(tmp_path)
    publish(tmp_path, 2, "exit 1")
    assert before != check_of(tmp_path)
    assert before.reload_identity() == check_of(tmp_path).reload_identity()
