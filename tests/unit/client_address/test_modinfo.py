"""What a .ko says of itself."""

from __future__ import annotations

import contextlib
import struct
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.cli import ctl
from keepalive_py.cli.commands import toa as toa_command
from keepalive_py.client_address import kernel, loading, persistence
from keepalive_py.client_address.load_errors import ModuleRefused
from keepalive_py.client_address.loaded_modules import LoadedByUs
from keepalive_py.client_address.modinfo import SIGNED, parse
from keepalive_py.config.blocks.toa import Source, SourceKind, ToaModule
from keepalive_py.errors import WireError
from keepalive_py.system.state_directory import StateDirectory


def module(*entries: str, bits: int = 64, name: str = "") -> bytes:
    """An ELF object with a section .modinfo and one of names, as elf(5) has it. With `name`, it also has the
    beginning of a `struct module`."""
    info = b"".join(entry.encode() + b"\0" for entry in entries)
    this_module = bytes(3 * bits // 8) + name.encode().ljust(56, b"\0") if name else b""
    names = b"\0.modinfo\0.shstrtab\0.gnu.linkonce.this_module\0"
    wide = bits == 64
    head = 64 if wide else 52
    table = head + len(info) + len(names) + len(this_module)
    form, size = ("<IIQQQQIIQQ", 64) if wide else ("<IIIIIIIIII", 40)
    sections = [(1, head, len(info)), (10, head + len(info), len(names))]
    if name:
        sections.append((20, table - len(this_module), len(this_module)))
    ident = b"\x7fELF" + bytes([2 if wide else 1, 1, 1]) + bytes(9)
    rest = struct.pack(
        "<HHIQQQIHHHHHH" if wide else "<HHIIIIIHHHHHH",
        1,
        62,
        1,
        0,
        0,
        table,
        0,
        head,
        0,
        0,
        size,
        len(sections),
        1,
    )
    headers = b"".join(
        struct.pack(form, name, 1, 0, 0, offset, length, 0, 0, 1, 0) for name, offset, length in sections
    )
    return ident + rest + info + names + this_module + headers


TOA = (
    "name=toa", "version=2.0.0.0", "vermagic=6.1.0-56-cloud-amd64 SMP preempt mod_unload modversions ",
    "srcversion=ABC", "license=GPL", "depends=ipv6,x", "parmtype=kind:int", "parmtype=work:bool", "junk",
)  # fmt: skip


@pytest.mark.parametrize("bits", [32, 64])
def test_the_fields_of_a_module(bits: int) -> None:
    found = parse(module(*TOA, bits=bits))

    assert (found.name, found.version, found.srcversion, found.license) == ("toa", "2.0.0.0", "ABC", "GPL")
    assert found.release == "6.1.0-56-cloud-amd64"
    assert found.depends == ("ipv6", "x")
    assert found.parameters == ("kind", "work")
    assert not found.signed
    assert parse(module(*TOA) + b"signature" + SIGNED).signed


@pytest.mark.parametrize("bits", [32, 64])
def test_the_name_of_a_module_for_an_old_kernel(bits):
    assert parse(module("vermagic=3.10.0 SMP", bits=bits, name="bce_ttm")).name == "bce_ttm"
    assert parse(module("vermagic=3.10.0 SMP", bits=bits)).name == ""
    assert parse(module(*TOA, bits=bits, name="other")).name == "toa"


@pytest.mark.parametrize("entries", [("vermagic=3.10.0 SMP",), ("vermagic=6.1.0 SMP", "name=bce_ttm")])
def test_the_file_of_another_module_is_neither_loaded_nor_persisted(entries, tmp_path, capsys, monkeypatch):
    file, config = tmp_path / "bce_ttm.ko", tmp_path / "toa.conf"
    file.write_bytes(module(*entries, name="bce_ttm"))
    monkeypatch.setattr(loading, "_syscall", lambda *_: pytest.fail("the kernel is asked"))
    monkeypatch.setattr(kernel, "is_graphics_module", lambda _: False)

    def run(name, *words):
        config.write_text(f"toa {{\nmodule {name} {{\nsource file {file}\n}}\n}}\n")
        return ctl.main(["toa", *words, "-f", str(config)]), capsys.readouterr().err

    persist = ("persist", "--etc", str(tmp_path / "etc"))
    status, text = run("ttm", *persist)
    assert (status, "configure it as `module bce_ttm`" in text) == (1, True), text
    assert not (tmp_path / "etc").exists()
    assert run("bce_ttm", *persist)[0] == 0

    def modprobe(command, _):
        assert "--show-depends" in command
        return subprocess.CompletedProcess(command, 0, f"insmod {file} \n", "")

    loader = loading.Loader(LoadedByUs(StateDirectory(""), "boot"), modprobe)
    monkeypatch.setattr(toa_command, "Loader", lambda _: loader)
    for name, expected in (("toa", 1), ("bce_ttm", 0)):
        config.write_text(f"toa {{\nmodule {name} {{\n}}\n}}\n")
        assert ctl.main(["toa", *persist, "-f", str(config)]) == expected
        assert "toa" not in (tmp_path / "etc" / persistence.LOAD).read_text().splitlines()
    from_file = Source(SourceKind.FILE, str(file))
    for source, present in (
        (from_file, None),
        (from_file, kernel.LoadedModule("ttm")),
        (Source(SourceKind.MODPROBE, "bce_ttm"), None),
    ):
        monkeypatch.setattr(kernel, "loaded_module", lambda _, present=present: present)
        with pytest.raises(ModuleRefused, match="holds the module bce_ttm"):
            loader.load(ToaModule(name="ttm", module_source=source), reload=True)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"", "not an ELF file"),
        (b"#!/bin/sh\n", "not an ELF file"),
        (module("name=toa"), "vermagic"),
        (module(*TOA)[:100], "damaged"),
    ],
)
def test_what_is_no_module(content: bytes, words: str) -> None:
    with pytest.raises(WireError, match=words):
        parse(content)


@pytest.mark.sampled
@given(st.binary(max_size=200), st.integers(0, 400))
def test_any_bytes_are_survived(junk: bytes, at: int) -> None:
    good = module(*TOA)
    for content in (b"\x7fELF" + junk, good[:at] + junk + good[at + len(junk) :]):
        with contextlib.suppress(WireError):
            parse(content)
