"""Find out whether this Python lacks a module or an algorithm that a VRRP instance needs."""

from __future__ import annotations

from functools import cache
from importlib import import_module

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import GlobalDefs
from keepalive_py.config.vrrp_consistency import is_strict, version_of

__all__ = ["lack_of_instance"]


def lack_of_instance(instance: VrrpInstance, defs: GlobalDefs) -> str:
    """Return why the instance cannot be master on this host, or ""."""
    is_ah = instance.authentication is not None and instance.authentication.type == "AH"
    if is_ah and version_of(instance, defs) == 2 and not is_strict(instance, defs) and not _has_hmac_md5():
        return "auth_type AH needs the algorithm HMAC-MD5, which OpenSSL refuses, as in FIPS mode"
    if instance.has_own_links or instance.virtual_routes or instance.virtual_rules:
        try:
            import_module("sqlite3")  # pyroute2 needs it, and a Python that was built by hand often lacks it
        except ImportError as error:
            return f"routes, rules and VMACs need the module {error.name}, which this Python lacks"
    return ""


@cache
def _has_hmac_md5() -> bool:
    try:
        import_module("hmac").digest(b"", b"", "md5")  # imported late, because it loads 3 MB of OpenSSL
    except ValueError:
        return False
    return True
