"""Verdicts in, table and notifications out: the wiring, on the memory dataplane."""

from __future__ import annotations

import asyncio
import errno
import gc
import json
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from daemon_rig import REFUSED, Start, config_of, virtual_server
from until import until

from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.balancer.ha_suspend import HaSuspend
from keepalive_py.daemon.options import Options
from keepalive_py.dataplane import MemoryDataplane
from keepalive_py.dataplane.writer import FIRST_RETRY_DELAY
from keepalive_py.health.override import Action, Override
from keepalive_py.net import Endpoint, Family, Protocol, parse_address
from keepalive_py.notify.notifier import Notifier
from keepalive_py.plan.steps import (
    AddDestination,
    AddService,
    DeleteDestination,
    DeleteService,
    EditDestination,
)
from keepalive_py.plan.table import Destination, Service, ServiceKey
from keepalive_py.system import log_setup

A, B, C = "192.0.2.1", "192.0.2.2", "192.0.2.3"
SERVICE = "TCP 10.0.0.1:80"


def key(address: str) -> ServiceKey:
    return ServiceKey(Family.INET, Protocol.TCP, Endpoint(parse_address(address), 80))


def destination(address: str, weight: int = 1) -> Destination:
    return Destination(Endpoint(parse_address(address), 80), weight=weight)


async def test_a_start_fills_the_table_before_any_check_has_run(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    assert await rig.table() == {SERVICE: {f"{A}:80": 1, f"{B}:80": 1}}
    assert "Gained quorum 1+0=1 <= 2 for VS [10.0.0.1]:tcp:80" in rig.lines
    assert f"Activating healthchecker for service [{A}]:tcp:80 for VS [10.0.0.1]:tcp:80" in rig.lines


async def test_a_start_adopts_what_is_there_and_leaves_the_rest(start: Start) -> None:
    """Nothing is deleted and added again: connections live on."""
    kernel = MemoryDataplane()
    await kernel.apply(
        [
            AddService(Service(key("10.0.0.1"), "rr")),
            AddDestination(key("10.0.0.1"), destination(A, 7)),
            AddDestination(key("10.0.0.1"), destination(C)),
            AddService(Service(key("10.9.9.9"), "wlc")),
        ]
    )
    kernel.history.clear()
    rig = await start(virtual_server(A, B), kernel)
    assert await rig.table() == {SERVICE: {f"{A}:80": 1, f"{B}:80": 1}, "TCP 10.9.9.9:80": {}}
    assert list(kernel.history) == [
        AddDestination(key("10.0.0.1"), destination(B)),
        EditDestination(key("10.0.0.1"), destination(A)),
        DeleteDestination(key("10.0.0.1"), Endpoint(parse_address(C), 80)),
    ]


async def test_lvs_flush_empties_the_table_first(start: Start) -> None:
    kernel = MemoryDataplane()
    await kernel.apply([AddService(Service(key("10.9.9.9"), "wlc"))])
    rig = await start("global_defs {\n lvs_flush\n}\n" + virtual_server(A), kernel)
    assert list(await rig.table()) == [SERVICE]


async def test_a_failure_takes_a_server_out_and_a_success_brings_it_back(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    await rig.fails(A)
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}
    assert rig.lines[-2:] == [
        f"TCP_CHECK on service [{A}]:tcp:80 failed.",
        f"Removing service [{A}]:tcp:80 from VS [10.0.0.1]:tcp:80",
    ]
    await rig.passes(A)
    assert await rig.table() == {SERVICE: {f"{A}:80": 1, f"{B}:80": 1}}


async def test_log_fields_say_what_why_and_whom(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    await rig.fails(A)
    entry = rig.logged[-1]
    assert (entry["kind"], entry["reason"]) == ("server_down", "refused")
    assert (entry["service"], entry["server"]) == ("[10.0.0.1]:tcp:80", f"[{A}]:tcp:80")


async def test_a_probe_that_changes_nothing_is_not_logged(start: Start) -> None:
    rig = await start(virtual_server(A))
    await rig.passes(A)  # the first success is
    count = len(rig.lines)
    await rig.passes(A)
    assert len(rig.lines) == count


async def test_verdicts_of_one_turn_are_one_batch(start: Start) -> None:
    rig = await start(virtual_server(A, B, C))
    batches: list[int] = []
    apply = rig.dataplane.apply

    async def counted(steps):  # type: ignore[no-untyped-def]
        batches.append(len(steps))
        return await apply(steps)

    rig.dataplane.apply = counted  # type: ignore[method-assign]
    await rig.fails(A, B)
    assert batches == [2]


async def test_scripts_and_fifo_lines_go_out_when_the_table_is_changed(start: Start, tmp_path: Path) -> None:
    fifo = tmp_path / "fifo"
    text = f"""
global_defs {{
 lvs_notify_fifo {fifo}
}}
virtual_server 10.0.0.1 80 {{
 lb_algo rr
 lb_kind NAT
 protocol TCP
 quorum_down "/bin/echo lost"
 real_server {A} 80 {{
  notify_down "/bin/echo down"
  TCP_CHECK {{
   retry 0
  }}
 }}
}}
"""
    rig = await start(text)
    at_script: list[object] = []
    run = rig.components.get(Notifier).scripts.run

    def looked(script):  # type: ignore[no-untyped-def]
        at_script.append((script.command, [type(step) for step in rig.dataplane.history][-1:]))
        run(script)

    rig.components.get(Notifier).scripts.run = looked  # type: ignore[method-assign]
    rig.components.get(Notifier).service_scripts.run = looked  # type: ignore[method-assign]
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    await rig.fails(A)
    vs = "[10.0.0.1]:tcp:80"
    assert os.read(reader, 999).decode() == f"VS {vs} UP\nRS [{A}]:tcp:80 {vs} DOWN\nVS {vs} DOWN\n"
    os.close(reader)
    assert at_script == [("/bin/echo down", [DeleteDestination]), ("/bin/echo lost", [DeleteDestination])]


# What the kernel refuses, and what others do to the table.


async def test_a_refused_step_is_said_in_keepalived_s_form_and_tried_again(start: Start) -> None:
    kernel = MemoryDataplane()
    kernel.refuse_next(errno.ENOMEM, f"add {A}", times=2)
    rig = await start(virtual_server(A, B), kernel)
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}
    said = [line for line in rig.lines if line.startswith("IPVS cmd")]
    assert len(said) == 1
    assert said[0].startswith(
        f"IPVS cmd IP_VS_SO_SET_ADDDEST(1159) error: Cannot allocate memory(12) (10.0.0.1:tcp:80 -> {A}:80)"
    )
    await rig.reads_again()  # refused again, which is not news
    assert [line for line in rig.lines if line.startswith("IPVS cmd")] == said
    assert rig.balancer.event_log.counts["step_refused", "ENOMEM"] == 1
    await rig.reads_again()
    assert await rig.table() == {SERVICE: {f"{A}:80": 1, f"{B}:80": 1}}


async def test_a_refusal_has_the_table_read_again_soon(start: Start) -> None:
    kernel = MemoryDataplane()
    kernel.refuse_next(errno.EINVAL, f"add {A}")
    rig = await start(virtual_server(A), kernel)
    timer = rig.balancer.writer.read_timer._timer
    assert timer is not None
    assert not timer.cancelled()
    assert timer.when() - asyncio.get_running_loop().time() <= FIRST_RETRY_DELAY


@pytest.mark.slow
async def test_what_the_kernel_refused_is_refused_the_second_time_too(start: Start, tmp_path: Path) -> None:
    kernel = MemoryDataplane()
    kernel.refuse_next(errno.ENOENT, "scheduler sh", times=9)
    rig = await start(virtual_server(A), kernel)
    reloader = rig.runtime.reloader
    reloader.options = replace(reloader.options, rollback=True)
    rig.runtime.set_config(tmp_path / "lb.conf", virtual_server(A).replace("lb_algo rr", "lb_algo sh"))
    step = "edit service TCP 10.0.0.1:80 scheduler sh: No such file or directory"
    for _ in range(2):
        rig.runtime.life_cycle.rejected = None
        await rig.runtime.life_cycle.submit(ReloadRequest()).result()
        assert rig.runtime.life_cycle.rejected is not None
        assert (
            rig.runtime.life_cycle.rejected.verdict.refusal
            == f"the kernel refused a step, all of it is undone: {step}"
        )
    assert rig.balancer.writer.step_error_log.logged == {}


async def test_a_service_that_is_refused_does_not_keep_others_out(start: Start) -> None:
    kernel = MemoryDataplane()
    kernel.refuse_next(errno.ENOENT, "add service TCP 10.0.0.1")
    rig = await start(virtual_server(A) + virtual_server(B, address="10.0.0.2"), kernel)
    assert await rig.table() == {"TCP 10.0.0.2:80": {f"{B}:80": 1}}
    await rig.reads_again()
    assert len(await rig.table()) == 2


async def test_what_somebody_else_did_is_said_and_repaired(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    await rig.dataplane.apply(
        [
            DeleteDestination(key("10.0.0.1"), Endpoint(parse_address(A), 80)),
            EditDestination(key("10.0.0.1"), destination(B, 99)),
            AddService(Service(key("10.9.9.9"), "wlc")),
        ]
    )
    await rig.reads_again()
    assert await rig.table() == {SERVICE: {f"{A}:80": 1, f"{B}:80": 1}, "TCP 10.9.9.9:80": {}}
    assert "IPVS table was changed by another program; repairing 2 difference(s)" in rig.lines
    assert rig.balancer.writer.drift.repaired == 2


async def test_a_table_that_somebody_flushed_is_built_again(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    await rig.dataplane.flush()
    await rig.reads_again()
    assert await rig.table() == {SERVICE: {f"{A}:80": 1, f"{B}:80": 1}}


async def test_nothing_to_repair_sends_nothing(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    rig.dataplane.history.clear()
    await rig.reads_again()
    assert list(rig.dataplane.history) == []


async def test_a_verdict_after_drift_still_arrives(start: Start) -> None:
    """The mirror is wrong until the next reading; the steps must do all the same."""
    rig = await start(virtual_server(A, B))
    await rig.dataplane.flush()
    await rig.fails(A)
    await rig.reads_again()
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}


async def test_a_dataplane_that_breaks_is_said_and_comes_back(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    apply = rig.dataplane.apply

    async def broken(steps):  # type: ignore[no-untyped-def]
        raise OSError(errno.ENOBUFS, "No buffer space available")

    rig.dataplane.apply = broken  # type: ignore[method-assign]
    await rig.fails(A)
    assert "IPVS update failed: [Errno 105] No buffer space available; table unchanged, retrying" in rig.lines
    rig.dataplane.apply = apply  # type: ignore[method-assign]
    await rig.reads_again()
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}


# Reload.


async def test_a_reload_of_the_same_changes_nothing(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    await rig.fails(A)
    rig.dataplane.history.clear()
    kept = dict(rig.balancer.probes.subscriptions)
    await rig.reload(config_of(virtual_server(A, B)))
    assert list(rig.dataplane.history) == []
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}
    assert rig.balancer.probes.subscriptions == kept


async def test_a_reload_takes_out_and_puts_in(start: Start) -> None:
    rig = await start(virtual_server(A, B) + virtual_server(A, address="10.0.0.2"))
    await rig.reload(config_of(virtual_server(B, C)))
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}
    await rig.passes(C)
    assert await rig.table() == {SERVICE: {f"{B}:80": 1, f"{C}:80": 1}}
    assert f"service [{A}]:tcp:80 no longer exist" in rig.lines
    assert "Removing Virtual Server [10.0.0.2]:tcp:80" in rig.lines
    assert DeleteService(key("10.0.0.2")) in rig.dataplane.history
    assert len(rig.balancer.probes.subscriptions) == 2


async def test_after_a_reload_nobody_keeps_what_was_configured(start: Start) -> None:
    """The journal's events name it, and would keep thousands of configurations."""
    rig = await start(virtual_server(A))
    await rig.reload(config_of(virtual_server(A, B)))
    await rig.fails(A)
    old = rig.balancer.running.config.virtual_servers[0]
    await rig.reload(config_of(virtual_server(B, C)))
    gc.collect()
    alone = object()  # Python 3.14 does not count the reference of the argument
    assert sys.getrefcount(old) == sys.getrefcount(alone), gc.get_referrers(old)


async def test_verdicts_of_removed_checks_do_nothing(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    (checker,) = rig.checkers(f"[{A}]:tcp:80")
    await rig.reload(config_of(virtual_server(B)))
    rig.balancer.on_check_result(checker, REFUSED, 0.0, 0.0)
    await rig.balancer.writer.wait_synced()
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}


async def test_a_check_with_another_timing_is_probed_anew_and_keeps_its_state(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    await rig.fails(A)
    (checker,) = rig.checkers(f"[{A}]:tcp:80")
    before = rig.balancer.probes.subscriptions[checker]
    await rig.reload(config_of(virtual_server(A, B).replace("delay_loop 60", "delay_loop 5")))
    after = rig.balancer.probes.subscriptions[checker]
    assert after is not before
    assert after.due - rig.balancer.engine.clock() <= 5.0
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}


async def test_a_group_used_twice_is_one_service(start: Start) -> None:
    text = f"""
virtual_server_group G {{
 10.0.0.1 80
}}
virtual_server group G {{
 lb_algo rr
 lb_kind NAT
 protocol TCP
 real_server {A} 80 {{
  TCP_CHECK {{
   retry 0
  }}
 }}
}}
virtual_server group G {{
 lb_algo rr
 lb_kind NAT
 protocol TCP
 real_server {B} 80 {{
  TCP_CHECK {{
   retry 0
  }}
 }}
}}
"""
    rig = await start(text)
    assert await rig.table() == {SERVICE: {f"{A}:80": 1, f"{B}:80": 1}}
    await rig.fails(A)
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}


# Stop.


async def test_a_stop_removes_what_is_ours(start: Start) -> None:
    kernel = MemoryDataplane()
    await kernel.apply([AddService(Service(key("10.9.9.9"), "wlc"))])
    rig = await start(virtual_server(A), kernel)
    await rig.stop(keep_table=False)
    assert list(await rig.table()) == ["TCP 10.9.9.9:80"]
    assert f"Shutting down service [{A}]:tcp:80 from VS [10.0.0.1]:tcp:80" in rig.lines
    assert rig.scripts == []


@pytest.mark.slow
async def test_the_edited_check_of_a_failed_server_runs_at_once(start: Start) -> None:
    def with_script(command: str) -> str:
        return virtual_server(A).replace("TCP_CHECK {", f'MISC_CHECK {{\n misc_path "{command}"')

    rig = await start(with_script("/bin/false"))
    await rig.fails(A)
    await rig.reload(config_of(with_script("/bin/true")))
    (server,) = rig.balancer.services[0].servers
    await until(lambda: server.alive)
    assert server.checkers[0].has_run


async def test_keep_table_removes_nothing_and_tells_nobody(start: Start) -> None:
    rig = await start(virtual_server(A, more='omega\n quorum_down "/bin/echo lost"'))
    await rig.stop(keep_table=True)
    assert await rig.table() == {SERVICE: {f"{A}:80": 1}}
    assert rig.scripts == []


async def test_omega_notifies_at_a_stop(start: Start) -> None:
    rig = await start(virtual_server(A, more='omega\n quorum_down "/bin/echo lost"'))
    await rig.stop(keep_table=False)
    assert rig.scripts == ["/bin/echo lost"]


async def test_lvs_flush_on_stop_empties_the_whole_table(start: Start) -> None:
    kernel = MemoryDataplane()
    await kernel.apply([AddService(Service(key("10.9.9.9"), "wlc"))])
    rig = await start("global_defs {\n lvs_flush_on_stop\n}\n" + virtual_server(A), kernel)
    await rig.stop(keep_table=False)
    assert await rig.table() == {}


async def test_timeouts_are_set_and_put_back(start: Start) -> None:
    kernel = MemoryDataplane()
    before = await kernel.timeouts()
    text = "global_defs {\n lvs_timeouts tcp 7200 udp 10\n}\n" + virtual_server(A)
    rig = await start(text, kernel)
    during = await kernel.timeouts()
    assert (during.tcp, during.tcpfin, during.udp) == (7200, before.tcpfin, 10)
    await rig.reload(config_of(text.replace(" udp 10", "")))
    assert ((await kernel.timeouts()).tcp, (await kernel.timeouts()).udp) == (7200, before.udp)
    await rig.reload(config_of(virtual_server(A)))
    assert await kernel.timeouts() == before
    await rig.reload(config_of(text))
    await rig.stop(keep_table=False)
    assert await kernel.timeouts() == before


async def test_the_sync_daemons_run_while_we_do(start: Start) -> None:
    kernel = MemoryDataplane()
    rig = await start("global_defs {\n lvs_sync_daemon eth0 id 7\n}\n" + virtual_server(A), kernel)
    assert sorted(master for _daemon, master in await kernel.sync_daemons()) == [False, True]
    await rig.stop(keep_table=False)
    assert await kernel.sync_daemons() == []


# Files and addresses.


def with_file(path: Path, weight: str) -> str:
    return f"""
track_file t {{
 file {path}
 weight {weight}
}}
virtual_server 10.0.0.1 80 {{
 lb_algo rr
 lb_kind NAT
 protocol TCP
 real_server {A} 80 {{
  weight 10
  FILE_CHECK {{
   track_file t
  }}
 }}
}}
"""


async def test_a_number_in_a_file_moves_the_weight_or_takes_out(start: Start, tmp_path: Path) -> None:
    path = tmp_path / "t"
    path.write_text("5\n")
    rig = await start(with_file(path, "2"))
    assert await rig.table() == {SERVICE: {f"{A}:80": 20}}
    await rig.reload(config_of(with_file(path, "0")))
    assert await rig.table() == {SERVICE: {}}
    await rig.reload(config_of(with_file(path, "1")))
    assert await rig.table() == {SERVICE: {f"{A}:80": 15}}


async def test_ha_suspend_freezes_servers_while_the_address_is_elsewhere(start: Start, monkeypatch) -> None:
    rig = await start(virtual_server(A, B, more="ha_suspend"))
    engine = type(rig.balancer.engine)
    resume = engine.resume  # it would run the real checks at once, but the test gives the verdicts
    monkeypatch.setattr(engine, "resume", lambda self, subscription: resume(self, subscription, 1e6))
    assert f"Deactivating healthchecker for service [{A}]:tcp:80 for VS [10.0.0.1]:tcp:80" in rig.lines
    await rig.fails(A)
    assert await rig.table() == {SERVICE: {f"{A}:80": 1, f"{B}:80": 1}}
    rig.components.get(HaSuspend).on_addresses(
        frozenset({parse_address("10.0.0.1"), parse_address("10.7.7.7")})
    )
    assert rig.lines[-3:] == [
        "Netlink reflector reports IP 10.0.0.1 added",
        f"Activating healthchecker for service [{A}]:tcp:80 for VS [10.0.0.1]:tcp:80",
        f"Activating healthchecker for service [{B}]:tcp:80 for VS [10.0.0.1]:tcp:80",
    ]
    assert not any(each.suspended for each in rig.balancer.probes.subscriptions.values())
    await rig.fails(A)
    assert await rig.table() == {SERVICE: {f"{B}:80": 1}}
    rig.components.get(HaSuspend).on_addresses(frozenset())
    assert all(each.suspended for each in rig.balancer.probes.subscriptions.values())


async def test_an_old_refusal_does_not_undo_a_reload(start, tmp_path):
    kernel = MemoryDataplane()
    kernel.refuse_next(errno.ENOENT, "add service TCP 10.0.0.1", times=99)
    rig = await start(virtual_server(A), kernel)
    reloader = rig.runtime.reloader
    reloader.options = replace(reloader.options, rollback=True)
    rig.runtime.set_config(tmp_path / "lb.conf", virtual_server(A) + virtual_server(B, address="10.0.0.2"))
    await rig.runtime.life_cycle.submit(ReloadRequest()).result()
    assert (rig.runtime.life_cycle.rejected, list(await rig.table())) == (None, ["TCP 10.0.0.2:80"])


async def test_an_upgrade_keeps_the_table(start):
    rig = await start(virtual_server(A))
    rig.runtime.upgrades.is_accepted = True
    await rig.stop(keep_table=False)
    assert await rig.table() == {"TCP 10.0.0.1:80": {f"{A}:80": 1}}


async def test_all_lines_about_a_server_carry_it_as_a_field(start, tmp_path, capfd):
    rig = await start(virtual_server(A, B))
    log_setup.configure(Options(foreground=True, log_console=True, log_syslog=False, log_format="json"), "")
    await rig.fails(A)
    await rig.passes(A)
    rig.balancer.overrides.put(Override(action=Action.DRAIN, server=A))
    await rig.dataplane.apply([DeleteDestination(key("10.0.0.1"), Endpoint(parse_address(A), 80))])
    rig.dataplane.refuse_next(errno.ENOMEM, A)
    await rig.reads_again()
    rig.runtime.set_config(tmp_path / "lb.conf", virtual_server(B))
    await rig.runtime.life_cycle.submit(ReloadRequest()).result()
    log_setup.OUTPUTS.close()

    lines = [json.loads(line) for line in capfd.readouterr().err.splitlines()]
    about = [line for line in lines if A in line["message"]]
    assert len(about) >= 8
    assert [line for line in lines if line.get("server_address") == A] == about
    assert {line.get("service", "[10.0.0.1]:tcp:80") for line in about} == {"[10.0.0.1]:tcp:80"}


@pytest.mark.slow
async def test_a_confirmation_applies_what_was_undone(start: Start, tmp_path: Path) -> None:
    kernel = MemoryDataplane()
    kernel.refuse_next(errno.ENOENT, "scheduler sh", times=9)
    rig = await start(virtual_server(A), kernel)
    reloader = rig.runtime.reloader
    reloader.options = replace(reloader.options, rollback=True)
    rig.runtime.set_config(tmp_path / "lb.conf", virtual_server(A).replace("lb_algo rr", "lb_algo sh"))
    await rig.runtime.backend.config_state().apply(confirm=True)  # too early: nothing was undone yet
    assert rig.runtime.life_cycle.rejected.verdict.is_undone

    (hold,) = rig.runtime.life_cycle.holds
    await rig.runtime.backend.config_state().apply(confirm=True, hold=hold.word)

    assert rig.runtime.life_cycle.rejected is None
