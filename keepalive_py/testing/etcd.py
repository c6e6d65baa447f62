"""A model of etcd and of the way to it, behind the real `Gateway`. It has the time of the event loop.

A contract test of the project asks the same of the model and of etcd.
"""

from __future__ import annotations

import asyncio
import base64
import operator
import random
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Any, NamedTuple

from keepalive_py.cluster.gateway import REQUEST_TIMEOUT, EtcdError, Gateway, Json, refusal
from keepalive_py.config.blocks.cluster import Cluster

URLS = tuple(f"http://etcd{number}:2379" for number in range(3))
MIN_TTL = 2  # seconds


class Backup(NamedTuple):
    revision: int
    pairs: dict[bytes, Json]
    leases: dict[str, int]


class Refused(Exception):
    """etcd answers with this error."""


class EtcdModel:
    """One store, with members that are up or down. Without a quorum it neither answers nor ends leases."""

    def __init__(self) -> None:
        self.down: set[str] = set()
        self.is_full = False
        self.cluster_id = 1
        self.revision = 1
        self.compacted = 0
        self.pairs: dict[bytes, Json] = {}
        self.events: list[tuple[int, bytes, Json]] = []
        self.lives = Counter[str]()  # a connection ends when this number changes
        self.watches: list[asyncio.Event] = []
        self._leases: dict[str, int] = {}
        self._ends: dict[str, float] = {}
        self._last_lease = 0

    # ------------------------------------------------------------ operation

    @property
    def has_quorum(self) -> bool:
        return len(self.down) < 2

    def set_down(self, urls: Sequence[str]) -> None:
        had_quorum, self.down = self.has_quorum, set(urls)
        for url in urls if self.has_quorum else URLS:
            self.lives[url] += 1
        if self.has_quorum and not had_quorum:  # a new leader gives each lease its whole time
            for lease in self._leases:
                self._renew(lease)
        self.wake()

    def backup(self) -> Backup:
        return Backup(self.revision, dict(self.pairs), dict(self._leases))

    def restore(self, backup: Backup | None, bump: int = 0) -> None:
        """None: set up a new etcd."""
        self.cluster_id += backup is None
        revision, pairs, leases = backup or Backup(1, {}, {})
        self.revision, self.pairs, self._leases = revision + bump, dict(pairs), dict(leases)
        self.events, self.compacted, self.is_full = [], self.revision, False
        self.set_down(URLS)
        self.set_down(())

    def compact(self, revision: int) -> None:
        self.compacted = revision
        self.events = [event for event in self.events if event[0] >= revision]

    def wake(self) -> None:
        for watch in self.watches:
            watch.set()

    # ------------------------------------------------------------ requests

    def answer(self, method: str, body: Json) -> Json:
        """Raises Refused."""
        reply: Json = getattr(self, "_" + method.replace("/", "_"))(body)
        return {"header": {"cluster_id": str(self.cluster_id), "revision": str(self.revision)}, **reply}

    def _kv_range(self, body: Json) -> Json:
        if 0 < body.get("revision", 0) != self.revision:
            raise NotImplementedError("pages of an earlier revision")
        return {"kvs": self._pairs_of(body)}

    def _pairs_of(self, body: Json) -> list[Json]:
        start = base64.b64decode(body["key"])
        if "range_end" not in body:
            return [self.pairs[start]] if start in self.pairs else []
        end = base64.b64decode(body["range_end"])
        return [self.pairs[key] for key in sorted(self.pairs) if start <= key < end]

    def _kv_put(self, body: Json) -> Json:
        return self._kv_txn({"success": [{"request_put": body}]})

    def _kv_deleterange(self, body: Json) -> Json:
        self._write([(base64.b64decode(body["key"]), None)])
        return {}

    def _kv_txn(self, body: Json) -> Json:
        puts = [each["request_put"] for each in body["success"] if "request_put" in each]
        if puts:
            self._need_space()
        for condition in body.get("compare", ()):
            newest = max((int(pair["mod_revision"]) for pair in self._pairs_of(condition)), default=0)
            holds = operator.lt if condition.get("result") == "LESS" else operator.eq
            if not holds(newest, condition["mod_revision"]):
                return {}
        if any(put["lease"] != "0" and put["lease"] not in self._leases for put in puts):
            raise Refused("requested lease not found")
        requests = [(request, name) for each in body["success"] for name, request in each.items()]
        writes = [(base64.b64decode(r["key"]), r if name == "request_put" else None) for r, name in requests]
        if len(dict(writes)) < len(writes):
            raise Refused("duplicate key given in txn request")
        self._write(writes)
        return {"succeeded": True}

    def _write(self, writes: Sequence[tuple[bytes, Json | None]]) -> None:
        writes = [(key, put) for key, put in writes if put is not None or key in self.pairs]
        self.revision += bool(writes)
        for key, put in writes:
            previous = self.pairs.pop(key, None)
            event: Json = {"prev_kv": previous} if previous else {}
            if put is None:
                pair = {"key": base64.b64encode(key).decode(), "mod_revision": str(self.revision)}
                event["type"] = "DELETE"
            else:
                pair = self.pairs[key] = {**put, "mod_revision": str(self.revision)}
            self.events.append((self.revision, key, {**event, "kv": pair}))
        self.wake()

    def _need_space(self) -> None:
        if self.is_full:
            raise Refused("mvcc: database space exceeded")

    def _lease_grant(self, body: Json) -> Json:
        self._need_space()
        self._last_lease += 1
        lease = str(self._last_lease)
        self._leases[lease] = max(body["TTL"], MIN_TTL)
        self._renew(lease)
        return {"ID": lease}

    def _lease_keepalive(self, body: Json) -> Json:
        if body["ID"] not in self._leases:
            return {"result": {}}
        self._renew(body["ID"])
        return {"result": {"TTL": self._leases[body["ID"]]}}

    def _lease_timetolive(self, body: Json) -> Json:
        if body["ID"] not in self._leases:
            return {"TTL": -1}
        return {"TTL": max(0, int(self._ends[body["ID"]] - asyncio.get_running_loop().time()))}

    def _lease_revoke(self, body: Json) -> Json:
        if self._leases.pop(body["ID"], None) is None:
            raise Refused("requested lease not found")
        self._write([(key, None) for key, pair in sorted(self.pairs.items()) if pair["lease"] == body["ID"]])
        return {}

    def _cluster_member_list(self, body: Json) -> Json:
        return {"members": [{"clientURLs": [url]} for url in URLS]}

    def _renew(self, lease: str) -> None:
        loop = asyncio.get_running_loop()
        is_timed, self._ends[lease] = lease in self._ends, loop.time() + self._leases[lease]
        if not is_timed:
            loop.call_at(self._ends[lease], self._expire, lease)

    def _expire(self, lease: str) -> None:
        loop = asyncio.get_running_loop()
        if self._ends[lease] > loop.time() + 0.001:
            loop.call_at(self._ends[lease], self._expire, lease)
            return
        del self._ends[lease]
        if lease in self._leases and self.has_quorum:
            self._lease_revoke({"ID": lease})


class Link:
    """The way of one client. `loss` is the share of requests that are lost, late, or lose their reply.

    Without `chance`, messages take no time.
    """

    def __init__(self, chance: random.Random | None = None) -> None:
        self.chance = chance or random.Random(0)
        self.has_latency = chance is not None
        self.is_cut = False
        self.loss = 0.0

    async def travel(self) -> None:
        await asyncio.sleep(self.chance.uniform(0.001, 0.05) if self.has_latency else 0)


class ModelGateway(Gateway):
    """The client of a model. It needs no certificates and no password."""

    def __init__(self, block: Cluster, model: EtcdModel, link: Link) -> None:
        super().__init__(block)
        self._model = model
        self._link = link

    async def _call(self, endpoint: str, method: str, body: Json) -> Json:
        model, link, loop = self._model, self._link, asyncio.get_running_loop()
        await link.travel()
        if endpoint in model.down:
            raise EtcdError(f"{endpoint}: Connection refused")
        if link.is_cut or not model.has_quorum or link.chance.random() < link.loss:
            if not link.is_cut and link.chance.random() < 0.8:
                delay = link.chance.choice((0.0, 0.0, link.chance.uniform(0, 3 * REQUEST_TIMEOUT)))
                loop.call_later(delay, self._arrive_unanswered, endpoint, model.lives[endpoint], method, body)
            await asyncio.sleep(REQUEST_TIMEOUT)
            raise TimeoutError
        try:
            reply = model.answer(method, body)
        except Refused as error:
            raise refusal(endpoint, 400, {"error": f"etcdserver: {error}"}) from None
        if method == "kv/txn":
            await link.travel()  # the watch may be faster
        return reply

    def _arrive_unanswered(self, endpoint: str, life: int, method: str, body: Json) -> None:
        if self._model.lives[endpoint] == life and self._model.has_quorum:
            try:
                self._model.answer(method, body)
            except Refused:
                return

    async def stream(self, method: str, body: Json) -> AsyncIterator[Json]:
        model, endpoint, request = self._model, self.endpoint, body["create_request"]
        start, end = (base64.b64decode(request[name]) for name in ("key", "range_end"))
        life, revision, changed = model.lives[endpoint], request["start_revision"], asyncio.Event()
        model.watches.append(changed)
        try:
            while True:
                await self._link.travel()
                changed.clear()
                if self._link.is_cut:
                    await changed.wait()
                    continue
                if model.lives[endpoint] != life or endpoint in model.down or not model.has_quorum:
                    raise EtcdError(f"{endpoint}: connection closed")
                if revision < model.compacted:
                    yield {"result": {"canceled": True, "compact_revision": str(model.compacted)}}
                events: list[Any] = []
                for at, key, event in reversed(model.events):
                    if at < revision:
                        break
                    if start <= key < end:
                        events.append(event)
                revision = max(revision, model.revision + 1)
                if events:
                    yield {"result": {"events": events[::-1]}}
                await changed.wait()
        finally:
            model.watches.remove(changed)
