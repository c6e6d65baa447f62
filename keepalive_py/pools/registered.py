"""Find the real servers of a configuration that have registered themselves. Pure.

Such servers get into the configuration as text, through an included file or a template. After parsing they
look like any other real server. So they are recognized by the name of their file, or by their address.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from keepalive_py.config.blocks.real_server import REGISTERED
from keepalive_py.config.model import RealServer, VirtualServer
from keepalive_py.net import Address, Endpoint, parse_address

__all__ = ["RegisteredServers"]

POOL_FILE: Final = re.compile(r"(?:^|/)registered/([\w.-]+)\.conf$")
ADDRESS: Final = re.compile(r"\d+(?:\.\d+){3}|[0-9a-f]*:[0-9a-f]*:[0-9a-f:]+")


class RegisteredServers:
    """Sets the `source` of registered servers to their pool.

    `template_pools` maps the name of each pool that was passed to the template to its servers as JSON. It is
    empty if the configuration does not come from a template. `template_texts` are that template and its
    values. A server whose address is written there, and which has registered with another port, is static.
    """

    def __init__(self, template_pools: Mapping[str, str], template_texts: Iterable[str] = ()) -> None:
        written = (
            {word for text in template_texts for word in ADDRESS.findall(text)} if template_pools else set()
        )
        self._by_endpoint: dict[Endpoint, str] = {}
        self._by_address: dict[Address, str] = {}  # a template, or DR, may give a server another port
        for pool, text in template_pools.items():
            for server in json.loads(text):
                address = parse_address(server["address"])
                self._by_endpoint.setdefault(Endpoint(address, server["port"]), pool)
                if str(address) not in written:
                    self._by_address.setdefault(address, pool)

    def mark(self, vs: VirtualServer) -> VirtualServer:
        """Return `vs` with `source` set on its registered servers; the same object if it has none."""
        pools = [self._pool_of(server) for server in vs.real_servers]
        if not any(pools):
            return vs
        servers = []
        for server, pool in zip(vs.real_servers, pools, strict=True):
            servers.append(replace(server, source=REGISTERED + pool) if pool else server)
        # The parser lowers a quorum that exceeds the total weight of the servers. More servers can register,
        # so the values that the operator wrote are restored.
        quorum, hysteresis = vs.written_quorum or (vs.quorum, vs.hysteresis)
        return replace(vs, real_servers=tuple(servers), quorum=quorum, hysteresis=hysteresis)

    def _pool_of(self, server: RealServer) -> str:
        included = POOL_FILE.search(server.where.file) if server.where else None
        if included:
            return included[1]
        return self._by_endpoint.get(server.endpoint) or self._by_address.get(server.endpoint.address, "")
