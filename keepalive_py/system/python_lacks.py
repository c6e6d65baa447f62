"""Find out whether this Python lacks something that a configuration needs.

A Python that was built by hand can lack modules, and its OpenSSL can lack algorithms. Each function returns
the reason for the operator, or "".
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from importlib.util import find_spec

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.config.vrrp_consistency import is_strict, version_of

__all__ = ["lack_of_instance", "lack_of_node"]


def lack_of_instance(instance: VrrpInstance, defs: GlobalDefs) -> str:
    """Return why the instance cannot be master on this host, or ""."""
    is_ah = instance.authentication is not None and instance.authentication.type == "AH"
    if is_ah and version_of(instance, defs) == 2 and not is_strict(instance, defs) and not _has_hmac_md5():
        return "auth_type AH needs the algorithm HMAC-MD5, which OpenSSL refuses, as in FIPS mode"
    if instance.has_own_links or instance.virtual_routes or instance.virtual_rules:
        return _lack_of_netlink("routes, rules and VMACs")
    return ""


def lack_of_node(config: Config) -> str:
    """Return why this Python cannot run the parts of the configuration other than VRRP instances, or ""."""
    if config.static_routes or config.static_rules:
        return _lack_of_netlink("static routes and rules")
    return _lack_of_netlink("virtual servers and BGP") if config.virtual_servers or config.extensions else ""


@cache
def _has_hmac_md5() -> bool:
    try:
        import_module("hmac").digest(b"", b"", "md5")  # imported late, because it loads 3 MB of OpenSSL
    except ValueError:
        return False
    return True


@cache
def _lack_of_netlink(users: str) -> str:
    """Return a text if pyroute2, which `users` need, cannot be imported, else "".

    pyroute2 also imports sqlite3. Both are only looked up, because importing them would double the time of a
    configuration test.
    """
    missing = [name for name in ("pyroute2", "_sqlite3") if find_spec(name) is None]
    return f"{users} need the module {missing[0]}, which this Python lacks" if missing else ""
