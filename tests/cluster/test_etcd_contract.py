"""What the nodes rely on: etcd and its model in the simulation answer alike."""

import asyncio
import random
from contextlib import aclosing

import pytest

from keepalive_py.cluster.etcd import ABSENT, EtcdClient, EtcdError, EtcdFull, Unchanged, Write
from keepalive_py.cluster.gateway import Gateway
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.testing.etcd import URLS, EtcdModel, Link, ModelGateway


class Real:
    def __init__(self, etcd):
        self.etcd = etcd
        self.gateway = Gateway(Cluster(endpoints=tuple(etcd.urls)))

    async def compact(self, revision):
        await self.gateway.call("kv/compaction", {"revision": revision})

    async def fill(self):
        (member,) = (await self.gateway.call("cluster/member/list", {}))["members"]
        await self.gateway.call(
            "maintenance/alarm", {"action": "ACTIVATE", "memberID": member["ID"], "alarm": "NOSPACE"}
        )

    def back_up(self):
        self.etcd.control("snapshot", "save", str(self.etcd.directory / "backup")).check_returncode()

    def restore(self):
        self.etcd.stop()
        self.etcd.restore(self.etcd.directory / "backup")
        self.etcd.start()
        self.etcd.wait_ready()


class Model:
    def __init__(self):
        self.model = EtcdModel()
        self.gateway = ModelGateway(Cluster(endpoints=URLS), self.model, Link(random.Random(0)))

    async def compact(self, revision):
        self.model.compact(revision)

    async def fill(self):
        self.model.is_full = True

    def back_up(self):
        self.backup = self.model.backup()

    def restore(self):
        self.model.restore(self.backup)


@pytest.fixture(params=["etcd", "model"])
async def store(request):
    store = Real(request.getfixturevalue("etcd")) if request.param == "etcd" else Model()
    store.client = EtcdClient(store.gateway, "/test/")
    yield store
    await store.gateway.close()


async def changes_until(client, revision, last):
    changes = {}
    async with asyncio.timeout(30), aclosing(client.watch(revision)) as watch:
        async for _, batch in watch:
            changes.update(batch)
            if last in changes:
                return changes
    return None


async def test_transactions_and_watches(store):
    client = store.client
    first = await client.put("a", "1")
    assert await client.delete("missing") == first
    assert not await client.commit({"a": 0}, [Write("b", "2")])
    with pytest.raises(EtcdError, match="lease not found"):
        await client.commit({}, [Write("b", "2"), Write("c", "2", "12345")])
    assert await client.get("b") == ABSENT
    assert await client.commit(
        {"a": first, "b": 0}, [Write("a", None), Write("b", "2"), Write("/other", "3")]
    )
    assert not await client.commit({"a": first}, [Write("b", "3")])  # a repeated request
    changes = await changes_until(client, first, "b")
    assert {name: (item.value, item.revision) for name, item in changes.items()} == {
        "a": (None, first + 1),
        "b": ("2", first + 1),
    }
    assert changes["a"].previous.value == "1"
    assert list((await client.read()).items) == ["b"]
    await store.compact(first + 1)
    with pytest.raises(EtcdError, match="compacted"):
        await changes_until(client, first, "b")


async def test_keys_that_were_written_since_a_revision(store):
    client = store.client
    assert await client.commit({}, [Write("other", "")], [Unchanged("some/", 0)])
    first, second = [await client.put(name, "") for name in ("some/b", "some/a")]
    assert not await client.commit({}, [Write("other", "")], [Unchanged("some/", first)])
    await client.put("other", "")
    assert await client.commit({}, [Write("other", "")], [Unchanged("some/", second)])


async def test_the_check_for_space_writes_nothing(store):
    before = await store.client.read()
    await store.client.check_space()
    assert await store.client.read() == before
    await store.fill()
    with pytest.raises(EtcdFull):
        await store.client.check_space()


async def test_leases(store):
    client = store.client
    short, revoked, lasting = [await client.grant_lease(seconds) for seconds in (2, 60, 60)]
    for name, lease in (("short", short), ("revoked", revoked), ("deleted", lasting), ("moved", revoked)):
        revision = await client.put(name, "", lease)
    await client.put("moved", "", lasting)
    await client.revoke_lease(revoked)
    await client.delete("deleted")
    changes = await changes_until(client, revision + 1, "short")
    ended = {name: item.previous.lease for name, item in changes.items() if item.value is None}
    assert ended == {"short": short, "revoked": revoked, "deleted": lasting}
    assert [await client.has_lease(lease) for lease in (short, revoked, lasting)] == [False, False, True]
    assert [await client.renew_lease(lease) for lease in (short, lasting)] == [False, True]


async def test_the_time_of_a_lease_runs_out_until_it_is_renewed(store):
    client = store.client
    lease = await client.grant_lease(60)
    async with asyncio.timeout(30):
        while await client.time_left(lease) > 57:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    await client.renew_lease(lease)
    assert await client.time_left(lease) > 57


async def test_a_full_store_reads_renews_and_deletes(store):
    client = store.client
    lease = await client.grant_lease(60)
    await client.put("a", "1", lease)
    await store.fill()
    for request in (client.put("a", "2"), client.grant_lease(5), client.commit({}, [Write("b", "1")])):
        with pytest.raises(EtcdFull):
            await request
    assert await client.renew_lease(lease)
    assert (await client.get("a")).value == "1"
    await client.delete("a")
    assert await client.get("a") == ABSENT


async def test_a_restore_brings_back_keys_leases_and_revisions(store):
    client = store.client
    lease = await client.grant_lease(60)
    revision = await client.put("a", "1", lease)
    store.back_up()
    await client.revoke_lease(lease)
    later = await client.grant_lease(60)
    store.restore()
    await asyncio.sleep(0.1)  # the client notices that its connections are closed
    assert (await client.get("a")).revision == revision
    assert [await client.has_lease(each) for each in (lease, later)] == [True, False]
    assert await client.put("b", "1") == revision + 1
