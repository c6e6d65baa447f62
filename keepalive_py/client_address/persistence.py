"""Writes the files that load the modules at boot: modules-load.d(5) and modprobe.d(5).

These are the kernel modules, such as toa, that give a real server the client's address behind FULLNAT.

modprobe cannot find a module that is configured with the path of its file. For such a module, modprobe.d gets
an `install` line that runs insmod(8).
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from keepalive_py.config.blocks.toa import SourceKind, ToaModule
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.text import encode_text

__all__ = ["LOAD", "PARAMETERS", "files", "loaded_at_boot", "settings_at_boot", "would_replace", "write"]

LOAD: Final = "modules-load.d/keepalive_py.conf"
PARAMETERS: Final = "modprobe.d/keepalive_py.conf"
HEAD: Final = "# Written by `keepalive-ctl toa persist`, which replaces it whole.\n"


def files(modules: Iterable[ToaModule]) -> dict[str, str]:
    """Return the content of both files, by their path below /etc. Empty content means: remove the file."""
    modules = list(modules)
    load = "".join(f"{_for_modprobe(module)}\n" for module in modules)
    parameters = ""
    for module in modules:
        for line in _parameters(module):
            parameters += f"{line}\n"
    return {LOAD: HEAD + load if load else "", PARAMETERS: HEAD + parameters if parameters else ""}


def _for_modprobe(module: ToaModule) -> str:
    """Return the name for modprobe."""
    source = module.module_source
    return source.name if source.kind is SourceKind.MODPROBE and source.name else module.name


def _parameters(module: ToaModule) -> list[str]:
    name = _for_modprobe(module)
    source = module.module_source
    values = [str(parameter) for parameter in module.parameters]
    if source.kind is SourceKind.FILE:  # modprobe runs the line in a shell
        return [f"install {name} /sbin/insmod {shlex.join([source.name, *values])}"]
    return [f"options {name} {' '.join(values)}"] if values else []


def loaded_at_boot(etc: Path) -> set[str]:
    """Return the names of the modules that are persisted. Raises OSError."""
    return _lines_of(etc / LOAD)


def settings_at_boot(etc: Path) -> set[str]:
    """Return the persisted lines for modprobe.d. Raises OSError."""
    return _lines_of(etc / PARAMETERS)


def would_replace(content: Mapping[str, str], etc: Path) -> bool:
    """Return whether `write` would change or remove a file that exists. Raises OSError."""
    return any(_text_of(etc / name) not in ("", text) for name, text in content.items())


def _lines_of(path: Path) -> set[str]:
    return {line for line in _text_of(path).splitlines() if line and not line.startswith("#")}


def _text_of(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


def write(content: Mapping[str, str], etc: Path = Path("/etc")) -> list[str]:
    """Write or remove the files, and return a line for each change. Raises OSError."""
    changes = []
    for name, text in content.items():
        path = etc / name
        if not text:
            if path.exists():
                path.unlink()
                changes.append(f"{path} removed")
        elif _text_of(path) != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(str(path), encode_text(text), mode=0o644, durable=True)
            changes.append(f"{path} written")
    return changes
