"""The kernel settings that FULLNAT on a stock kernel needs.

- `net.ipv4.vs.conntrack` = 1 makes the connections of IPVS visible to conntrack, and so to nf_tables. We set
  it, and restore it when the last FULLNAT service is gone.
- `net.ipv4.ip_forward` = 1 (for IPv6 `net.ipv6.conf.all.forwarding`) makes the node a router. That is for the
  operator to decide, so it is only checked. Forwarding on single interfaces is enough.
"""

from __future__ import annotations

import contextlib
import errno
import shlex
from collections.abc import Collection
from pathlib import Path
from typing import Final

from keepalive_py.kernel.namespaces import run_in, thread_net
from keepalive_py.kernel.sysctls import SysctlManager
from keepalive_py.net import Family

CONNTRACK: Final = "net/ipv4/vs/conntrack"
FORWARDING: Final = {Family.INET: "net/ipv4/ip_forward", Family.INET6: "net/ipv6/conf/all/forwarding"}
SETTINGS: Final = {Family.INET: "net/ipv4/conf", Family.INET6: "net/ipv6/conf"}
NO_CONNTRACK: Final = "FULLNAT needs a kernel with CONFIG_IP_VS_NFCT"
ADVERTISED_DEFAULT: Final = 0x50000  # the flags RTF_ADDRCONF and RTF_DEFAULT of a route

Refusal = tuple[int, str]  # errno, hint


def read_sysctl(name: str) -> str:
    """Return a kernel setting, or "" if the kernel does not have it. Raises OSError."""
    path = Path("/proc/sys", name)
    return path.read_text().strip() if path.exists() else ""


def dotted(name: str) -> str:
    """Return the name as sysctl(8) writes it."""
    return name.replace("/", ".")


def link_setting(family: Family, link: str, name: str) -> int:
    """Return a setting of an interface or of `all`; 0 if the kernel does not have it."""
    return int(read_sysctl(f"{SETTINGS[family]}/{link}/{name}") or 0)


def forwards_from(family: Family, link: str) -> bool:
    """Return whether the kernel forwards the packets that arrive on an interface."""
    if family is Family.INET:
        return bool(link_setting(family, link, "forwarding"))
    return bool(link_setting(family, "all", "forwarding") or link_setting(family, link, "force_forwarding"))


def is_forwarding_off(family: Family) -> bool:
    """Return whether no interface forwards. An interface can forward even if the global setting is 0."""
    if read_sysctl(FORWARDING[family]) != "0":
        return False
    links = (path.name for path in Path("/proc/sys", SETTINGS[family]).iterdir())
    return not any(forwards_from(family, link) for link in links if link not in ("default", "lo"))


def forwarding_command(family: Family) -> str:
    """Return the command that turns forwarding on.

    With IPv6, that deletes the default routes of router advertisements, except on links with accept_ra 2.
    """
    links = _links_with_advertised_route() if family is Family.INET6 else []
    keys = [f"{dotted(SETTINGS[family])}.{link.replace('.', '/')}.accept_ra=2" for link in links]
    return shlex.join(["sysctl", "-w", *keys, f"{dotted(FORWARDING[family])}=1"])


def _links_with_advertised_route() -> list[str]:
    links = set()
    with contextlib.suppress(OSError), (thread_net() / "ipv6_route").open() as routes:
        for *_, flags, link in map(str.split, routes):
            if int(flags, 16) & ADVERTISED_DEFAULT == ADVERTISED_DEFAULT:
                links.add(link)
    return sorted(links)


class FullnatSysctls:
    """The settings of one network namespace (None: that of this process).

    The nftables dataplane passes `with_ipvs=False`, because it needs only forwarding. `manager` writes the
    settings, and restores the original value of one that is no longer required.
    """

    def __init__(self, namespace: str | None, *, with_ipvs: bool = True) -> None:
        self._with_ipvs = with_ipvs
        self._namespace = namespace
        self.manager = SysctlManager(namespace)

    def prepare(self, families: Collection[Family]) -> dict[Family, Refusal]:
        """Set what is ours to set, and return what these families still lack."""
        refusal = self.enable_tracking() if families and self._with_ipvs else None
        if refusal is not None:
            return dict.fromkeys(families, refusal)
        return {
            family: (errno.EHOSTUNREACH, self._forwarding_hint(family))
            for family in self._unforwarded(families)
        }

    def unmet_requirements(self, families: Collection[Family]) -> list[str]:
        """Return what these families lack that we do not set. Nothing is changed."""
        if families and self._with_ipvs and not self._read(CONNTRACK):
            return [NO_CONNTRACK]
        return [self._forwarding_hint(family) for family in self._unforwarded(families)]

    def _forwarding_hint(self, family: Family) -> str:
        return _hint(FORWARDING[family], run_in(self._namespace, lambda: forwarding_command(family)))

    def _unforwarded(self, families: Collection[Family]) -> list[Family]:
        off = [family for family in sorted(families) if self._read(FORWARDING[family]) == "0"]
        return run_in(self._namespace, lambda: list(filter(is_forwarding_off, off))) if off else []

    def enable_tracking(self) -> Refusal | None:
        """Have conntrack follow the connections of IPVS, or return why that is impossible."""
        if not self._read(CONNTRACK):  # the setting does not exist; "0" passes
            return errno.EOPNOTSUPP, NO_CONNTRACK
        self.manager.switch_on(CONNTRACK.removeprefix("net/"))  # its names are relative to /proc/sys/net
        self.manager.watch()  # starts a timer that sets it again if another program resets it
        for error in self.manager.errors.values():  # at most one, since only CONNTRACK is managed
            return error.errno or errno.EIO, _hint(CONNTRACK, f"sysctl -w {dotted(CONNTRACK)}=1")
        return None

    def restore(self) -> None:
        """Undo `enable_tracking`, if it changed the setting."""
        if not self.manager.is_idle:  # it holds a setting, or has failed to write one
            self.manager.switch_on()  # without names: no setting is required any more

    def _read(self, name: str) -> str:
        return run_in(self._namespace, lambda: read_sysctl(name))


def _hint(name: str, command: str) -> str:
    return f"FULLNAT needs {dotted(name)}=1, run `{command}`"
