"""The eBPF program needs `trust`, except on a host that has run without it."""

import json
import subprocess
import sys
from ipaddress import ip_network
from pathlib import Path

import pytest

from keepalive_py.client_address import loading
from keepalive_py.client_address.flavours import wanted
from keepalive_py.client_address.kernel import LoadedModule
from keepalive_py.client_address.load_errors import ModuleRefused
from keepalive_py.client_address.loaded_modules import LoadedByUs
from keepalive_py.client_address.state import ModuleState
from keepalive_py.config.blocks.toa import Source, SourceKind, ToaModule
from keepalive_py.problem import Severity
from keepalive_py.system.state_directory import StateDirectory

PACKAGED = Path(__file__).parents[3] / "packaging/files/etc/keepalive_py/toa.conf"
WITHOUT = ToaModule(name="toa", module_source=Source(SourceKind.PROGRAM))
WITH = ToaModule(name="toa", module_source=WITHOUT.module_source, trust=(ip_network("10.200.0.0/24"),))


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setattr(loading, "load_program", lambda module: True)
    monkeypatch.setattr(loading, "save_syn", lambda: None)
    return lambda module, boot: loading.Loader(LoadedByUs(StateDirectory(str(tmp_path)), boot)).load(module)


@pytest.mark.slow
def test_a_new_agent_does_not_start_with_the_packaged_file(tmp_path):
    program = Path(sys.executable).with_name("keepalive-py")
    own = ("--state-directory", tmp_path / "state", "-p", tmp_path / "pid", "-c", tmp_path / "pid")
    command = [program, "--role", "realserver", "-nlG", "-f", PACKAGED, *own]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert "toa.conf:6 has no `trust`; add `trust NETWORK`" in done.stderr


def test_a_host_that_ran_without_trust_goes_on_until_it_has_one(load, tmp_path):
    record = {"format_version": 2, "boot": "first", "loaded": ["toa"]}  # as 0.10.0 writes it
    (tmp_path / "toa.json").write_text(json.dumps(record))
    assert load(WITHOUT, "second")
    assert load(WITHOUT, "third")
    assert load(WITH, "third")
    with pytest.raises(ModuleRefused, match="has no `trust`"):
        load(WITHOUT, "fourth")


def test_a_program_that_runs_without_trust_is_critical():
    loaded = LoadedModule("toa", "eBPF", "")
    assert ModuleState(wanted(WITHOUT), loaded).trust_problem.severity is Severity.CRITICAL
    assert ModuleState(wanted(WITH), loaded).trust_problem is None
