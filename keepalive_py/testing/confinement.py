"""Rewrite a configuration so that a daemon under test uses only the test's own paths and listeners.

The simulated host applies `Confinement` to each configuration that it loads. `sandbox` decides what belongs
to the test. A daemon `may_reach` the listeners of the test's process, and the peers that the test has named
in its option `reach`. A `Checkout` maps the paths in /etc/keepalived to the test's copies of those files.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from keepalive_py.config.blocks.bgp_announcer import STATE_DIRECTORY, BgpAnnouncer
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import Config, GlobalDefs, SslFiles
from keepalive_py.config.secret import Secret
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.snmp.subagent import DEFAULT_SOCKET, parse_socket
from keepalive_py.testing.checkout import Checkout
from keepalive_py.testing.sandbox import Sandbox

__all__ = ["Confinement", "may_reach_url"]

GLOBAL_PATHS: Final = (
    "config_save_dir", "state_dump_file", "stats_dump_file", "json_dump_file", "reload_check_config",
    "reload_time_file", "reload_file",
)  # fmt: skip
SNMP_SWITCHES: Final = (
    "enable_snmp_vrrp", "enable_snmp_keepalived", "enable_snmp_checker", "enable_snmp_rfc",
    "enable_snmp_rfcv2", "enable_snmp_rfcv3",
)  # fmt: skip
LOOPBACK: Final = {4: parse_address("127.0.0.1"), 6: parse_address("::1")}
DEFAULT_PORTS: Final = {"http": 80, "https": 443}


class Confinement:
    """The rewriter of one node's configurations.

    A path that is not the test's own moves below `directory`/root. `node` is the name of a node of a pair or
    cluster, or "". Such nodes run in one process, so they cannot all listen on the same loopback port.
    """

    def __init__(self, sandbox: Sandbox, directory: Path, checkout: Checkout, *, node: str) -> None:
        self._sandbox = sandbox
        self._directory = directory
        self._checkout = checkout
        self._node = node

    def path(self, path: str | os.PathLike[str]) -> Path:
        """Return the path that the daemon uses in place of `path`. Create the directory of a moved path."""
        if self._sandbox.owns_path(path):
            return Path(path)
        moved = self._directory / "root" / os.path.abspath(path).lstrip("/")
        moved.parent.mkdir(parents=True, exist_ok=True)
        return moved

    def apply(self, config: Config) -> Config:
        # A rewriter that returns None removes its block.
        rewriters: dict[str, Callable[[Any], object]] = {
            "bgp_announcer": self._confine_announcer,
            "cluster": self._confine_cluster,
            "control": self._confine_control,
        }

        def rewrite(name: str, blocks: tuple[Any, ...]) -> tuple[Any, ...]:
            if name not in rewriters:
                return blocks
            return tuple(filter(None, map(rewriters[name], blocks)))

        return replace(
            config,
            global_defs=self._confine_globals(config.global_defs),
            ssl=config.ssl and self._client_certificate(config.ssl),
            track_files={
                name: self._confine_paths(file, "path") for name, file in config.track_files.items()
            },
            vrrp_instances={
                name: _with_derived_keys(instance) for name, instance in config.vrrp_instances.items()
            },
            extensions={name: rewrite(name, blocks) for name, blocks in config.extensions.items()},
        )

    def may_reach_snmp(self, socket: str | None) -> bool:
        try:
            address = parse_socket(socket or DEFAULT_SOCKET)
        except ValueError:
            return True  # leave SNMP on, so that the daemon reports the invalid socket
        if isinstance(address, str):
            return self._sandbox.owns_path(address)
        return self._sandbox.may_reach(*address)

    def _confine_paths(self, block: Any, *fields: str) -> Any:
        """Return a copy of a block in which the paths in these fields are confined."""
        paths = {name: getattr(block, name) for name in fields}
        return replace(block, **{name: str(self.path(path)) for name, path in paths.items() if path})

    def _client_certificate(self, files: SslFiles) -> SslFiles:
        """Resolve the files in the checkout, and drop a client certificate that only the real nodes have."""
        ca, certificate, key = (
            path and self._checkout.path(path) for path in (files.ca, files.certificate, files.key)
        )
        configured = filter(None, (files.certificate, files.key))
        if not all(map(self._is_available, configured)):
            certificate = key = None
        return replace(files, ca=ca, certificate=certificate, key=key)

    def _is_available(self, path: str) -> bool:
        return self._sandbox.owns_path(path) or os.path.exists(self._checkout.path(path))

    def _confine_globals(self, settings: GlobalDefs) -> GlobalDefs:
        switches = () if self.may_reach_snmp(settings.snmp_socket) else SNMP_SWITCHES
        changes: dict[str, Any] = dict.fromkeys((*switches, "enable_dbus"), False)
        moved: GlobalDefs = self._confine_paths(replace(settings, **changes), *GLOBAL_PATHS)
        return moved

    def _confine_announcer(self, block: BgpAnnouncer) -> object:
        if block.state_directory == STATE_DIRECTORY:
            return replace(block, state_directory=str(self._directory / "announcer"))
        return self._confine_paths(block, "state_directory")

    def _confine_cluster(self, block: Cluster) -> object:
        files = tuple(map(self._shared_file, block.config_files))
        return replace(block, node=block.node or self._node, config_files=files)

    def _shared_file(self, pattern: str) -> str:
        """A rollout replaces the shared files, so the checkout serves only if it is the test's own."""
        if self._sandbox.owns_path(self._checkout.path(pattern)):
            return self._checkout.pattern(pattern)
        return str(self.path(pattern))

    def _confine_control(self, block: ControlApi) -> object:
        """Return the block of the control API with a safe address, or None to remove it.

        An address that `reach` names stays. Otherwise a single daemon may listen on loopback, which also
        replaces a wildcard address. Any other address is removed, as is the API of a node of a pair.
        """
        address = block.listen.address
        port = block.listen.port
        if self._sandbox.is_in_reach(str(address), port):
            return block
        if self._node or not (address.is_loopback or address.is_unspecified):
            return None
        if address.is_loopback:
            return block
        return replace(block, listen=Endpoint(LOOPBACK[address.version], port))


def may_reach_url(sandbox: Sandbox, url: str) -> bool:
    parts = urlsplit(url)
    return sandbox.may_reach(parts.hostname or "", parts.port or DEFAULT_PORTS.get(parts.scheme, 0))


def _with_derived_keys(instance: VrrpInstance) -> VrrpInstance:
    """Replace each key file of `auth_hmac` with a key derived from its path, so that a test needs no secrets.

    Nodes that name the same file get the same key.
    """
    if instance.hmac is None:
        return instance
    keys = (
        replace(key, secret=Secret(hashlib.sha256(os.fsencode(key.file)).hexdigest())) if key.file else key
        for key in instance.hmac.keys
    )
    return replace(instance, hmac=replace(instance.hmac, keys=tuple(keys)))
