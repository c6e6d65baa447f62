"""Find out whether the OpenSSL of this Python lacks an algorithm that a VRRP instance needs."""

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
    return ""


@cache
def _has_hmac_md5() -> bool:
    try:
        import_module("hmac").digest(b"", b"", "md5")  # imported late, because it loads 3 MB of OpenSSL
    except ValueError:
        return False
    return True
