"""Answer the questions of pools from real name servers, with dnspython's messages."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Hashable, Mapping, Sequence
from typing import Final, NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdata
from dns.rdatatype import RdataType

from keepalive_py.net import Address, Endpoint, Family, family_of, parse_address
from keepalive_py.pools.dns.answers import Answer, Cause, LookupFailed, Question, Record
from keepalive_py.pools.dns.fingerprint import fingerprint_of
from keepalive_py.pools.dns.host_servers import HostNameServers
from keepalive_py.pools.dns.name_server import NameServer

__all__ = ["DnsResolver"]

# dnspython would otherwise import the module of a type when a reply first has it, in the event loop.
dns.rdata.load_all_types(disable_dynamic_load=False)  # type: ignore[no-untyped-call]

ADDRESS_TYPES: Final = {Family.INET: RdataType.A, Family.INET6: RdataType.AAAA}
ERROR_CODES: Final = {dns.rcode.NXDOMAIN: Cause.NXDOMAIN, dns.rcode.REFUSED: Cause.REFUSED}
MAX_PARALLEL_TARGETS: Final = 4  # questions for the addresses of one pool's SRV targets
# The size at which the cache of queries is emptied. It would grow for ever, because SRV targets come and go.
MAX_QUERIES: Final = 20000


class _SrvRecord(NamedTuple):
    """An SRV record."""

    target: dns.name.Name
    port: int
    priority: int
    weight: int


class _Reply(NamedTuple):
    """A parsed reply: the `records` with addresses, and the `srv_records` whose addresses it lacks."""

    records: frozenset[Record]
    srv_records: tuple[_SrvRecord, ...] = ()


class _Query:
    """One DNS query, encoded once, with a cache of its last reply and the name server that answered."""

    def __init__(self, name: dns.name.Name, kind: RdataType, family: Family) -> None:
        self.message = dns.message.make_query(name, kind)
        self.family = family
        self.answered_by: Endpoint | None = None
        self._wire = self.message.to_wire()
        self._last_content: Hashable = None
        self._last_reply = _Reply(frozenset())

    async def send_to(self, server: NameServer) -> tuple[_Reply, int]:
        """Return the reply with its TTL. Raises LookupFailed."""
        # A DNS message begins with two bytes of id and two bytes of flags.
        identifier = random.randbytes(2)
        wire = await server.exchange(identifier + self._wire[2:])
        try:
            if wire[:2] != identifier:
                raise ValueError("it has another id")
            if int.from_bytes(wire[2:4]) & dns.flags.TC:
                raise LookupFailed(
                    Cause.TRUNCATED, f"{server.endpoint} has cut its answer short, even by TCP"
                )
            # Parsing is slow, and most replies repeat the last one. The fingerprint's `content` ignores the
            # TTLs and the order of the records.
            fingerprint = fingerprint_of(wire)
            if fingerprint.content != self._last_content:
                self._last_reply = self._parse(wire, server.endpoint)
                self._last_content = fingerprint.content
        except (ValueError, dns.exception.DNSException) as error:
            reason = str(error) if isinstance(error, ValueError) else type(error).__name__
            raise LookupFailed(Cause.MALFORMED, f"the reply of {server.endpoint}: {reason}") from None
        return self._last_reply, fingerprint.ttl

    def _parse(self, wire: bytes, server: Endpoint) -> _Reply:
        """Raises LookupFailed, ValueError, DNSException."""
        message = dns.message.from_wire(wire)
        # `send_to` has checked the id that was really sent. `is_response` compares the ids too.
        self.message.id = message.id
        if not isinstance(message, dns.message.QueryMessage) or not self.message.is_response(message):
            raise ValueError("it answers another question")
        code = message.rcode()
        if code != dns.rcode.NOERROR:
            cause = ERROR_CODES.get(code, Cause.SERVFAIL)
            raise LookupFailed(cause, f"{server} answers {dns.rcode.to_text(code)}")
        kind = self.message.question[0].rdtype
        chain = message.resolve_chaining()
        answer = chain.answer
        if answer is None:
            alias = f" for the CNAME's target {chain.canonical_name}" if chain.cnames else ""
            raise LookupFailed(Cause.EMPTY, f"{server} has no {kind.name} record{alias}")
        if kind is not RdataType.SRV:
            return _Reply(frozenset(Record(parse_address(record.address)) for record in answer))
        srv_records = [_SrvRecord(srv.target, srv.port, srv.priority, srv.weight) for srv in answer]
        return self._with_addresses(srv_records, _additional_addresses(message))

    def _with_addresses(
        self, srv_records: Sequence[_SrvRecord], addresses: Mapping[dns.name.Name, Sequence[Address]]
    ) -> _Reply:
        records: set[Record] = set()
        unresolved = []
        for srv in srv_records:
            if srv.target == dns.name.root:
                continue  # the service is not offered (RFC 2782)
            known = addresses.get(srv.target, ())
            in_family = [address for address in known if family_of(address) is self.family]
            records.update(_record_of(srv, address) for address in in_family)
            if not in_family:
                unresolved.append(srv)
        return _Reply(frozenset(records), tuple(unresolved))


def _additional_addresses(message: dns.message.Message) -> dict[dns.name.Name, list[Address]]:
    addresses: dict[dns.name.Name, list[Address]] = {}
    for records in message.additional:
        if records.rdtype in ADDRESS_TYPES.values():
            addresses.setdefault(records.name, []).extend(parse_address(record.address) for record in records)
    return addresses


def _record_of(srv: _SrvRecord, address: Address) -> Record:
    return Record(address, srv.port, srv.priority, srv.weight)


class DnsResolver:
    """Asks the name servers of a question in turn, beginning with the one that has answered it last."""

    def __init__(self, host_servers: HostNameServers | None = None) -> None:
        self._host_servers = host_servers or HostNameServers()
        self._servers: dict[Endpoint, NameServer] = {}
        self._queries: dict[Question, _Query] = {}

    async def look_up(self, question: Question) -> Answer:
        """Raises LookupFailed."""
        reply, ttl = await self._ask(question)
        answer = Answer(reply.records, ttl)
        if reply.srv_records:
            answer = await self._add_targets(answer, reply.srv_records, question)
        if not answer.records:
            detail = answer.unresolved[0] if answer.unresolved else "no target has an address of this family"
            raise LookupFailed(Cause.EMPTY, detail)
        return answer

    async def close(self) -> None:
        for server in self._servers.values():
            server.close_idle()

    async def _add_targets(
        self, answer: Answer, srv_records: Sequence[_SrvRecord], question: Question
    ) -> Answer:
        """Ask for the addresses that the reply to SRV has not brought along.

        Raises LookupFailed only if a lookup fails and no target has an address. A *denial* (EMPTY or
        NXDOMAIN) is a valid answer, and no failure:

        | result for a target | in `unresolved` | in `failures` |
        |---|---|---|
        | EMPTY: it has no address of this family | no | no |
        | NXDOMAIN: it does not exist | yes | no |
        | any other error | yes | yes |
        """
        records = set(answer.records)
        ttls = [answer.ttl]
        unresolved = []
        failures = []
        waiting = list(srv_records)

        # MAX_PARALLEL_TARGETS of these workers take the targets from `waiting`.
        async def work() -> None:
            while waiting:
                srv = waiting.pop()
                target = srv.target.to_text(omit_final_dot=True)  # which escapes all special characters
                try:
                    reply, ttl = await self._ask(question._replace(name=target, is_srv=False))
                except LookupFailed as failure:
                    if failure.cause is not Cause.EMPTY:
                        unresolved.append(f"{target}: {failure}")
                    if not failure.cause.is_denial:
                        failures.append(LookupFailed(failure.cause, f"{target}: {failure.detail}"))
                    if failure.cause is Cause.TIMEOUT:
                        waiting.clear()  # each further lookup could take as long
                else:
                    records.update(_record_of(srv, record.address) for record in reply.records)
                    ttls.append(ttl)

        await asyncio.gather(*(work() for _ in range(MAX_PARALLEL_TARGETS)))
        if failures and not records:
            # `min` picks the same failure whatever the order in which the lookups have ended.
            raise min(failures, key=str)
        return Answer(
            frozenset(records), min(ttls), tuple(sorted(unresolved)), has_failed_lookups=bool(failures)
        )

    async def _ask(self, question: Question) -> tuple[_Reply, int]:
        query = self._query_for(question)
        endpoints = question.nameservers or await self._host_servers.get()
        failures = []
        for endpoint in sorted(endpoints, key=lambda candidate: candidate != query.answered_by):
            if endpoint not in self._servers:
                self._servers[endpoint] = NameServer(endpoint)
            try:
                result = await query.send_to(self._servers[endpoint])
            except LookupFailed as failure:
                # NXDOMAIN or an empty reply is a valid answer, so no other name server is asked.
                if failure.cause.is_denial:
                    query.answered_by = None  # next time the first name server has its turn again
                    raise
                failures.append(failure)
            else:
                query.answered_by = endpoint
                return result
        raise failures[0]

    def _query_for(self, question: Question) -> _Query:
        if question in self._queries:
            return self._queries[question]
        if len(self._queries) >= MAX_QUERIES:
            self._queries.clear()
        kind = RdataType.SRV if question.is_srv else ADDRESS_TYPES[question.family]
        query = _Query(dns.name.from_text(question.name), kind, question.family)
        self._queries[question] = query
        return query
