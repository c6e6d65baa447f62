"""The compiled eBPF programs as data. tests/vm/test_bpf.py loads them."""

from __future__ import annotations

import errno
import struct
from base64 import b64decode
from unittest.mock import Mock

import pytest

from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel.bpf import programs

LOAD_ADDRESS = 0x18  # BPF_LD | BPF_IMM | BPF_DW
EXIT = 0x95


def test_every_program_has_a_type_and_whole_instructions() -> None:
    names = [name for content in programs.compiled().values() for name in content["programs"]]
    assert sorted(names) == sorted(programs.KINDS)
    for content in programs.compiled().values():
        for program in content["programs"].values():
            code = b64decode(program["code"])
            assert len(code) % 8 == 0
            assert EXIT in code[::8]


@pytest.mark.parametrize("file", ["toa_insert", "toa_read"])
def test_maps_are_named_where_an_address_is_loaded(file: str) -> None:
    content = programs.compiled()[file]
    for program in content["programs"].values():
        code = b64decode(program["code"])
        assert {name for _, name in program["maps"]} <= content["maps"].keys()
        assert all(code[8 * index] == LOAD_ADDRESS for index, _ in program["maps"])


def test_descriptors_are_inserted_into_the_code() -> None:
    code = struct.pack("<BBhi", LOAD_ADDRESS, 1, 0, 0) + bytes(8)

    class Services:
        descriptor = 7

    patched = programs._with_maps(code, [(0, "services")], {"services": Services()})  # type: ignore[dict-item]

    assert struct.unpack_from("<BBhi", patched) == (LOAD_ADDRESS, 0x11, 0, 7)


def test_errors_say_what_to_do() -> None:
    assert "CAP_BPF" in str(programs.explain("load", PermissionError(errno.EPERM, "")))
    assert isinstance(programs.explain("load", OSError(errno.ENOSYS, "")), FeatureMissing)
    refused = OSError(errno.EACCES, "")
    refused.add_note("0: (b7) r0 = 1\nR1 unbounded memory access\nprocessed 9 insns\n")
    error = programs.explain("load", refused)
    assert isinstance(error, KernelError)
    assert error.hint == "the verifier says: R1 unbounded memory access"


def test_a_failed_load_closes_only_the_maps_that_it_has_created(monkeypatch) -> None:
    (reused, definition), *others = programs.compiled()["toa_read"]["maps"].items()
    old, created = Mock(shape=tuple(definition[:3]), descriptor=7), Mock(descriptor=8)
    monkeypatch.setattr(programs, "_raise_memory_limit", Mock())
    monkeypatch.setattr(programs.syscall, "create_map", Mock(return_value=created))
    monkeypatch.setattr(programs.syscall, "load_program", Mock(side_effect=OSError(errno.EINVAL, "")))
    with pytest.raises((KernelError, FeatureMissing)):
        programs.load("toa_read", {reused: old})
    assert (old.close.call_count, created.close.call_count) == (0, len(others))
