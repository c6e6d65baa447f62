"""The parts of the daemon, and the code that it has loaded when it has started."""

import subprocess
import sys
from unittest.mock import MagicMock

import pytest
from daemon_rig import virtual_server

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.daemon.dbus_component import DbusComponent

LIST_LATE_IMPORTS = """
import ast, importlib, sys
from keepalive_py.cli import start
from keepalive_py.daemon import assembly, runtime
list(map(importlib.import_module, (assembly.SERVER_MODULE, "pyroute2", "regex")))
for name, module in list(sys.modules.items()):
    if name.startswith("keepalive_py.") and not name.startswith("keepalive_py.cli"):
        body = [each for each in ast.parse(open(module.__file__).read()).body if not isinstance(each, ast.If)]
        for node in ast.walk(ast.Module(body, [])):
            if isinstance(node, ast.ImportFrom) and node.module.split(".")[0] not in sys.stdlib_module_names:
                if not all(hasattr(sys.modules.get(node.module), each.name) for each in node.names):
                    print(node.module.removeprefix("keepalive_py."))
"""
MAY_BE_LATE = {
    "config.tools.provenance": "only commands use it",
    "dataplane.dpvs": "the start opens the dataplane",
    "daemon.reload.file_watch": "the start begins to watch",
    "pools.dns.resolver": "only dns_pool needs dnspython; the reload that brings it compares the versions",
    "sources.template": "a child process renders",
    "sources.values": "a child process renders",
    "dbus.service": "its library is optional; the reload that enables it compares the versions",
}


@pytest.mark.slow
def test_the_assembly_imports_all_that_a_daemon_can_need():
    late = subprocess.check_output([sys.executable, "-c", LIST_LATE_IMPORTS], text=True).split()
    assert set(late) == MAY_BE_LATE.keys()


@pytest.mark.slow
def test_a_node_that_only_runs_vrrp_does_not_import_the_assembly():
    code = "import sys, keepalive_py.daemon.runtime; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True)
    assert [word for word in ("snmp", "dbus", "dataplane", "cluster", "aiohttp") if word in modules] == []


@pytest.mark.slow
def test_the_vrrp_process_is_forked_before_model_and_engine_are_imported():
    code = "import sys, keepalive_py.cli.first_steps; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"keepalive_py.config.model", "keepalive_py.probing"}.isdisjoint(modules)


async def test_the_basic_parts_have_the_same_order_in_the_assembly(start):
    rig = await start(virtual_server("192.0.2.1"))
    basic = list(rig.runtime.basic.components())
    assert [each for each in rig.components if each in basic] == basic


async def test_dbus_without_its_library_is_a_problem_while_it_is_enabled(monkeypatch):
    monkeypatch.setitem(sys.modules, "keepalive_py.dbus.service", None)
    component, instances = DbusComponent(MagicMock(), {}), {"A": VrrpInstance(name="A")}

    await component.prepare(Config(global_defs=GlobalDefs(enable_dbus=True), vrrp_instances=instances))
    assert [problem.what for problem in component.problems()] == ["D-Bus needs dbus-fast"]

    await component.prepare(Config(global_defs=GlobalDefs(), vrrp_instances=instances))
    assert list(component.problems()) == []
