"""Ask the name servers and the members of etcd that an edit has changed.

The node keeps its servers and overrides while these are silent, and uses the next one of a list. So no client
shows such a mistake before the next deployment or failure, when all nodes have it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final

from keepalive_py.cluster.etcd import EtcdClient
from keepalive_py.cluster.gateway import EtcdError, Gateway, explain
from keepalive_py.cluster.membership import PREFIX
from keepalive_py.cluster.position import REPAIR_KEY
from keepalive_py.config.blocks.cluster import Cluster, cluster_of
from keepalive_py.config.model import Config
from keepalive_py.dataclasses import replace
from keepalive_py.net import Endpoint
from keepalive_py.pools.dns.answers import Answer, LookupFailed, Question, question_of
from keepalive_py.pools.members import pools_of
from keepalive_py.pools.problems import NAME_SERVER_REMEDY, RECORDS_REMEDY
from keepalive_py.problem import Problem

__all__ = ["ChangedSources", "LookUp", "OpenGateway"]

ASK_INTERVAL: Final = 1.0  # s
HOST_SERVERS: Final = "the name servers of the host"

LookUp = Callable[[Question], Awaitable[Answer]]
OpenGateway = Callable[[Cluster], Gateway]
Ask = Callable[[], Awaitable[Problem | None]]  # None: it has answered


class ChangedSources:
    """The name servers and members of etcd that one trial has to ask.

    `unanswered` has those that have not answered yet, each with its last failure. Its key is the *location*,
    the text by which a problem names the source."""

    def __init__(self, look_up: LookUp, open_gateway: OpenGateway) -> None:
        self.unanswered: dict[str, Problem | None] = {}
        self._look_up = look_up
        self._open_gateway = open_gateway
        self._asks: dict[str, Ask] = {}

    def choose(self, before: Config, after: Config) -> None:
        """Choose the sources to ask. Both configurations are as written, without the servers from DNS."""
        for question, former in _changed_questions(before, after):
            servers = " ".join(map(str, question.nameservers))
            location = f"nameserver {servers}" if servers else HOST_SERVERS
            if former is not None or location not in self._asks:
                self._asks[location] = partial(self._ask_name_server, location, question, former)
        for block in _changed_connections(cluster_of(before.extensions), cluster_of(after.extensions)):
            location = f"endpoint {' '.join(block.endpoints)}"
            self._asks[location] = partial(self._ask_etcd, location, block)
        self.unanswered = dict.fromkeys(self._asks)

    async def keep_asking(self) -> None:
        await asyncio.gather(*map(self._ask_until_answered, self._asks))

    async def _ask_until_answered(self, location: str) -> None:
        while failure := await self._asks[location]():
            self.unanswered[location] = failure
            await asyncio.sleep(ASK_INTERVAL)
        del self.unanswered[location]

    async def _ask_name_server(
        self, location: str, question: Question, former: Question | None
    ) -> Problem | None:
        """That the name does not exist is an answer too, unless the former name servers have it."""
        try:
            await self._look_up(question)
        except LookupFailed as failure:
            if not failure.cause.is_denial:
                return Problem(
                    "dns_failed", "gives no usable answer", location, str(failure), NAME_SERVER_REMEDY
                )
            if former is not None and await self._has_records(former):
                what = f"denies {question.name}, which the former name servers have"
                return Problem("dns_failed", what, location, str(failure), RECORDS_REMEDY)
        return None

    async def _has_records(self, question: Question) -> bool:
        with contextlib.suppress(LookupFailed):
            await self._look_up(question)
            return True
        return False

    async def _ask_etcd(self, location: str, block: Cluster) -> Problem | None:
        """Read a key of the cluster, which also tries the certificates and the password."""
        gateway = self._open_gateway(block)
        try:
            await EtcdClient(gateway, f"{PREFIX}{block.name}/").get(REPAIR_KEY)
        except EtcdError as error:
            what, remedy = explain(str(error))
            return Problem("etcd_unreachable", what, location, str(error), remedy)
        finally:
            await gateway.close()
        return None


def _questions(config: Config) -> list[Question]:
    return [question_of(pool) for vs in config.virtual_servers for pool in pools_of(vs)]


def _name_of(question: Question) -> Question:
    return question._replace(nameservers=())


def _lists_of_one(question: Question) -> list[tuple[Endpoint, ...]]:
    """Return each name server as a list of its own. The empty list stands for those of the host."""
    return [(server,) for server in question.nameservers] or [()]


def _changed_questions(before: Config, after: Config) -> Iterator[tuple[Question, Question | None]]:
    """Yield a question for each name server that has to answer, and how that name was asked before."""
    old = _questions(before)
    by_name = {_name_of(question): question for question in old}
    in_use = {servers for question in old for servers in _lists_of_one(question)}
    unchanged = set(old)
    for question in _questions(after):
        if question in unchanged:
            continue
        former = by_name.get(_name_of(question))
        known = _lists_of_one(former) if former else [(), *in_use]
        added = [servers for servers in _lists_of_one(question) if servers not in known]
        if former and not added:
            added = [question.nameservers]  # it may have lost the only one that worked
        for servers in added:
            yield question._replace(nameservers=servers), former


def _changed_connections(before: Cluster | None, after: Cluster | None) -> list[Cluster]:
    """Return a block for each new endpoint. After another change of the connection, any one may answer."""
    if after is None:
        return []
    known = before.endpoints if before else ()
    added = [endpoint for endpoint in after.endpoints if endpoint not in known]
    if added:
        return [replace(after, endpoints=(endpoint,)) for endpoint in added]
    if before is None or _connection_of(before) == _connection_of(after):
        return []
    return [after]


def _connection_of(block: Cluster) -> tuple[object, ...]:
    files = block.authority, block.certificate, block.key, block.password_file
    return block.name, set(block.endpoints), block.user, files
