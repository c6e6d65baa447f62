"""Clients of routing daemons, one module for each name in `config.routing_daemons`.

Such a module has a class `Client`, and a class `Feed` if the routing daemon does not read addresses from
interfaces. They are derived from `client.RoutingDaemonClient` and `feed.RouteFeed`.
"""

from __future__ import annotations

import importlib

from keepalive_py.announcer.routing.client import RoutingDaemonClient
from keepalive_py.announcer.routing.feed import RouteFeed
from keepalive_py.config.blocks.bgp_announcer import RoutingDaemon

__all__ = ["client_class", "feed_class", "open_client"]


def client_class(name: str) -> type[RoutingDaemonClient]:
    """Return the client of a routing daemon."""
    client: type[RoutingDaemonClient] = importlib.import_module(f"{__name__}.{name}").Client
    return client


def open_client(daemon: RoutingDaemon) -> RoutingDaemonClient:
    return client_class(daemon.kind)(daemon.place)


def feed_class(name: str) -> type[RouteFeed] | None:
    """Return the feed of a routing daemon, or None if it needs none."""
    return getattr(importlib.import_module(f"{__name__}.{name}"), "Feed", None)
