"""What each release has stored (tests/releases/observed.py) is read whole. Damage is reported."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from releases import CLUSTER_RELEASES, HERE, RELEASES, saved_pools
from releases.declared import PACKAGE
from releases.observed import YEAR

from keepalive_py.announcer.status_file import STATUS_FILE
from keepalive_py.client_address.ebpf import inserter
from keepalive_py.client_address.loaded_modules import LoadedByUs
from keepalive_py.cluster import maintenance, mutation_log, nodes, overrides, registrations, rollout, versions
from keepalive_py.cluster.ends import ENDS, Ends
from keepalive_py.cluster.etcd import Item, Snapshot
from keepalive_py.cluster.known_nodes import KNOWN_NODES, KnownNodes
from keepalive_py.cluster.position import Position
from keepalive_py.cluster.registered_pools import texts_of
from keepalive_py.daemon.balancer import fallback, health_store
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.overrides import store
from keepalive_py.daemon.reload.earlier_holds import PIN, parse_pin
from keepalive_py.daemon.reload.generations import Generations
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.reload.holds import Holds
from keepalive_py.daemon.reload.last_run import LastRun
from keepalive_py.daemon.stored_data import Owner, owner_of
from keepalive_py.dataplane.service_ownership import owned_before
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel import address_ownership
from keepalive_py.node.drains import Drains
from keepalive_py.pools.saved import read_memberships
from keepalive_py.sessions.replication.members import ClusterMembers
from keepalive_py.system import upgrade
from keepalive_py.system.saved_pools import read_registered, write_pools
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored_files import unreadable_files
from keepalive_py.vrrp import handover
from keepalive_py.vrrp.interface.host_record import HostRecord


def duration(entry):
    return entry.reason, round(entry.expires_at - entry.created_at)


def drains(state, other):
    async def read():
        found = Drains(state)
        await found.load()
        await found.close()
        return {name: duration(drain) for name, drain in found.current.items()}

    state.remove(other)
    return asyncio.run(read())


def loaded(reader, *arguments):
    if asyncio.iscoroutine(result := reader.load(*arguments)):
        asyncio.run(result)
    return reader


def addresses(file):
    return lambda state: sorted(map(str, loaded(address_ownership.Ownership(state.path, file)).places))


def generations(state):
    saved = Generations(state)
    return [(each.origin, each.applied_at > 0, saved.texts(each.number) is not None) for each in saved.all()]


def host(state):
    record = loaded(HostRecord(state.path), SimpleNamespace(places={}))
    return record.originals.get("ipv4/conf/left/arp_ignore"), set(record.claims.links)


def pools(state):
    return [
        (
            len(listing.members),
            listing.missing,
            list(listing.removals.expiries.removed),
            len(membership.leavers),
        )
        for membership in read_memberships(state).values()
        for listing in membership.listings.values()
    ]


DRAIN = ("disk", YEAR)
# By file: how it is read, and the result.
READERS = {
    "overrides.json": (
        lambda state: list(map(duration, state.load(store.FILE, store.parse_overrides) or ())),
        [DRAIN],
    ),
    "drains.json": (lambda state: drains(state, "vrrp-drain.json"), {"192.0.2.10": DRAIN, "all": DRAIN}),
    "vrrp-drain.json": (lambda state: drains(state, "drains.json"), {"all": DRAIN}),
    "config/N.json": (generations, [("generation 1", True, True), *[("files", True, True)] * 2]),
    "config/pin.json": (lambda state: state.load(PIN, lambda saved: parse_pin(saved)[0]), 1),
    "config/held.json": (
        lambda state: [(hold.state.value, list(hold.edit)) for hold in loaded(Holds(state)).all],
        [("rolled_back", ["/run/node/keepalived.conf"])],
    ),
    "config/last_run.json": (lambda state: (LastRun.load(state) or LastRun()).has_stopped, False),
    "nftables_services.json": (lambda state: state.load(fallback.FILE, lambda saved: saved["services"]), []),
    "health.json": (
        lambda state: bool(state.load(health_store.FILE, lambda saved: health_store._parse(saved, 0, 0))),
        True,
    ),
    "owned_services.json": (
        lambda state: list(map(str, owned_before(state))),
        ["TCP 192.0.2.10:80", "TCP 192.0.2.11:80"],
    ),
    "announcer.json": (addresses("announcer.json"), ["192.0.2.10", "192.0.2.11"]),
    "local_addresses.json": (addresses("local_addresses.json"), ["10.200.0.1"]),
    "status.json": (
        lambda state: state.load(
            STATUS_FILE,
            lambda saved: (
                saved["export_mismatches"],
                saved["drains"]["all"]["expires_at"] > saved["written_at"],
            ),
        ),
        ([], True),
    ),
    "toa.json": (lambda state: LoadedByUs(state, address_ownership.boot_id()).read(), {"toa"}),
    "toa_insertion.json": (lambda state: state.load(inserter.FILE, dict), {"attached": True}),
    "vrrp.json": (addresses("vrrp.json"), ["10.2.0.100"]),
    "vrrp-host.json": (host, ("0", {"vrrp.7"})),
    "vrrp-masters.json": (handover.load_masters, {"web"}),
    "cluster.json": (lambda state: loaded(Position(state, "web")).revision > 0, True),
    "cluster_version.json": (
        lambda state: state.load(rollout.FILE, lambda saved: (saved["cluster"], saved["version"])),
        ("web", 1),
    ),
    "cluster_orders.json": (
        lambda state: sorted(loaded(mutation_log.MutationLog(None, state, "web", "lvs1")).known),
        ["configuration", "maintenance", "overrides/127.0.0.12"],
    ),
    "daemon.json": (owner_of, Owner("/run/node/control.sock", "/run/node/state")),
    "pools.json": (pools, [(4, ("10.3.0.2:82",), ["10.3.0.1:81"], 1)]),
    "registered.json": (read_registered, {"pool": [{"address": "10.2.0.60", "port": 80, "weight": 4}]}),
    "replication_members.json": (lambda state: loaded(ClusterMembers(state)).addresses, ("10.2.0.1",)),
}
FILES = [
    (release, str(path.relative_to(HERE / release / "state")))
    for release in RELEASES
    for path in sorted((HERE / release / "state").rglob("*.json"))
]


def reader_of(name):
    return READERS[re.sub(r"\d+(\.files)?", "N", name)]


@pytest.fixture
def state(release, tmp_path, monkeypatch):
    """The directory, on the machine, in the boot and at the time in which it was written."""
    directory = shutil.copytree(HERE / release / "state", tmp_path / "state")
    directory.chmod(0o700)
    saved = {path.name: json.loads(path.read_text()) for path in directory.glob("*.json")}
    (tmp_path / "boot").write_text(saved["announcer.json"]["boot_id"])
    monkeypatch.setattr(address_ownership, "BOOT_ID", tmp_path / "boot")
    if (last_run := directory / "config/last_run.json").exists():
        machine = json.loads(last_run.read_text())["machine"]
        monkeypatch.setattr("keepalive_py.daemon.reload.history.this_machine", lambda: machine)
    monkeypatch.setattr(time, "time", lambda: saved["health.json"]["written"])
    monkeypatch.setattr(handover, "time", SimpleNamespace(monotonic=lambda: saved["vrrp-masters.json"]["at"]))
    return StateDirectory(str(directory))


def unreadable(state):
    return unreadable_files([state.path, f"{state.path}/config"])


@pytest.mark.sampled
@pytest.mark.parametrize(("release", "name"), FILES)
def test_each_file_is_read(name, state):
    read, expected = reader_of(name)
    assert read(state) == expected
    assert unreadable(state) == []


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["damaged", "newer"])
@pytest.mark.parametrize(("release", "name"), FILES)
def test_each_file_is_kept_if_it_cannot_be_read(name, kind, state):
    path, (read, expected) = Path(state.path, name), reader_of(name)
    newer = {**json.loads(path.read_text()), "format_version": 99, "version": 99}
    content = path.read_text()[:-9] if kind == "damaged" else json.dumps(newer)
    path.write_text(content)

    assert read(state) != expected
    state.write(name, b"{}")
    (file,) = unreadable(state)
    assert (file.path, Path(file.kept).read_text()) == (str(path), content)
    assert kind in file.why


@pytest.mark.parametrize("release", RELEASES)
def test_the_last_good_configuration_starts(state, tmp_path):
    ready = load_at_start(
        Options(config_file=str(tmp_path / "gone"), last_good=True, state_directory=state.path)
    )
    assert (ready.generation, ready.config.virtual_servers[0].real_servers[0].weight) == (3, 5)


@pytest.mark.slow
@pytest.mark.parametrize("release", [release for release, name in FILES if name == "pools.json"])
async def test_a_saved_pool_serves_without_dns_and_keeps_its_limit(release, mock_daemon, tmp_path):
    text = (HERE / release / "state/pools.json").read_text()
    text = re.sub(r"\d{10}\.\d+", str(time.time()), text)  # or else its drain would be over
    StateDirectory(str(tmp_path)).write("pools.json", text.encode())
    lb = await mock_daemon(saved_pools.CONFIG, options=Options(state_directory=str(tmp_path)))
    lb.fail_dns(saved_pools.NAME)
    await lb.advance(5)
    assert await lb.table() == {"TCP 192.0.2.10:80": saved_pools.TABLE}
    lb.set_dns(saved_pools.NAME, *saved_pools.RECORDS[2:])
    await lb.advance(5)
    assert await lb.table() == {"TCP 192.0.2.10:80": saved_pools.TABLE}


@pytest.mark.slow
async def test_the_status_names_an_unreadable_file(mock_daemon, tmp_path):
    StateDirectory(str(tmp_path)).write("overrides.json", b"{")
    lb = await mock_daemon("global_defs {\n}\n", options=Options(state_directory=str(tmp_path)))
    assert [(each.kind, each.where) for each in lb.runtime.components.problems()] == [
        ("stored_data_unreadable", f"{tmp_path}/overrides.json")
    ]


def test_a_pool_can_have_the_name_of_the_marker(tmp_path):
    state, server = StateDirectory(str(tmp_path)), {"address": "10.0.0.1", "port": 80, "weight": 1}
    write_pools(state, texts_of({"format_version/10.0.0.1:80": json.dumps(server)}))
    assert read_registered(state) == {"format_version": [server]}


@pytest.mark.parametrize("release", CLUSTER_RELEASES)
async def test_each_value_of_etcd_is_read(release, state):
    saved = {
        key.split("/", 3)[3]: Item(text, 1)
        for key, text in json.loads((HERE / release / "etcd.json").read_text()).items()
    }

    async def read(prefix):
        return Snapshot("", 1, {key: saved.pop(key) for key in list(saved) if key.startswith(prefix)})

    def parsed(part, prefix, name):
        return part.keys.read(name, saved.pop(prefix + name).value)

    history = versions.Versions(SimpleNamespace(read=read))
    assert await history.content(1) == b"# shared\n"
    assert [each.reason for each in (*await history.all(), parsed(history, "configuration", ""))] == [
        "first"
    ] * 2
    assert duration(maintenance.MaintenanceLock("lvs2").read(saved.pop("maintenance"))) == DRAIN
    assert (
        duration(parsed(overrides.ClusterOverrides(None), "overrides/", "127.0.0.12").overrides[0]) == DRAIN
    )
    assert parsed(nodes.Nodes(), "nodes/", "lvs1")["replication_address"] == "10.2.0.1"
    assert '"weight": 4' in parsed(registrations.Registrations(state, print), "servers/", "pool/10.2.0.60:80")
    for key in [key for key in saved if key.startswith(mutation_log.RECORDS)]:
        name = key.removeprefix(mutation_log.RECORDS)
        assert (
            '"by": "root"'
            in parsed(mutation_log.MutationLog(None, state, "web", "lvs1"), mutation_log.RECORDS, name).value
        )
    for key in [key for key in saved if key.startswith(ENDS)]:
        assert parsed(Ends(None, None, None), ENDS, key.removeprefix(ENDS)).servers == ("127.0.0.12",)
    entered = {key.removeprefix(KNOWN_NODES): item for key, item in (await read(KNOWN_NODES)).items.items()}
    known_nodes = KnownNodes(None, "", present={}, own_word=None)
    await known_nodes.update(entered, is_complete=True)
    assert list(known_nodes.missing()) == sorted(entered)
    assert saved == {}


def test_a_newer_handover_is_refused(monkeypatch):
    monkeypatch.setenv(upgrade.HANDOVER.name, '{"format_version": 99}')
    with pytest.raises(KeepaliveError, match="newer version"):
        upgrade.read_handover()


@pytest.mark.slow
def test_no_module_goes_around_the_formats():
    """The exceptions decode texts that they have encoded themselves."""
    texts = {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}
    stores = {
        name for name, text in texts.items() if re.search("StateDirectory|stored_files|EtcdClient", text)
    }
    assert {name for name in stores if "json.load" in texts[name]} <= {
        "cluster/registered_pools.py",
        "daemon/reload/rendering.py",
    }
