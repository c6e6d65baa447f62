"""The extension block `cluster { }`: nodes that share overrides and their state through etcd. Pure.

```
cluster {
    name web
    endpoint https://10.0.0.1:2379
    endpoint https://10.0.0.2:2379
    endpoint https://10.0.0.3:2379
    ca /etc/keepalive_py/etcd-ca.pem
    certificate /etc/keepalive_py/node.pem
    key /etc/keepalive_py/node.key
}
```
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlsplit

from keepalive_py.config.blocks.control import UrlKind
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind, keyword
from keepalive_py.config.schema.value_types import HostFile, Integer, Seconds, Text, first_argument
from keepalive_py.net import parse_address

__all__ = ["Cluster", "cluster_of", "is_loopback"]

NAME: Final = re.compile(r"[\w.-]{1,64}")


@dataclass(frozen=True, slots=True)
class KeyName(Kind):
    """A name that is part of keys in etcd."""

    WORDS = 1  # the parser warns of further words after the keyword
    IS_TEXT = True  # blanks, `!` and `#` can be meant as a part of the value
    name: str = "NAME"  # the syntax, as messages show it

    def parse(self, line: LogicalLine) -> str:
        text = first_argument(line, self.name)
        if not NAME.fullmatch(text):
            raise BadValue(f"`{text}` is not a valid name", expected="up to 64 letters, digits and . _ -")
        return text


@dataclass(frozen=True, slots=True)
class EtcdUrl(Kind):
    """Scheme, host and port of an etcd member."""

    WORDS = 1
    IS_TEXT = True
    name: str = "URL"

    def parse(self, line: LogicalLine) -> str:
        text = UrlKind().parse(line).rstrip("/")
        parts = urlsplit(text)
        if parts.path or parts.query or parts.username:
            raise BadValue(
                f"`{text}` is more than scheme, host and port", expected="a URL such as https://10.0.0.1:2379"
            )
        return text


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """Share overrides, state and maintenance with other nodes by etcd."""

    name: str = keyword(
        "name", KeyName(), default="default", doc="Name of the cluster, the same on each node."
    )
    node: str = keyword(
        "node", KeyName(), default="", doc="Name of this node in the cluster; by default its host name."
    )
    endpoints: tuple[str, ...] = keyword(
        "endpoint", EtcdUrl(), repeated=True, default=(), doc="Client URL of an etcd member."
    )
    authority: str = keyword(
        "ca",
        HostFile(),
        default="",
        doc="File with the certificates (PEM) that sign those of etcd; by default those of the system.",
    )
    certificate: str = keyword(
        "certificate",
        HostFile(),
        default="",
        doc="File with the certificate (PEM) of this node, if etcd wants one. It must have no common name, "
        "which the JSON gateway of etcd refuses.",
    )
    key: str = keyword("key", HostFile(), default="", doc="File with the private key (PEM) of this node.")
    user: str = keyword("user", Text(), default="", doc="User name, if etcd has authentication enabled.")
    password_file: str = keyword(
        "password_file", HostFile(), default="", doc="File with the password of `user`."
    )
    min_announcing_nodes: int = keyword(
        "min_announcing_nodes",
        Integer(0, 1000),
        default=1,
        doc="Number of other nodes that must announce each virtual address before this node can be drained.",
    )
    config_files: tuple[str, ...] = keyword(
        "config_file",
        Text(),
        repeated=True,
        default=(),
        doc="File that `keepalive-ctl cluster config put` makes the same on all nodes. The path may have "
        "wildcards, which never match the file with this block.",
    )
    settle_time: float = keyword(
        "settle_time",
        Seconds(0, 3600),
        default=10.0,
        unit="s",
        doc="Time for which a node tests a new version of `config_file` by watching whether its clients are "
        "still served. Then the next node applies the version.",
    )
    max_lease_removals: int = keyword(
        "max_lease_removals",
        Integer(0, 100),
        default=20,
        doc="Percentage of a pool of registered servers that may be removed within `lease_removal_window` "
        "because their leases expired. Further servers stay while their checks pass.",
    )
    lease_removal_window: float = keyword(
        "lease_removal_window",
        Seconds(0, 86400),
        default=600.0,
        unit="s",
        doc="Length of the period within which `max_lease_removals` counts the removed servers.",
    )
    start_timeout: float = keyword(
        "start_timeout",
        Seconds(0, 60),
        default=2.0,
        unit="s",
        doc="Maximum time to wait for etcd at start, before the IPVS table is written.",
    )
    where: Span | None = field(default=None, compare=False)  # the block's first line; the parser sets it

    @property
    def open_endpoints(self) -> list[str]:
        """The endpoints beyond loopback that this node uses without a login, as any other host could."""
        has_login = self.user or self.certificate
        remote = (url for url in self.endpoints if not is_loopback(url))
        return [url for url in remote if url.startswith("http:") or not has_login]

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Check the block after its last line. `draft.refuse` drops the whole block."""
        values = draft.values
        endpoints = values.get("endpoints", ())
        clear_text_urls = [url for url in endpoints if url.startswith("http:") and not is_loopback(url)]
        files = values.get("config_files", ())
        for file in files:
            if file and not file.startswith("/"):
                summary = f"`{file}` is not an absolute path: ignored"
                draft.report("relative-path", summary, field="config_files")
        if files:
            values["config_files"] = [file for file in files if file.startswith("/")]
        if draft.is_second("cluster"):
            draft.refuse("duplicate", "there is already a cluster block: this one is left out")
        elif not endpoints:
            draft.refuse(
                "no-endpoint",
                "cluster has no `endpoint`: it is left out",
                "for example https://10.0.0.1:2379",
            )
        elif bool(values.get("certificate")) != bool(values.get("key")):
            draft.refuse("no-file", "`certificate` and `key` belong together: cluster is left out")
        elif bool(values.get("user")) != bool(values.get("password_file")):
            draft.refuse("no-file", "`user` and `password_file` belong together: cluster is left out")
        elif values.get("user") and clear_text_urls:
            draft.refuse(
                "clear-text",
                f"the password would be sent to {clear_text_urls[0]} in clear text: cluster is left out",
                "use https, or an etcd on loopback",
                field="endpoints",
            )


def is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return parse_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def cluster_of(extensions: Mapping[str, tuple[object, ...]]) -> Cluster | None:
    """Return the block of a configuration, if it has one."""
    return next((block for block in extensions.get("cluster", ()) if isinstance(block, Cluster)), None)
