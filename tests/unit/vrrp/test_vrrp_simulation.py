"""The simulation finds nothing in the code as it is, and finds each of these faults when it is put in."""

from dataclasses import replace

import pytest
from lab.vrrp_simulation import Violation, simulate

from keepalive_py.vrrp.interface.host_interfaces import HostInterfaces
from keepalive_py.vrrp.interface.route_writer import RouteWriter
from keepalive_py.vrrp.protocol.groups import SyncGroup
from keepalive_py.vrrp.protocol.router import VirtualRouter
from keepalive_py.vrrp.protocol.states import RouterState

EVENTS = 3000


def test_random_events_leave_each_address_on_one_node():
    checks, _ = simulate(EVENTS)
    assert checks > 100


def follow_changes_only(monkeypatch):
    """Make the group take the state of the member that has changed last."""

    def settle(group, now, detail=""):
        if detail and (state := RouterState[detail.split()[-1]]) is not group.state:
            group.state = state
            group._sync(now, detail)

    monkeypatch.setattr(SyncGroup, "settle", settle)


def group_forgets_a_fault_of_its_start(monkeypatch):
    def start(group, now):
        for router in group.members():
            group.state = RouterState.INIT
            router.start(now)

    follow_changes_only(monkeypatch)
    monkeypatch.setattr(SyncGroup, "start", start)
    monkeypatch.setattr("lab.vrrp_simulation.Node.reload_all", lambda node: None)  # only starts can show it
    monkeypatch.setattr("lab.vrrp_simulation.Node.reload", lambda node: None)


def group_keeps_its_states_in_a_reload(monkeypatch):
    def follow_new_faults(router, now):
        had_faults, router.had_faults = getattr(router, "had_faults", False), bool(router.faults)
        if had_faults or router.faults:
            follow(router, now)

    settle, follow = SyncGroup.settle, VirtualRouter.follow_faults
    monkeypatch.setattr(VirtualRouter, "follow_faults", follow_new_faults)
    monkeypatch.setattr(
        SyncGroup, "settle", lambda group, now, detail="": detail and settle(group, now, detail)
    )


def takeover_during_a_reload_uses_the_old_instance(monkeypatch):
    configure, add = HostInterfaces.configure, HostInterfaces.add_instance_state

    def remember(host, *arguments):
        host.former = {each.name: each for each in host.writer.settings.instances}
        configure(host, *arguments)

    def add_former(host, new):
        add(host, new)
        if not host.is_prepared and new.name in host.former:
            old = replace(new, virtual_addresses=host.former[new.name].virtual_addresses)
            instances = tuple(old if each is new else each for each in host.writer.settings.instances)
            configure(host, replace(host.writer.settings, instances=instances))

    monkeypatch.setattr(HostInterfaces, "configure", remember)
    monkeypatch.setattr(HostInterfaces, "add_instance_state", add_former)


def change_during_a_pass_is_lost(monkeypatch):
    wake = HostInterfaces._start_pass
    monkeypatch.setattr(HostInterfaces, "_start_pass", lambda host: host._task or wake(host))


def record_of_routes_is_trusted(monkeypatch):
    monkeypatch.setattr(RouteWriter, "check_again", lambda routes: None)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "put_in",
    [
        group_forgets_a_fault_of_its_start,
        group_keeps_its_states_in_a_reload,
        takeover_during_a_reload_uses_the_old_instance,
        change_during_a_pass_is_lost,
        record_of_routes_is_trusted,
    ],
)
def test_the_simulation_finds(put_in, monkeypatch):
    put_in(monkeypatch)
    with pytest.raises(Violation) as found:
        simulate(EVENTS)
    print(str(found.value).splitlines()[0])


def test_claims_that_an_upgrade_hands_over_survive_a_crash():
    simulate(500, first_seed=444)
