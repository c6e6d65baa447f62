"""What a reload changes: which virtual servers stay or move, and which real servers go.

`load_balancer` calls these functions. A `VirtualServer` is a block of the configuration. A *service*
(`ServiceState`) is the running state of one such block, `service.vs`, with the health of its servers. To
*move* a service means to carry that health over to its *successor*: the virtual server with the same
`identity` in the new configuration.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.health.messages.names import rs_name, vs_key
from keepalive_py.health.reload import identity
from keepalive_py.health.service_state import ServiceState
from keepalive_py.system.switch_interval import TimeSlice

BATCH_SIZE: Final = 64  # virtual servers


def find_unchanged(
    services: Iterable[ServiceState], virtual_servers: Iterable[VirtualServer]
) -> dict[ServiceState, int]:
    """Return the services that a reload can leave alone, each with its index in the new configuration.

    The loader reuses the object of a virtual server whose text is unchanged, so `id` is the test. A
    service with `ha_suspend` never counts as unchanged, because its state also depends on the addresses of
    this host.
    """
    by_block_id = {id(service.vs): service for service in services if not service.vs.ha_suspend}
    unchanged = {}
    for index, vs in enumerate(virtual_servers):
        service = by_block_id.get(id(vs))
        if service is not None:
            unchanged[service] = index
    return unchanged


def keeps_keys(previous: Config, config: Config, changed: Iterable[ServiceState]) -> bool:
    """Return whether the virtual servers are sure to keep their IPVS services (the *keys* of the table).

    The caller has checked that the list of services is the same. A changed service with a group gives False,
    because the group's members decide its IPVS services.
    """
    return (
        config.global_defs == previous.global_defs
        and config.extensions == previous.extensions
        and all(service.vs.group is None for service in changed)
    )


async def move_services(
    config: Config,
    outdated: Sequence[ServiceState],
    unchanged: Mapping[ServiceState, int],
    move: Callable[[list[ServiceState], Config], list[ServiceState]],
) -> list[ServiceState]:
    """Return the services of `config`, in its order.

    `unchanged` has the unchanged services with their new indexes, and `outdated` has the other old services.
    `move` gets a batch of old services and a configuration with only their successors, and returns the new
    services. Probes run between the batches.
    """
    by_index = {index: service for service, index in unchanged.items()}
    changed_indexes = [index for index in range(len(config.virtual_servers)) if index not in by_index]
    time_slice = TimeSlice()
    changed_blocks = [config.virtual_servers[index] for index in changed_indexes]
    for old_services, positions in reload_batches(outdated, changed_blocks):
        # `positions` refer to `changed_blocks`, and `indexes` to the whole configuration.
        indexes = [changed_indexes[position] for position in positions]
        successors = tuple(config.virtual_servers[index] for index in indexes)
        services = move(old_services, dataclasses.replace(config, virtual_servers=successors))
        by_index.update(zip(indexes, services, strict=True))
        await time_slice.checkpoint()
    return [by_index[index] for index in range(len(by_index))]


def reload_batches(
    old: Sequence[ServiceState], new: Sequence[VirtualServer], size: int = BATCH_SIZE
) -> Iterator[tuple[list[ServiceState], list[int]]]:
    """Yield the old services and the indexes of the new virtual servers to reload together.

    The event loop can serve probes in between. The first batch has the services without a successor. Old and
    new virtual servers with the same `identity` are always in one batch, so that the health can be carried
    over.
    """
    old_by_identity: dict[Hashable, list[ServiceState]] = {}
    for service in old:
        old_by_identity.setdefault(identity(service.vs), []).append(service)
    new_by_identity: dict[Hashable, list[int]] = {}
    for index, vs in enumerate(new):
        new_by_identity.setdefault(identity(vs), []).append(index)
    removed: list[ServiceState] = []
    for key, services in old_by_identity.items():
        if key not in new_by_identity:
            removed += services
    yield removed, []

    batch_services: list[ServiceState] = []
    batch_indexes: list[int] = []
    for key, its_indexes in new_by_identity.items():
        batch_services += old_by_identity.get(key, ())
        batch_indexes += its_indexes
        if len(batch_indexes) >= size:
            yield batch_services, batch_indexes
            batch_services = []
            batch_indexes = []
    yield batch_services, batch_indexes


def removed_servers(
    logged: Iterable[tuple[str, str]], names: AbstractSet[str], changed: Iterable[ServiceState]
) -> set[tuple[str, str]]:
    """Return those of the `logged` servers that a reload has removed, so that the event log can forget them.

    A server is a pair of the virtual server's name and its own. Only the virtual servers in `names` are
    examined, and `changed` are their services after the reload.
    """
    candidates = {server for server in logged if server[0] in names}
    logged_names = {name for name, _ in candidates}
    present: set[tuple[str, str]] = set()
    for service in changed:
        name = vs_key(service.vs)
        if name in logged_names:
            present.update((name, rs_name(service.vs, server.rs.endpoint)) for server in service.servers)
    return candidates - present
