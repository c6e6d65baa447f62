"""The configuration that runs."""

from __future__ import annotations

from dataclasses import replace

from keepalive_py.config.model import Config
from keepalive_py.daemon.reload.loading import LoadedConfig

__all__ = ["RunningConfig"]


class RunningConfig:
    """The one holder of the running configuration. Read it here each time, because a reload replaces it.

    `written` is the configuration as the files have it. `config` also has the present servers of the pools.
    """

    def __init__(self, loaded: LoadedConfig) -> None:
        self.replace(loaded)

    def replace(self, loaded: LoadedConfig, with_servers: Config | None = None) -> None:
        assert loaded.config is not None
        self.loaded = loaded
        self.written: Config = loaded.config
        self.config: Config = with_servers or _with_empty_pools(loaded.config)

    def summary(self) -> str:
        services = self.config.virtual_servers
        servers = sum(len(vs.real_servers) for vs in services)
        return f"{len(services)} virtual servers, {servers} real servers"


def _with_empty_pools(config: Config) -> Config:
    """Return the configuration without the patterns of its DNS pools.

    A pattern is the entry among the real servers that stands for a `dns_pool`. It is no server, and must
    never reach the table.
    """
    if not any(vs.has_dns_pools for vs in config.virtual_servers):
        return config
    services = []
    for vs in config.virtual_servers:
        servers = tuple(server for server in vs.real_servers if not server.is_pattern)
        services.append(replace(vs, real_servers=servers))
    return replace(config, virtual_servers=tuple(services))
