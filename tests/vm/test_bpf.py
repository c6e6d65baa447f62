"""The eBPF programs on stock kernels of Debian: an older kernel can refuse what a newer one loads."""

from __future__ import annotations

import json
import lzma
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from lab import machine

from keepalive_py.kernel import bpf

HERE = Path(__file__).parent
PROGRAMS = Path(bpf.__file__).parent / "programs.json"
IMPORTS = (
    "keepalive_py.client_address.verify",
    "keepalive_py.kernel.bpf.filters",
    "keepalive_py.kernel.bpf.programs",
    "pyroute2",
    "encodings.idna",
)
SERIES = ("5.10", "6.1", "6.12")
MODULES = ("sch_ingress", "cls_bpf")
LIMIT = 300.0  # seconds; some 20 where the machine is idle


def test_programs_are_reproducible(tmp_path: Path) -> None:
    """programs.json is what Debian 12's clang makes of the sources."""
    subprocess.run([HERE / "compile-bpf", tmp_path / "programs.json"], check=True, timeout=120)
    assert (tmp_path / "programs.json").read_text() == PROGRAMS.read_text(), "run tests/vm/compile-bpf"


@pytest.fixture(scope="session")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, Any]]:
    """What each kernel said. Two machines run at a time."""
    place = tmp_path_factory.mktemp("bpf")
    with ThreadPoolExecutor(2) as pool:
        return dict(zip(SERIES, pool.map(lambda series: boot(series, place), SERIES), strict=True))


def boot(series: str, place: Path) -> dict[str, Any]:
    kernel = machine.debian_kernel(series)
    files = {f"modules/{name}.ko": module(kernel, name, place / series) for name in MODULES}
    files[str(PROGRAMS)] = PROGRAMS
    initramfs = place / f"initramfs-{series}"
    initramfs.write_bytes(machine.archive(HERE / "bpf_guest.py", IMPORTS, files, ["insmod"]))
    console = machine.run(kernel, initramfs, LIMIT)
    told = [json.loads(line[3:]) for line in console.splitlines() if line.startswith("@@ ")]
    assert told, console[-3000:]
    result: dict[str, Any] = told[0]
    return result


def module(kernel: machine.Kernel, name: str, place: Path) -> Path:
    """Return a module of the kernel, uncompressed."""
    (packed,) = kernel.place.rglob(f"{name}.ko*")
    place.mkdir(exist_ok=True)
    content = packed.read_bytes()
    (place / name).write_bytes(lzma.decompress(content) if packed.suffix == ".xz" else content)
    return place / name


@pytest.mark.release  # CI has the present kernel and the last release
@pytest.mark.parametrize("series", SERIES)
def test_client_address_is_inserted_and_read(series: str, results: dict[str, dict[str, Any]]) -> None:
    result = results[series]
    assert "error" not in result, "\n".join((result["error"], *result["notes"]))
    assert result["release"].startswith(f"{series}.")
    assert result["right"] == {"192.0.2.1": True, "2001:db8::1": True}
    # The SYN and the ACK of each connection. The client acknowledges an early FIN of the server apart.
    assert result["insert"] in ([2, 2, 0, 0, 0], [2, 3, 0, 0, 0], [2, 4, 0, 0, 0])
    assert result["read"][:2] == [2, 0]
