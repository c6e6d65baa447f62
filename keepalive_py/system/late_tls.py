"""Import asyncio without OpenSSL, which takes 4 MB in a daemon that has no use for TLS.

asyncio works where `ssl` is missing: its modules then have None in its place. They get the real one as soon
as anything imports it, and without that import nobody can ask them for TLS with a context.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

__all__ = ["import_asyncio"]


def import_asyncio() -> None:
    """Call it before the program has threads. It has no effect if asyncio or `ssl` is imported already."""
    spec = None if sys.modules.keys() & {"asyncio", "ssl"} else PathFinder.find_spec("ssl")
    if spec is None or not isinstance(spec.loader, SourceFileLoader):
        return
    spec.loader = _Loader(spec.loader.name, spec.loader.path)
    sys.modules["ssl"] = None  # type: ignore[assignment]
    try:
        importlib.import_module("asyncio")
    finally:
        del sys.modules["ssl"]
    sys.meta_path.insert(0, _Finder(spec))


class _Finder:
    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return self._spec if name == self._spec.name else None


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        importlib.reload(sys.modules["asyncio.sslproto"])  # it has constants from `ssl`
        for name, part in sys.modules.copy().items():
            if name.startswith("asyncio.") and vars(part).get("ssl", module) is None:
                vars(part)["ssl"] = module
