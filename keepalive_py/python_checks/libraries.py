"""Where the imports of a worker look, and how a missing client library gets there."""

from __future__ import annotations

import os
import shlex
import sys
from importlib.machinery import PathFinder
from typing import Final

__all__ = ["EXTRAS", "find_missing", "search_path"]

# The modules of each extra, and what installs them, as in setup.cfg.
EXTRAS: Final = {
    "mysql": {"aiomysql": "aiomysql[rsa]>=0.3"},
    "pgsql": {"asyncpg": "asyncpg>=0.29"},
    "ldap": {"ldap3": "ldap3>=2.9.1"},
    "grpc": {"grpclib": "grpclib>=0.4.7", "google.protobuf": "protobuf>=4"},
}
PACKAGE_PREFIX: Final = "/usr/lib/keepalive-py"  # the environment of the Debian package, which has no pip
LOCAL_LIBRARIES: Final = "/usr/local/lib/keepalive-py"
DEBIAN_LIBRARIES: Final = "/usr/lib/python3/dist-packages"


def search_path() -> list[str]:
    """Return the directories that a worker searches after those of its interpreter."""
    named = [os.path.abspath(each) for each in os.environ.get("PYTHONPATH", "").split(":") if each]
    return [*named, LOCAL_LIBRARIES, DEBIAN_LIBRARIES] if sys.prefix == PACKAGE_PREFIX else named


def find_missing(extra: str) -> str:
    """Return the command that installs an extra, or "" if it is installed. Import nothing."""
    if all(map(_is_installed, EXTRAS[extra])):
        return ""
    requirements = shlex.join(EXTRAS[extra].values())
    if sys.prefix == PACKAGE_PREFIX:
        return f"apt install python3-pip && pip install --upgrade --target {LOCAL_LIBRARIES} {requirements}"
    return f"{shlex.quote(sys.executable)} -m pip install {requirements}"


def _is_installed(module: str) -> bool:
    *packages, name = module.split(".")
    directories = [os.path.join(each, *packages) for each in (*sys.path, *search_path())]
    return PathFinder.find_spec(name, directories) is not None
