import subprocess
import sys
from unittest.mock import MagicMock

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.daemon.dbus_component import DbusComponent


def test_the_daemon_does_not_import_snmp_and_dbus():
    code = "import sys, keepalive_py.daemon.runtime; print(*sys.modules)"

    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()

    assert [
        name for name in modules if any(word in name for word in ("snmp", "mibs", "agentx", "dbus"))
    ] == []


async def test_dbus_without_its_library_is_a_problem_while_it_is_enabled(monkeypatch):
    monkeypatch.setitem(sys.modules, "keepalive_py.dbus.service", None)
    component, instances = DbusComponent(MagicMock(), {}), {"A": VrrpInstance(name="A")}

    await component.prepare(Config(global_defs=GlobalDefs(enable_dbus=True), vrrp_instances=instances))
    assert [problem.what for problem in component.problems()] == ["D-Bus needs dbus-fast"]

    await component.prepare(Config(global_defs=GlobalDefs(), vrrp_instances=instances))
    assert list(component.problems()) == []
