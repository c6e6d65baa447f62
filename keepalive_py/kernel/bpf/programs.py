"""Loads the compiled eBPF programs of programs.json, and finds those that are attached to a control group.

The programs insert and read the TCP option with the client's address (TOA).

These functions block: the kernel verifies a program for up to half a second.
"""

from __future__ import annotations

import base64
import contextlib
import errno
import functools
import json
import os
import resource
import struct
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, TypedDict

from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel.bpf import syscall
from keepalive_py.kernel.bpf.syscall import Map
from keepalive_py.system.syscalls import UnknownProcessor, processor

__all__ = [
    "AttachedProgram",
    "LoadedPrograms",
    "attach_all",
    "detach_all",
    "find_attached",
    "load",
    "names",
]

FILE: Final = Path(__file__).with_name("programs.json")
PSEUDO_MAP_DESCRIPTOR: Final = 1 << 4  # the source register of an instruction that loads the address of a map


class Kind(NamedTuple):
    """Program type and attach type, as in linux/bpf.h."""

    program: int
    attach: int


# BPF_PROG_TYPE_...
SCHED_CLS: Final = 3  # a filter of tc(8), which needs no attach type
SOCK_OPS: Final = 13
CGROUP_SOCK_ADDR: Final = 18

KINDS: Final[Mapping[str, Kind]] = {
    "toa_ethernet": Kind(SCHED_CLS, 0),
    "toa_tunnel": Kind(SCHED_CLS, 0),
    "toa_out": Kind(SCHED_CLS, 0),
    "toa_tunnel_out": Kind(SCHED_CLS, 0),
    "toa_accept": Kind(SOCK_OPS, 3),  # BPF_CGROUP_SOCK_OPS
    "toa_peer4": Kind(CGROUP_SOCK_ADDR, 29),  # BPF_CGROUP_INET4_GETPEERNAME
    "toa_peer6": Kind(CGROUP_SOCK_ADDR, 30),  # BPF_CGROUP_INET6_GETPEERNAME
}


@dataclass(frozen=True, slots=True)
class LoadedPrograms:
    """Descriptors of programs, and their maps, by name. An attached program stays after `close`."""

    programs: Mapping[str, int]
    maps: Mapping[str, Map]

    def close(self) -> None:
        for descriptor in self.programs.values():
            os.close(descriptor)
        for bpf_map in self.maps.values():
            bpf_map.close()


class _CompiledProgram(TypedDict):
    code: str  # base64
    maps: list[tuple[int, str]]  # the index of each instruction that loads a map, and the map's name


class _CompiledFile(TypedDict):
    """The entry of one source file in programs.json."""

    license: str
    maps: dict[str, list[int]]  # type, key size, value size, maximum number of entries, flags
    programs: dict[str, _CompiledProgram]


@functools.cache
def compiled() -> dict[str, _CompiledFile]:
    content: dict[str, _CompiledFile] = json.loads(FILE.read_text())
    return content


def names(file: str) -> set[str]:
    """Return the names of the programs of a source file."""
    return set(compiled()[file]["programs"])


def load(
    file: str, existing: Mapping[str, Map] | None = None, *, without: Collection[str] = ()
) -> LoadedPrograms:
    """Load the programs of a source file, such as `toa_insert`. Raises KernelError, FeatureMissing.

    The programs named in `without` are skipped. A map in `existing` is reused, with its content, if its type
    and its sizes of key and value are unchanged. All other maps are created.
    """
    content = compiled()[file]
    _raise_memory_limit()
    maps: dict[str, Map] = {}
    programs: dict[str, int] = {}
    try:
        for name, definition in content["maps"].items():
            old = (existing or {}).get(name)
            fits = old is not None and old.shape == tuple(definition[:3])  # type, key size, value size
            maps[name] = old if old is not None and fits else syscall.create_map(name, *definition)
        for name, program in content["programs"].items():
            if name in without:
                continue
            code = _with_maps(base64.b64decode(program["code"]), program["maps"], maps)
            programs[name] = syscall.load_program(
                name, KINDS[name].program, KINDS[name].attach, code, content["license"]
            )
    except OSError as error:
        # The reused maps still belong to the programs that run.
        created = {name: each for name, each in maps.items() if each is not (existing or {}).get(name)}
        LoadedPrograms(programs, created).close()
        raise explain(f"load the eBPF programs {file}", error) from error
    return LoadedPrograms(programs, maps)


def _with_maps(code: bytes, references: list[tuple[int, str]], maps: Mapping[str, Map]) -> bytes:
    """Insert the descriptors of the maps into the instructions that load their addresses."""
    patched = bytearray(code)
    for index, name in references:
        # An instruction has 8 bytes: the opcode at 0, the registers at 1, an offset at 2, a constant at 4.
        start = index * 8
        patched[start + 1] |= PSEUDO_MAP_DESCRIPTOR
        struct.pack_into("<I", patched, start + 4, maps[name].descriptor)
    return bytes(patched)


def _raise_memory_limit() -> None:
    """Lift RLIMIT_MEMLOCK if possible, because before Linux 5.11 maps count against it."""
    unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, unlimited)


def explain(action: str, error: OSError) -> KernelError | FeatureMissing:
    """Translate an error of bpf(2)."""
    number = error.errno or errno.EIO
    if number == errno.ENOSYS:
        return FeatureMissing("eBPF", "a kernel with CONFIG_BPF_SYSCALL")
    if isinstance(error, UnknownProcessor):
        return FeatureMissing("eBPF", f"a processor that keepalive-py supports, which {processor()} is not")
    hint = ""
    if number == errno.EPERM:
        hint = "needs CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN (before Linux 5.8: CAP_SYS_ADMIN)"
    elif notes := getattr(error, "__notes__", None):  # `load_program` adds the verifier's log as a note
        lines = [line for line in notes[0].strip().splitlines() if not line.startswith("processed ")]
        hint = f"the verifier says: {lines[-1]}" if lines else ""
    return KernelError(action, number, hint)


# Programs for control groups.


class AttachedProgram(NamedTuple):
    """A program of this project that is attached to a control group. `tag` is a digest of its code."""

    name: str
    tag: str
    descriptor: int
    map_ids: tuple[int, ...]

    def maps(self) -> dict[str, Map]:
        """Open its maps. Raises OSError."""
        return dict(map(syscall.map_by_id, self.map_ids))


@contextlib.contextmanager
def _opened(cgroup: str) -> Iterator[int]:
    descriptor = os.open(cgroup, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def attach_all(loaded: LoadedPrograms, cgroup: str) -> None:
    """Attach all programs, or none. Raises KernelError."""
    attached: list[str] = []
    with _opened(cgroup) as group:
        try:
            for name, descriptor in loaded.programs.items():
                syscall.attach(group, descriptor, KINDS[name].attach)
                attached.append(name)
        except OSError as error:
            for earlier in attached:
                syscall.detach(group, loaded.programs[earlier], KINDS[earlier].attach)
            hint = "another program is attached exclusively" if error.errno == errno.EPERM else ""
            raise KernelError(f"attach {name} to {cgroup}", error.errno or errno.EIO, hint) from error


def detach_all(programs: list[AttachedProgram], cgroup: str) -> None:
    """Detach these programs from the control group. Raises OSError."""
    with _opened(cgroup) as group:
        for program in programs:
            syscall.detach(group, program.descriptor, KINDS[program.name].attach)


@contextlib.contextmanager
def find_attached(file: str, cgroup: str) -> Iterator[list[AttachedProgram]]:
    """Find the programs of a source file that are attached to a control group, also by another process.
    Their descriptors are closed at the end of the block. Raises OSError."""
    programs: list[AttachedProgram] = []
    try:
        with _opened(cgroup) as group:
            for name in compiled()[file]["programs"]:
                for number in syscall.attached(group, KINDS[name].attach):
                    descriptor = syscall.program_by_id(number)
                    actual_name, tag, map_ids = syscall.program_info(descriptor)
                    # Append before comparing, so that the list owns the descriptor. Another name means that
                    # the program is not the one that we look for.
                    programs.append(AttachedProgram(actual_name, tag, descriptor, map_ids))
                    if actual_name != name:
                        os.close(programs.pop().descriptor)
        yield programs
    finally:
        for program in programs:
            os.close(program.descriptor)
