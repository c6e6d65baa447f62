"""The search path for the imports of a worker, and the command that installs a missing client library."""

from __future__ import annotations

import os
import shlex
import sys
from importlib.machinery import PathFinder
from typing import Final

__all__ = ["EXTRAS", "find_missing", "find_module", "named_directories", "search_path"]

# For each optional extra of the package: its modules, each with the pip requirement, as in setup.cfg.
EXTRAS: Final = {
    "mysql": {"aiomysql": "aiomysql[rsa]>=0.3"},
    "pgsql": {"asyncpg": "asyncpg>=0.32"},
    "ldap": {"ldap3": "ldap3>=2.9.1"},
    "grpc": {"grpclib": "grpclib>=0.4.7", "google.protobuf": "protobuf>=4.21.1"},
}
PACKAGE_PREFIX: Final = "/usr/lib/keepalive-py"  # the environment of our packages, which has no pip
LOCAL_LIBRARIES: Final = "/usr/local/lib/keepalive-py"
DEBIAN_LIBRARIES: Final = "/usr/lib/python3/dist-packages"


def named_directories() -> list[str]:
    return [
        os.path.abspath(directory) for directory in os.environ.get("PYTHONPATH", "").split(":") if directory
    ]


def search_path() -> list[str]:
    """Return the directories that a worker searches after those of its interpreter."""
    named = named_directories()
    if sys.prefix != PACKAGE_PREFIX:
        return named
    # A package that bundles its own Python cannot use Debian's libraries, which are for another version.
    has_own_python = sys.base_prefix == PACKAGE_PREFIX
    return [*named, LOCAL_LIBRARIES] if has_own_python else [*named, LOCAL_LIBRARIES, DEBIAN_LIBRARIES]


def find_missing(extra: str) -> str:
    """Return the command that installs an extra, or "" if it is installed. Import nothing."""
    if all(find_module(module, [*sys.path, *search_path()]) is not None for module in EXTRAS[extra]):
        return ""
    requirements = shlex.join(EXTRAS[extra].values())
    if sys.prefix == PACKAGE_PREFIX:
        return f"apt install python3-pip && pip install --upgrade --target {LOCAL_LIBRARIES} {requirements}"
    return f"{shlex.quote(sys.executable)} -m pip install {requirements}"


def find_module(module: str, directories: list[str]) -> str | None:
    """Return the file of a module, "" for a namespace package, or None if it is missing. Import nothing."""
    *packages, name = module.split(".")
    spec = PathFinder.find_spec(name, [os.path.join(directory, *packages) for directory in directories])
    return None if spec is None else spec.origin or ""
