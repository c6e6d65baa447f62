"""Find virtual servers and real servers by name.

| name | matches virtual server | matches real server |
|---|---|---|
| the value of `name`, such as `shop` | all that have it | |
| `[192.0.2.1]:tcp:80`, `TCP 192.0.2.1:80`, `192.0.2.1 80 TCP` | that one | that one |
| `192.0.2.1:80`, `[2001:db8::1]:80` | of any protocol | of any protocol |
| `192.0.2.1`, `2001:db8::1` | every port | every port |
| `web`, `group web`, `[web]:0`, or a member of that group with its port | those of the group | |
| `FWM 1`, `fwmark 1`, `FWM 1 IPv4`, `FWM 1 IPv6` | those with this mark and family, or their group | |

There are no patterns, because the names also select servers to drain or disable.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.health.messages.names import rs_name, vs_name
from keepalive_py.health.messages.spellings import canonical, is_ipv4_mark, service_name, spellings
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.net import Address, Endpoint, Protocol, parse_address
from keepalive_py.plan.desired import slots
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkAllocation

# The name of a group as the commands `services` and `config diff` print it. The protocol, or the members in
# parentheses, may follow.
GROUP: Final = re.compile(r"(?:virtual_server )?group (\S+)(?: (TCP|UDP|SCTP)| \(.*\))?")


@dataclass(frozen=True, slots=True)
class ParsedName:
    """The parts of a name. A `port` or `protocol` of None matches any.

    | `name`, as it was typed | `address` | `port` | `protocol` | `in_table` | `group` |
    |---|---|---|---|---|---|
    | `[192.0.2.1]:tcp:80` | 192.0.2.1 | 80 | TCP | `TCP 192.0.2.1:80` | |
    | `group web TCP` | | | TCP | | `web` |
    | `web` | | | | `web` | `web` |
    """

    name: str
    address: Address | None = None
    port: int | None = None
    protocol: Protocol | None = None
    in_table: str = ""  # the name in the spelling of the kernel's table, such as "TCP 192.0.2.1:80"
    group: str = ""  # the name of a group, if the text can be one


@lru_cache(maxsize=256)
def parse_name(text: str) -> ParsedName:
    """Split a name. A text that is no address, with or without a port, may be the name of a group."""
    text = text.strip()
    if group := GROUP.fullmatch(text):
        return ParsedName(text, protocol=Protocol.__members__.get(group[2]), group=group[1])
    in_table = canonical(text)
    first_word, _, rest = in_table.partition(" ")
    protocol = Protocol.__members__.get(first_word) if rest else None
    location = rest if protocol else in_table
    host, _, port = location.rpartition(":")
    with contextlib.suppress(ValueError):  # try an address alone first, because IPv6 has colons too
        return ParsedName(text, parse_address(location), None, protocol, in_table)
    with contextlib.suppress(ValueError):
        if port.isdecimal():
            return ParsedName(text, parse_address(host.strip("[]")), int(port), protocol, in_table)
    return ParsedName(text, in_table=in_table, group=text)


def is_service(
    vs: VirtualServer, text: str, config: Config | None = None, marks: FwmarkAllocation = NO_MARKS
) -> bool:
    """Tell whether `text` selects the virtual server.

    With a `config`, a member of its group selects it too, unless the text also names another virtual server:
    a drain of that virtual server must not affect the group.
    """
    wanted = parse_name(text)
    if wanted.name == vs.name:
        return True
    if wanted.protocol not in (None, vs.protocol):
        return False
    if vs.endpoint is not None:
        return is_endpoint(vs.endpoint, wanted)
    if vs.group is None:
        return _is_mark(service_name(vs), wanted)

    # The virtual server has a group: compare the group's name, its name in the log, and then its members.
    if vs.group == wanted.group:
        return True
    name_in_log = vs_name(vs).lower()  # such as "[web]:0"
    if name_in_log in (wanted.name.lower(), wanted.in_table.lower()):
        return True
    if config is None or not _is_member(vs, wanted, config, marks):
        return False
    # These calls have no `config`, so they ignore the members of groups.
    names_another = any(is_service(other, text) for other in config.virtual_servers)
    return not names_another


def _is_mark(in_table: str, wanted: ParsedName) -> bool:
    """Tell whether `wanted` selects this service by mark. Without a family it selects those of both."""
    return wanted.in_table in ({in_table} if is_ipv4_mark(wanted.name) else spellings(in_table))


def _is_member(vs: VirtualServer, wanted: ParsedName, config: Config, marks: FwmarkAllocation) -> bool:
    """Tell whether `wanted` names a member of the virtual server's group, or one of its firewall marks.

    An address without a port does not select a group, because the group has other addresses too.
    """
    if wanted.in_table.startswith("FWM "):
        # `slots` has the group's services in the table; `marks` has the marks that the daemon has chosen.
        keys = (slot.service.key for slot in slots(vs, config, marks))
        return any(_is_mark(str(key), wanted) for key in keys if key.fwmark)
    group = config.groups.get(vs.group or "")
    if group is None or wanted.port is None:
        return False
    ranges = (member.addresses for member in group.members if member.port == wanted.port)
    return any(addresses is not None and wanted.address in addresses for addresses in ranges)


class ServiceIndex:
    """`is_service` for many lookups in one configuration."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._positions: dict[Hashable, list[int]] = {}  # of the virtual servers, by their `_keys`
        for position, vs in enumerate(config.virtual_servers):
            for key in filter(None, self._keys(vs)):
                self._positions.setdefault(key, []).append(position)

    def _keys(self, vs: VirtualServer) -> Iterator[Hashable]:
        """Yield the parts of a name that may select `vs`. For a range of addresses, that is the port."""
        yield from (vs.name, vs.group, vs_name(vs).lower())
        if vs.endpoint is not None:
            yield from (vs.endpoint.address, (vs.endpoint.address, vs.endpoint.port))
        group = self._config.groups.get(vs.group or "")
        for member in group.members if group else ():
            if (addresses := member.addresses) is None:
                yield f"fwm {member.fwmark}"
            else:
                yield addresses.first if addresses.first == addresses.last else None, member.port

    def find(self, text: str) -> list[int]:
        """Return the positions of the virtual servers that `text` selects."""
        wanted = parse_name(text)
        names = (
            wanted.name,
            wanted.group,
            wanted.name.lower(),
            wanted.in_table.lower().removesuffix(" ipv6"),
        )
        location = wanted.address if wanted.port is None else (wanted.address, wanted.port)
        keys = (*names, location, (None, wanted.port))
        positions = sorted({position for key in keys for position in self._positions.get(key, ())})
        candidates = tuple(self._config.virtual_servers[position] for position in positions)
        config = replace(self._config, virtual_servers=candidates)  # `is_service` searches them for a rival
        return [each for each, vs in zip(positions, candidates, strict=True) if is_service(vs, text, config)]


def is_server(vs: VirtualServer, endpoint: Endpoint, text: str) -> bool:
    wanted = parse_name(text)
    if not is_endpoint(endpoint, wanted):
        return False
    if "]:none:" in wanted.name:  # the log's spelling for the server of a firewall mark
        return rs_name(vs, endpoint) == wanted.name
    return wanted.protocol is None or (vs.has_protocol and wanted.protocol is vs.protocol)


def is_endpoint(endpoint: Endpoint, wanted: ParsedName) -> bool:
    return endpoint.address == wanted.address and wanted.port in (None, endpoint.port)


@dataclass(frozen=True, slots=True)
class Selector:
    """A filter of virtual servers and real servers, by name and state ("up" or "down").

    An empty string selects all. With `config`, a group can also be selected by one of its members, or by a
    firewall mark that it has in `marks`. With `names`, only the virtual servers with one of these names are
    visible: that is for a caller of the API who is limited to them.
    """

    service: str = ""
    server: str = ""
    state: str = ""
    config: Config | None = None
    marks: FwmarkAllocation = NO_MARKS
    names: frozenset[str] | None = None

    def has(self, vs: VirtualServer) -> bool:
        if self.names is not None and vs.name not in self.names:
            return False
        return not self.service or is_service(vs, self.service, self.config, self.marks)

    def services(self, services: Iterable[ServiceState]) -> Iterator[ServiceState]:
        return (service for service in services if self.has(service.vs))

    def servers(self, service: ServiceState) -> Iterator[ServerState]:
        for server in service.servers:
            if self.server and not is_server(service.vs, server.rs.endpoint, self.server):
                continue
            if not self.state or (self.state == "up") == server.alive:
                yield server
