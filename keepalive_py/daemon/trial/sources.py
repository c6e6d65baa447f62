"""Ask the name servers and the members of etcd that an edit has changed.

A mistake in such an address does no harm at first: the node keeps its servers and overrides while a source is
silent, and falls back to the next source of a list. Clients would notice it only at the next deployment or
failure, when all nodes already have the mistake. So a trial asks each changed source directly.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from keepalive_py.cluster.etcd import EtcdClient
from keepalive_py.cluster.gateway import EtcdError, Gateway, explain
from keepalive_py.cluster.membership import PREFIX
from keepalive_py.cluster.position import REPAIR_KEY
from keepalive_py.config.blocks.cluster import Cluster, cluster_of
from keepalive_py.config.model import Config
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
Query = Callable[[], Awaitable[Problem | None]]  # returns None if the source has answered


class ChangedSources:
    """The name servers and members of etcd that one trial has to ask.

    `unanswered` has those that have not answered yet, each with its last failure. Its key is the *location*,
    the text by which a problem names the source."""

    def __init__(self, look_up: LookUp, open_gateway: OpenGateway) -> None:
        self.unanswered: dict[str, Problem | None] = {}  # None: the first query has not ended
        self._look_up = look_up
        self._open_gateway = open_gateway
        self._queries: dict[str, Query] = {}

    def choose(self, before: Config, after: Config) -> None:
        """Choose the sources to ask. Both configurations are as written, without the servers from DNS."""
        for question, former in _changed_questions(before, after):
            servers = " ".join(map(str, question.nameservers))
            location = f"nameserver {servers}" if servers else HOST_SERVERS
            # One question is asked of each name server. Prefer a name that was asked before, because the
            # former name servers can then confirm a denial.
            if former is not None or location not in self._queries:
                self._queries[location] = partial(self._ask_name_server, location, question, former)
        for block in _changed_connections(cluster_of(before.extensions), cluster_of(after.extensions)):
            location = f"endpoint {' '.join(block.endpoints)}"
            self._queries[location] = partial(self._ask_etcd, location, block)
        self.unanswered = dict.fromkeys(self._queries)

    async def keep_asking(self) -> None:
        await asyncio.gather(*map(self._ask_until_answered, self._queries))

    async def _ask_until_answered(self, location: str) -> None:
        while failure := await self._queries[location]():
            self.unanswered[location] = failure
            await asyncio.sleep(ASK_INTERVAL)
        del self.unanswered[location]

    async def _ask_name_server(
        self, location: str, question: Question, former: Question | None
    ) -> Problem | None:
        """Return the problem of a name server, or None if it answers.

        "No such name" counts as an answer, unless the former name servers do have the name.
        """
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
            await EtcdClient(gateway, f"{PREFIX}{block.name}/").get(REPAIR_KEY)  # its value is irrelevant
        except EtcdError as error:
            what, remedy = explain(str(error))
            return Problem("etcd_unreachable", what, location, str(error), remedy)
        finally:
            await gateway.close()
        return None


def _questions(config: Config) -> list[Question]:
    return [question_of(pool) for vs in config.virtual_servers for pool in pools_of(vs)]


def _without_name_servers(question: Question) -> Question:
    """Return the question without its name servers, as a key for the name that it asks for."""
    return question._replace(nameservers=())


def _single_server_lists(question: Question) -> list[tuple[Endpoint, ...]]:
    """Return one tuple for each name server of the question, so that each can be asked alone.

    The empty tuple stands for the name servers of the host.
    """
    return [(server,) for server in question.nameservers] or [()]


def _changed_questions(before: Config, after: Config) -> Iterator[tuple[Question, Question | None]]:
    """Yield a question for each name server that has to answer, each with the question by which the same name
    was asked before the change, or None.
    """
    old = _questions(before)
    by_name = {_without_name_servers(question): question for question in old}
    in_use = {servers for question in old for servers in _single_server_lists(question)}
    unchanged = set(old)
    for question in _questions(after):
        if question in unchanged:
            continue
        former = by_name.get(_without_name_servers(question))
        # A name that was asked before is tested on each server that is new for it. A new name is tested only
        # on servers that are new to the whole configuration.
        known = _single_server_lists(former) if former else [(), *in_use]
        added = [servers for servers in _single_server_lists(question) if servers not in known]
        if former and not added:
            # The question has changed without gaining a server. It may have lost the only one that worked, so
            # ask the remaining list as a whole.
            added = [question.nameservers]
        for servers in added:
            yield question._replace(nameservers=servers), former


def _changed_connections(before: Cluster | None, after: Cluster | None) -> list[Cluster]:
    """Return the `cluster` blocks with which etcd must answer.

    Each new endpoint gets a block of its own, so that it has to answer itself. If only other settings of the
    connection have changed, the result is the whole block, and any endpoint may answer.
    """
    if after is None:
        return []
    known = before.endpoints if before else ()
    added = [endpoint for endpoint in after.endpoints if endpoint not in known]
    if added:
        return [replace(after, endpoints=(endpoint,)) for endpoint in added]
    if before is None or _connection_settings(before) == _connection_settings(after):
        return []
    return [after]


def _connection_settings(block: Cluster) -> tuple[object, ...]:
    files = block.authority, block.certificate, block.key, block.password_file
    return block.name, set(block.endpoints), block.user, files
