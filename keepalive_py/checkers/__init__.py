"""The kinds of health check, such as TCP_CHECK. Each has one module, and one line in MODULES.

A module declares the keywords of its block, implements the protocol, and exports both as `CHECKER`. The
`probing` package runs the checks; `operations` describes the interface between the two.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Final

from keepalive_py.checkers.operations import Checker

MODULES: Final = {  # in the order of docs/reference.md
    "TCP_CHECK": "tcp",
    "HTTP_GET": "web.http",
    "SSL_GET": "web.ssl",
    "MISC_CHECK": "misc",
    "SMTP_CHECK": "smtp",
    "DNS_CHECK": "dns",
    "UDP_CHECK": "udp",
    "PING_CHECK": "ping",
    "FILE_CHECK": "file",
    "BFD_CHECK": "bfd",
    "TOA_CHECK": "toa",
    "AGENT_CHECK": "agent",
    "REDIS_CHECK": "redis",
    "EXPECT_CHECK": "expect",
    "PYTHON_CHECK": "called.python",
    "MYSQL_CHECK": "called.mysql",
    "PGSQL_CHECK": "called.pgsql",
    "LDAP_CHECK": "called.ldap",
    "GRPC_CHECK": "called.grpc",
}
# The daemon imports these when a configuration first uses them, and all others at its start.
ON_DEMAND: Final = ("EXPECT_CHECK", "PYTHON_CHECK", "MYSQL_CHECK", "PGSQL_CHECK", "LDAP_CHECK", "GRPC_CHECK")


class Registry(Mapping[str, Checker]):
    """The checkers by kind, each imported at its first use.

    Importing all of them would take a tenth of the time of a configuration test (`-t`).
    """

    def __init__(self) -> None:
        self._imported: dict[str, Checker] = {}

    def __getitem__(self, kind: str) -> Checker:
        if kind not in self._imported:
            self._imported[kind] = import_module(f"{__name__}.{MODULES[kind]}").CHECKER
        return self._imported[kind]

    def __iter__(self) -> Iterator[str]:
        return iter(MODULES)

    def __len__(self) -> int:
        return len(MODULES)


REGISTRY: Final = Registry()
