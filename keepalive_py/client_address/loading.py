"""Loads and unloads kernel modules: finit_module(2), modprobe(8), dkms(8), delete_module(2).

The modules read the client's address from a TCP option (TOA) on a real server. A `ToaModule` is the
configuration of one. With `source program` (`is_program`), our eBPF program takes the place of the module.

Nothing is forced: a module that was built for another kernel, is in use, or was loaded by another program is
refused with a `ModuleRefused`.
"""

from __future__ import annotations

import errno
import gzip
import os
import re
import subprocess
import tempfile
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Final

from keepalive_py.client_address import kernel
from keepalive_py.client_address.ebpf.listeners import save_syn
from keepalive_py.client_address.ebpf.reader import load_program, unload_program
from keepalive_py.client_address.kernel import LoadedModule
from keepalive_py.client_address.load_errors import (
    TRUST_REMEDY,
    ModuleRefused,
    explain,
    other_parameters,
    unknown_parameter,
)
from keepalive_py.client_address.loaded_modules import LoadedByUs
from keepalive_py.client_address.modinfo import ModInfo
from keepalive_py.client_address.modinfo import parse as parse_module
from keepalive_py.config.blocks.toa import SourceKind, ToaModule
from keepalive_py.errors import KeepaliveError, WireError
from keepalive_py.system.subprocesses import run_blocking
from keepalive_py.system.syscalls import syscall
from keepalive_py.text import encode_text

try:
    import lzma
except ImportError:  # Python was built without it
    lzma = None  # type: ignore[assignment]

__all__ = ["Loader", "read_module_file"]

MODPROBE_TIMEOUT: Final = 30.0  # seconds for modprobe
BUILD_TIMEOUT: Final = 600.0  # seconds for dkms, which compiles
INSMOD: Final = re.compile(r"^insmod (\S+)", re.MULTILINE)
COMPRESSED: Final = (".gz", ".xz")

Run = Callable[[Sequence[str], float], "subprocess.CompletedProcess[str]"]


class Loader:
    """Loads and unloads modules. `ours` remembers those that it has loaded."""

    def __init__(self, ours: LoadedByUs, run_command: Run = run_blocking) -> None:
        self.ours = ours
        self._run = run_command

    def load(self, module: ToaModule, *, reload: bool = False) -> bool:
        """Load a module with its parameters. Returns False if it was loaded already. Raises ModuleRefused.

        `reload`: unload it first, if keepalive_py has loaded it.
        """
        if module.is_program:
            return self._load_program(module)
        present = kernel.loaded_module(module.name)
        if present is not None and reload:
            self.refuse_another_module(module)  # while the present one still works
            self.unload(module)
            present = None
        if present is not None:
            refused = other_parameters(module.name, module.parameters, present.parameters)
            if refused is not None:
                raise refused
            return False
        if kernel.is_graphics_module(module.name):
            raise _name_is_taken(module.name)
        self._load(module)
        self.ours.add(module.name)
        self._confirm(module)
        return True

    def require_trust(self, module: ToaModule) -> None:
        """Raise ModuleRefused for an eBPF program without `trust`, unless this host has run it like that.

        Such a host goes on trusting the private networks. Otherwise all its clients would suddenly have the
        private addresses of the nodes.
        """
        if module.is_program and not module.trust and not self.ours.ran_without_trust():
            place = f" at {module.where.file}:{module.where.line}" if module.where else ""
            raise ModuleRefused(module.name, f"`source program`{place} has no `trust`", TRUST_REMEDY)

    def _load_program(self, module: ToaModule) -> bool:
        """Load the eBPF program, or replace it by this version with these settings."""
        self.require_trust(module)
        try:
            is_new = load_program(module)
            save_syn()  # makes the sockets that already listen keep each SYN, for the program to read
        except (KeepaliveError, OSError) as error:
            raise ModuleRefused(module.name, str(error)) from None
        self.ours.add(module.name, has_trust=bool(module.trust))
        return is_new

    def unload(self, module: ToaModule) -> None:
        """Unload a module that keepalive_py has loaded. Raises ModuleRefused."""
        name = module.name
        if module.is_program:
            try:
                unload_program()
            except (KeepaliveError, OSError) as error:
                raise ModuleRefused(name, str(error)) from None
            self.ours.remove(name)
            return
        present = kernel.loaded_module(name)
        if present is None:
            self.ours.remove(name)
            raise ModuleRefused(name, "it is not loaded")
        if name not in self.ours.read():
            raise ModuleRefused(name, "it was not loaded by us", f"`rmmod {name}` unloads it anyway")
        # Update `ours` first, then unload. A daemon that watches the module may load it again at once and
        # record that in `ours`. In the opposite order, we would erase the daemon's record.
        self.ours.remove(name)
        error_number = _delete(name)
        if error_number:
            self.ours.add(name)
            raise _explain_unload(present, error_number)

    def refuse_another_module(self, module: ToaModule) -> None:
        """Raise ModuleRefused if the source would load a module of another name. A source that is missing is
        accepted, because it may not exist yet, as while an image is built."""
        source = module.module_source
        name = source.name if source.kind is SourceKind.MODPROBE and source.name else module.name
        info: ModInfo | None
        try:
            if source.kind is SourceKind.FILE:
                file, info = source.name, read_module_file(module.name, source.name)[1]
            else:
                file, info = f"the file that `modprobe {name}` loads", self._module_info(module.name, name)
        except ModuleRefused:
            return
        if info is not None:
            _require_name(module, file, info)

    def _load(self, module: ToaModule) -> None:
        source = module.module_source
        if source.kind is SourceKind.FILE:
            self._from_file(module, source.name)
            return
        if source.kind is SourceKind.DKMS:
            self._build(module)
        name = source.name if source.kind is SourceKind.MODPROBE and source.name else module.name
        self._by_modprobe(module, name)

    def _confirm(self, module: ToaModule) -> None:
        """Check that the module is loaded with its parameters. Raises ModuleRefused.

        Success of the loading does not prove that: modprobe(8) may have run another command, and the kernel
        ignores unknown parameters.
        """
        present = kernel.loaded_module(module.name)
        if present is None:
            self.ours.remove(module.name)
            raise ModuleRefused(
                module.name, "its source was loaded, but its module has another name",
                "`lsmod` shows the name",
            )  # fmt: skip
        refused = other_parameters(module.name, module.parameters, present.parameters)
        if refused is not None:
            raise refused

    # A file.

    def _from_file(self, module: ToaModule, path: str) -> None:
        content, info = read_module_file(module.name, path)
        _require_name(module, path, info)
        unknown = unknown_parameter(module.name, info, module.parameters)
        if unknown is not None:
            raise unknown
        for dependency in info.depends:
            if kernel.loaded_module(dependency) is None:
                self._modprobe(module.name, [dependency], info)
        with kernel.collect_kernel_log(module.name) as log:
            error_number = _insert(path, content, " ".join(map(str, module.parameters)))
        if error_number and error_number != errno.EEXIST:  # EEXIST: it was loaded meanwhile
            raise explain(module.name, error_number, kernel.host(), log, info)

    # modprobe and dkms.

    def _by_modprobe(self, module: ToaModule, name: str) -> None:
        info = self._module_info(module.name, name)
        if info is not None:
            # modprobe has found the graphics module `ttm`, which has the same name as one of ours.
            if "drm" in info.depends:
                raise _name_is_taken(module.name)
            _require_name(module, f"the file that `modprobe {name}` loads", info)
            unknown = unknown_parameter(module.name, info, module.parameters)
            if unknown is not None:
                raise unknown
        self._modprobe(module.name, [name, *map(str, module.parameters)], info)

    def _module_info(self, module: str, name: str) -> ModInfo | None:
        """Return the metadata of the file that `modprobe name` would load, None if it cannot be read.

        `module` is the configured name, for messages.
        """
        result = self._run_tool(module, ["modprobe", "--show-depends", name])
        if result.returncode:
            release = os.uname().release
            raise ModuleRefused(
                module, f"modprobe finds no module {name} for kernel {release}",
                f"build it against the headers of {release}, put it into /lib/modules/{release}/extra and "
                "run `depmod -a`; or name its file (`source file PATH`) or its package (`source dkms NAME`)",
            )  # fmt: skip
        # modprobe lists the dependencies first, and the module itself last, unless a command installs that.
        files = INSMOD.findall(result.stdout.strip().rpartition("\n")[2])
        try:
            return read_module_file(module, files[-1])[1] if files else None
        except ModuleRefused:
            return None

    def _modprobe(self, module: str, arguments: Sequence[str], info: ModInfo | None) -> None:
        with kernel.collect_kernel_log(module) as log:
            result = self._run_tool(module, ["modprobe", *arguments])
        if result.returncode:
            raise _explain_modprobe(module, result.stderr, log, info)

    def _build(self, module: ToaModule) -> None:
        """Have DKMS build and install the module for this kernel, unless modprobe knows it."""
        name = module.module_source.name or module.name
        release = os.uname().release
        if self._run_tool(module.name, ["modprobe", "--show-depends", module.name]).returncode == 0:
            return
        status = self._run_tool(module.name, ["dkms", "status", name])
        # Find the version 1.0 in "toa/1.0: added" or in "toa, 1.0: added".
        version = re.match(rf"{re.escape(name)}[/,]\s*([^,:\s]+)", status.stdout.strip())
        if status.returncode or version is None:
            raise ModuleRefused(
                module.name, f"dkms has no module {name}", "install its package, or `dkms add` its source"
            )  # fmt: skip
        package = f"{name}/{version[1]}"
        build = self._run_tool(module.name, ["dkms", "install", package, "-k", release], BUILD_TIMEOUT)
        if build.returncode:
            last = (build.stderr or build.stdout).strip().splitlines()[-1:] or ["no reason given"]
            raise ModuleRefused(
                module.name, f"dkms could not build {package} for kernel {release}: {last[0]}",
                f"see /var/lib/dkms/{package}/build/make.log",
            )  # fmt: skip

    def _run_tool(
        self, module: str, command: Sequence[str], timeout: float = MODPROBE_TIMEOUT
    ) -> subprocess.CompletedProcess[str]:
        try:
            return self._run(command, timeout)
        except FileNotFoundError:
            package = {"modprobe": "kmod", "dkms": "dkms"}[command[0]]
            raise ModuleRefused(module, f"there is no {command[0]} here", f"install {package}") from None
        except (OSError, subprocess.TimeoutExpired) as error:
            raise ModuleRefused(module, f"{command[0]}: {error}") from None


def _require_name(module: ToaModule, file: str, info: ModInfo) -> None:
    if info.name and info.name.replace("-", "_") != module.name:
        raise ModuleRefused(
            module.name, f"{file} holds the module {info.name}", f"configure it as `module {info.name}`"
        )


def _name_is_taken(name: str) -> ModuleRefused:
    return ModuleRefused(
        name,
        "Linux's graphics module has this name, and it does not read the client's address",
        "use `source program`, or build the TOA module with another name",
    )


def read_module_file(module: str, path: str) -> tuple[bytes, ModInfo]:
    """Return the uncompressed content of a file and its metadata. Raises ModuleRefused."""
    try:
        content = Path(path).read_bytes()
    except OSError as error:
        release = os.uname().release
        raise ModuleRefused(
            module, f"{path}: {error.strerror}", f"build it against the headers of {release} and put it there"
        ) from None
    try:
        content = _unpacked(content, Path(path).suffix)
        return content, parse_module(content)
    except (OSError, EOFError, WireError) as error:
        hint = "unpack it first" if path.endswith(".zst") else ""
        raise ModuleRefused(module, f"{path}: {error}", hint) from None


def _explain_modprobe(module: str, errors: str, log: Sequence[str], info: ModInfo | None) -> ModuleRefused:
    """Explain the errno that modprobe prints as a text."""
    lines = errors.strip().splitlines()
    for number in errno.errorcode:
        if lines and lines[-1].endswith(f": {os.strerror(number)}"):
            return explain(module, number, kernel.host(), log, info)
    if "Unknown symbol in module" in errors:  # modprobe's text for ENOENT
        return explain(module, errno.ENOENT, kernel.host(), log, info)
    return ModuleRefused(module, lines[-1] if lines else "modprobe failed and says nothing")


def _unpacked(content: bytes, suffix: str) -> bytes:
    """Raises OSError, EOFError and WireError."""
    if suffix == ".gz":
        try:
            return gzip.decompress(content)
        except zlib.error as error:
            raise WireError(str(error)) from None
    if suffix != ".xz":
        return content
    if lzma is None:
        raise WireError("this Python was built without the module lzma: unpack the file with unxz")
    try:
        return lzma.decompress(content)
    except lzma.LZMAError as error:
        raise WireError(str(error)) from None


def _explain_unload(present: LoadedModule, number: int) -> ModuleRefused:
    if number in (errno.EBUSY, errno.EWOULDBLOCK):
        by = f"by {', '.join(present.holders)}" if present.holders else f"({present.users} users)"
        return ModuleRefused(present.name, f"it is in use {by}", "close what uses it, then try again")
    if number == errno.EPERM:
        return explain(present.name, number, kernel.host())
    return ModuleRefused(present.name, f"{os.strerror(number)} (errno {number})")


def _syscall(name: str, *arguments: object) -> int:
    """Return 0 or the errno."""
    try:
        return syscall(name, *arguments)
    except OSError as error:
        return error.errno or errno.EIO


def _insert(path: str, content: bytes, parameters: str) -> int:
    """Call finit_module(2), and return 0 or the errno.

    It gets the file itself, because the kernel may check the file's origin. For a compressed file, it gets
    the uncompressed `content` in memory.
    """
    descriptor = _in_memory(content) if Path(path).suffix in COMPRESSED else os.open(path, os.O_RDONLY)
    try:
        return _syscall("finit_module", descriptor, encode_text(parameters), 0)
    finally:
        os.close(descriptor)


def _in_memory(content: bytes) -> int:
    with _anonymous_file() as stream:
        stream.write(content)
        stream.flush()
        # Open the file again read-only, because the kernel refuses a file that is open for writing.
        return os.open(f"/proc/self/fd/{stream.fileno()}", os.O_RDONLY | os.O_CLOEXEC)


def _anonymous_file() -> IO[bytes]:
    """Open a new file without a name: in memory, or on disk before Linux 3.17."""
    try:
        return os.fdopen(os.memfd_create("module", os.MFD_CLOEXEC), "wb")
    except (OSError, AttributeError):  # AttributeError: Python was built with a C library that lacks it
        return tempfile.TemporaryFile()


def _delete(name: str) -> int:
    return _syscall("delete_module", encode_text(name), os.O_NONBLOCK)
