"""DPVS, through the HTTP API of its agent.

Steps on one service are sent in order, several services at a time. Consecutive steps that add or delete real
servers are one request. If such a request is refused, each server is sent alone, so that the refusal names
its step. DPVS's answer is only about the last server of a request; the next reading of the table shows the
others.

Adding an existing entry updates it in DPVS. The agent has a copy of the table; `healthcheck=true` reads
DPVS's table itself.

If the agent does not answer, the methods raise KernelError: the table writer retries later, and reads
everything first.

Standards: tools/dpvs-agent/dpvs-agent-api.yaml of iqiyi/dpvs.
"""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import quote

import aiohttp

from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.config.model import Forwarding, LvsSyncDaemon, LvsTimeouts
from keepalive_py.dataclasses import replace
from keepalive_py.dataplane import step_errors
from keepalive_py.dataplane.interface import Counters, ServiceCounters, StepError
from keepalive_py.errors import KernelError, WireError
from keepalive_py.kernel.codecs.ipvs import Foreign, Inexpressible, OutOfRange
from keepalive_py.net import Address
from keepalive_py.plan.steps import AddService, DeleteService, EditService, Step
from keepalive_py.plan.table import OPTION_NAMES, ServiceEntry, ServiceKey, Table
from keepalive_py.wire import dpvs as wire
from keepalive_py.wire.dpvs import Json, Request

MAX_REQUESTS: Final = 8  # at the same time
TABLE_QUERY: Final = {"healthcheck": "true", "stats": "true"}
NO_CONTENT, NOT_FOUND = 204, 404
FIRST_DEVICE: Final = "dpdk0"
MAX_LOGGED: Final = 200  # characters of an answer

# The errno and the hint for an HTTP status.
STATUSES: Final = {
    404: (errno.ESRCH, "DPVS has no such service"),
    422: (errno.EINVAL, "the agent does not take a value of the request"),
    460: (errno.EINVAL, "the agent does not take the service's address"),
    461: (errno.EINVAL, "DPVS refused it; the agent's log says why"),
    500: (errno.EIO, "DPVS refused it; the agent's log says why"),
}


class AgentReply(NamedTuple):
    status: int
    text: str

    @property
    def ok(self) -> bool:
        """Return whether the request succeeded."""
        return 200 <= self.status < 300


class DpvsDataplane:
    """A Dataplane. `agent` has the address of the agent, and the device of local addresses that name none."""

    name = "dpvs"
    supports_fwmarks = False
    service_options = OPTION_NAMES

    def __init__(self, agent: DpvsAgent | None = None) -> None:
        self._agent = agent or DpvsAgent()
        self._session: aiohttp.ClientSession | None = None
        self._lock = asyncio.Lock()
        # The agent does not tell which PROXY protocol a service has.
        self._proxy_protocols: dict[ServiceKey, str] = {}

    async def open(self) -> None:
        url = self._agent.agent
        path = url.removeprefix("unix:")
        connector: aiohttp.BaseConnector = aiohttp.TCPConnector(limit=MAX_REQUESTS)
        if path != url:
            url, connector = "http://dpvs-agent", aiohttp.UnixConnector(path, limit=MAX_REQUESTS)
        self._session = aiohttp.ClientSession(
            url,
            connector=connector,
            timeout=aiohttp.ClientTimeout(total=self._agent.timeout),
            trust_env=False,
        )

    def watch(self, changed: Callable[[], None]) -> None:
        """Do nothing: DPVS does not notify of changes."""

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    # ------------------------------------------------------------ the table

    async def read(self) -> Table:
        async with self._lock:
            table = {key: entry for key, entry, _ in await self._entries()}

            async def ask(key: ServiceKey) -> None:
                local = await self._local_addresses(key)
                table[key] = replace(table[key], local_addresses=tuple(local), interfaces=local)

            with_local = [key for key, entry in table.items() if _may_have_local(entry)]
            await _run_concurrently(partial(ask, key) for key in with_local)
        return table

    async def _entries(self) -> list[tuple[ServiceKey, ServiceEntry, Json]]:
        """Return every service that can be ours, without local addresses, and the JSON it was decoded
        from."""
        entries = []
        for item in wire.items(await self._get(wire.SERVICES)):
            try:
                service = wire.read_service(item)
                servers = {one.endpoint: one for one in wire.read_servers(item)}
            except Foreign:
                continue
            proxy_protocol = self._proxy_protocols.get(service.key)
            if proxy_protocol and "ProxyProto" not in item:
                service = replace(service, options=replace(service.options, proxy_protocol=proxy_protocol))
            entries.append((service.key, ServiceEntry(service, servers), item))
        return entries

    async def _local_addresses(self, key: ServiceKey) -> dict[Address, str]:
        """Return the local addresses of a service, or {} if it was deleted meanwhile."""
        return wire.read_local(await self._get(f"{wire.SERVICES}/{wire.name_of(key)}/laddr"))

    async def _get(self, path: str) -> object:
        answer = await self._send("GET", path, query=TABLE_QUERY if path == wire.SERVICES else None)
        if answer.status == NOT_FOUND:
            return None
        if answer.status == NO_CONTENT and path == wire.SERVICES and (await self._ask_device()).ok:
            return None
        if answer.status != 200:  # 204: the agent is there, but DPVS does not answer it
            raise KernelError(f"read {path} of DPVS", errno.EIO, _error_text(answer) or "is DPVS running?")
        try:
            return json.loads(answer.text)
        except ValueError:
            raise WireError(f"DPVS's agent: {path} is not JSON") from None

    async def _ask_device(self) -> AgentReply:
        """Ask what only a running DPVS answers. For its table the agent returns 204 also if it is empty."""
        name = quote(self._agent.device or FIRST_DEVICE, safe="")
        return await self._send("GET", f"/v2/device/{name}/nic")

    async def is_dead(self) -> bool:
        """Return whether the agent cannot reach DPVS. Raises KernelError if the agent does not answer."""
        if (await self._ask_device()).ok:
            return False
        # The device may have another name.
        return (await self._send("GET", wire.SERVICES, query={"healthcheck": "true"})).status == NO_CONTENT

    async def apply(self, steps: Sequence[Step]) -> list[StepError]:
        by_service: dict[ServiceKey, list[Step]] = {}
        for step in steps:
            by_service.setdefault(step_errors.service_of(step), []).append(step)
        refusals: list[StepError] = []

        async def run(some: list[Step]) -> None:
            refusals.extend(await self._run(some))

        async with self._lock:
            await _run_concurrently(partial(run, some) for some in by_service.values())
        positions = {id(step): at for at, step in enumerate(steps)}
        return sorted(refusals, key=lambda refusal: positions[id(refusal.step)])

    async def _run(self, steps: Iterable[Step]) -> list[StepError]:
        """Execute the steps on one service."""
        requests, refusals = [], []
        for step in steps:
            try:
                requests.append(wire.request(step, self._agent.device))
            except Inexpressible as error:
                number = errno.EINVAL if isinstance(error, OutOfRange) else errno.EOPNOTSUPP
                refusals.append(StepError(step, number, str(error)))
        for request in wire.merge_requests(requests):
            refusals += await self._request(request)
        return refusals

    async def _request(self, request: Request) -> list[StepError]:
        answer = await self._send(request.method, request.path, request.body)
        if not answer.ok and len(request.steps) > 1:
            alone = [wire.request(step, self._agent.device) for step in request.steps]
            return [refusal for item in alone for refusal in await self._request(item)]
        for step in request.steps:
            if answer.ok and isinstance(step, AddService | EditService):
                self._proxy_protocols[step.service.key] = step.service.options.proxy_protocol
        refused = (_refusal(step, answer) for step in request.steps)
        return [refusal for refusal in refused if refusal is not None]

    async def unmet_requirements(self, table: Table) -> list[str]:
        return []

    async def flush(self) -> None:
        refusals = await self.apply([DeleteService(key) for key in await self.read()])
        if refusals:
            raise KernelError("flush DPVS", refusals[0].errno, refusals[0].hint)

    async def _send(
        self, method: str, path: str, body: Json | None = None, query: dict[str, str] | None = None
    ) -> AgentReply:
        """Send a request. Raises KernelError if there is no answer."""
        assert self._session is not None, "open() comes first"
        try:
            async with self._session.request(method, path, json=body, params=query) as answer:
                return AgentReply(answer.status, await answer.text(errors="replace"))
        except TimeoutError:
            raise self._unreachable(errno.ETIMEDOUT, f"no answer within {self._agent.timeout:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            cause = getattr(error, "os_error", error)
            raise self._unreachable(getattr(cause, "errno", None) or errno.ECONNRESET, str(error)) from None

    def _unreachable(self, number: int, why: str) -> KernelError:
        return KernelError(f"ask DPVS's agent at {self._agent.agent}", number, why)

    # ------------------------------------------------------------ the rest

    async def counters(self) -> dict[ServiceKey, ServiceCounters]:
        """Return the statistics. DPVS counts all connections, but not the active ones."""
        async with self._lock:
            entries = await self._entries()
        return {key: _counters(data) for key, _, data in entries}

    async def timeouts(self) -> LvsTimeouts:
        """Return no timeouts: DPVS has one for each service (`est_timeout`)."""
        return LvsTimeouts()

    async def set_timeouts(self, timeouts: LvsTimeouts) -> None:
        if timeouts != LvsTimeouts():
            raise KernelError("set timeouts", errno.EOPNOTSUPP, "use est_timeout of a virtual_server")

    async def start_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        raise KernelError("start a sync daemon", errno.EOPNOTSUPP, "DPVS does not synchronise sessions")

    async def stop_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        """Do nothing: DPVS has no sync daemons."""


async def _run_concurrently(calls: Iterable[Callable[[], Awaitable[None]]]) -> None:
    """Run the calls, MAX_REQUESTS at a time. The first exception cancels the others."""
    waiting = iter(calls)

    async def work() -> None:
        for call in waiting:
            await call()

    workers = [asyncio.create_task(work()) for _ in range(MAX_REQUESTS)]
    try:
        await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


def _may_have_local(entry: ServiceEntry) -> bool:
    methods = {one.forwarding for one in entry.destinations.values()}
    return not methods or Forwarding.FNAT in methods


def _refusal(step: Step, answer: AgentReply) -> StepError | None:
    if answer.ok:
        return None
    number, hint = STATUSES.get(answer.status, (errno.EPROTO, f"the agent answered {answer.status}"))
    if step_errors.is_satisfied(step, number):
        return None
    text = _error_text(answer)
    return StepError(step, number, f"{hint}: {text}" if text else hint)


def _error_text(answer: AgentReply) -> str:
    return " ".join(answer.text.split())[:MAX_LOGGED].strip('"')


def _counters(data: Json) -> ServiceCounters:
    servers = {}
    for server, item in zip(wire.read_servers(data), wire.items(data.get("RSs")), strict=True):
        servers[server.endpoint] = _traffic(item.get("Stats"))
    return ServiceCounters(_traffic(data.get("Stats")), servers)


def _traffic(stats: Json | None) -> Counters:
    numbers = stats or {}
    return Counters(
        connections=int(numbers.get("Conns", 0)),
        packets_in=int(numbers.get("InPkts", 0)),
        packets_out=int(numbers.get("OutPkts", 0)),
        bytes_in=int(numbers.get("InBytes", 0)),
        bytes_out=int(numbers.get("OutBytes", 0)),
        connection_rate=int(numbers.get("Cps", 0)),
        packet_rate_in=int(numbers.get("InPps", 0)),
        packet_rate_out=int(numbers.get("OutPps", 0)),
        byte_rate_in=int(numbers.get("InBps", 0)),
        byte_rate_out=int(numbers.get("OutBps", 0)),
    )
