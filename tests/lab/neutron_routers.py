"""Drives two HA routers by OpenStack Neutron's KeepalivedManager. It runs in a `Box`, by Debian's Python."""

import importlib
import subprocess
import time
from collections.abc import Callable
from typing import Any

GATEWAY, PORT, FLOATING = "198.51.100.1/24", "203.0.113.1/24", "198.51.100.9/32"
load = importlib.import_module  # these exist only for that interpreter


def ip(router: str, *commands: str) -> str:
    return subprocess.check_output(["ip", "-n", router, "-batch", "-"], input="\n".join(commands), text=True)


def wait(what: str, holds: Callable[[], object]) -> None:
    end = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < end, what
        time.sleep(0.1)
    print(what)


def has(router: str, address: str) -> bool:
    return address in ip(router, "address")


def configure() -> Any:
    """Let Neutron run its commands itself: it is root here."""
    options = load("oslo_config.cfg").CONF
    common = load("neutron.conf.agent.common")
    common.register_root_helper(options)
    common.register_process_monitor_opts(options)
    load("neutron.conf.agent.l3.config").register_l3_agent_config_opts(
        load("neutron.conf.agent.l3.config").OPTS
    )
    load("neutron.conf.agent.l3.ha").register_l3_agent_ha_opts()
    common.register_external_process_opts()
    options.register_opt(load("oslo_config.cfg").StrOpt("state_path", default="/run/neutron"))
    load("oslo_log.log").register_options(options)
    options([], default_config_files=[], default_config_dirs=[])
    options.set_override("root_helper", "env", "AGENT")
    options.set_override("check_child_processes_interval", 0, "AGENT")
    for context in vars(load("neutron.privileged")).values():
        if isinstance(context, load("oslo_privsep.priv_context").PrivContext):
            context.set_client_mode(False)
    return options


def start(router: str, monitor: Any) -> Any:
    keepalived = load("neutron.agent.linux.keepalived")
    subprocess.check_call(["ip", "netns", "add", router])
    for name in ("ha", "qg", "qr"):
        ip(router, f"link add {name} up type veth peer name {name}-far", f"link set {name}-far up")
    ip(router, "address add 169.254.192.1/18 dev ha")
    instance = keepalived.KeepalivedInstance(
        "BACKUP", "ha", 1, ["169.254.192.0/18"], advert_int=1, nopreempt=True
    )
    instance.track_interfaces.append("ha")
    instance.add_vip(GATEWAY, "qg", None)
    instance.add_vip(PORT, "qr", None)
    config = keepalived.KeepalivedConf()
    config.add_instance(instance)
    manager = keepalived.KeepalivedManager(router, config, monitor, "/run/ha_confs", namespace=router)
    manager.spawn()
    return manager


def main() -> None:
    monitor = load("neutron.agent.linux.external_process").ProcessMonitor(configure(), "router")
    first, second = start("first", monitor), start("second", monitor)
    wait("both are primary", lambda: has("first", GATEWAY) and has("second", GATEWAY))
    wait("their processes are found", lambda: first.check_processes() and second.check_processes())
    assert "no_track" in first.get_conf_on_disk()

    first.config.get_instance(1).add_vip(FLOATING, "qg", None)
    first.spawn()
    wait("a floating address is added", lambda: has("first", FLOATING))
    ip("first", "link delete qr")
    time.sleep(1)
    assert has("first", GATEWAY), "a deleted port took the gateway"

    crashed = second.get_process().pid
    subprocess.check_call(["kill", "-KILL", str(crashed)])
    wait("a crash is noticed", lambda: not second.get_process().active)
    monitor._check_child_processes()
    wait(
        "a crashed one is respawned", lambda: second.get_process().pid != crashed and second.check_processes()
    )
    for manager in (first, second):
        manager.disable()
    wait("both are gone", lambda: not has("first", GATEWAY) and not has("second", GATEWAY))
    monitor.stop()


if __name__ == "__main__":
    main()
