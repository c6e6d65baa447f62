"""Look up on this host what a configuration needs: Python modules, interfaces, files and accounts.

`loading` calls these functions after parsing. They block.

- `Loaded` is the parser's result: the `Config` and its diagnostics.
- A `Reference` is something that the configuration names, such as the interface eth1. Its `lack` says what is
  wrong with it here, such as "does not exist", or is "".
- A `ScriptChecker` decides by a `ScriptPolicy` which scripts may run. `known` has its decision on each.
  The `script` of a decision is None if the script must not run.
"""

from __future__ import annotations

import dataclasses
import os
import pwd
import socket
from collections.abc import Iterable, Iterator

from keepalive_py.config.blocks.vrrp.used_interfaces import used_interfaces
from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity, Span
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.config.references import Reference, own_interfaces, references
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.script_check import ScriptChecker
from keepalive_py.notify.security import ScriptPolicy
from keepalive_py.system import disk
from keepalive_py.system.python_lacks import lack_of_instance

PYTHON_REMEDY = "do without that setting, or restart with a Python and an OpenSSL that have it"


def check_python(loaded: Loaded) -> Loaded:
    """Add an error for each VRRP instance that needs a module or an algorithm which this Python lacks.

    Such an instance waits in state FAULT.
    """
    config = loaded.config
    if config is None:
        return loaded
    lacks: list[tuple[str, Span | None]] = []
    for name, instance in config.vrrp_instances.items():
        if lack := lack_of_instance(instance, config.global_defs):
            lacks.append((f"vrrp_instance {name}: {lack}", instance.where))
    errors = (
        Diagnostic(
            Severity.ERROR,
            "python-lacks",
            text,
            where,
            notes=(PYTHON_REMEDY,),
            exit_class=ExitClass.GENERAL,
            depends_on_host=True,
        )
        for text, where in lacks
    )
    return dataclasses.replace(loaded, diagnostics=(*loaded.diagnostics, *errors))


def missing_interfaces(config: Config) -> list[str]:
    """Return a log line for each interface of VRRP that this host does not have."""
    # "" stands for a setting that names no interface, so it is never missing.
    present = {"", *(name for _, name in socket.if_nameindex())}
    return [
        f"Interface {name} ({used_by}) does not exist"
        for name, used_by in used_interfaces(config)
        if name not in present
    ]


def checked_references(config: Config) -> Iterator[Reference]:
    """Return the interfaces and files that the configuration names, each once and with its `lack`."""
    named = {
        (reference.kind, reference.name): reference for reference in references(config) if reference.name
    }
    # `own_interfaces` count as present, because the daemon will create them.
    present = {*own_interfaces(config), *(name for _, name in socket.if_nameindex())} if named else set()

    def lack(reference: Reference) -> str:
        if reference.kind == "file":
            with disk.using(reference.name):  # if the disk stalls, the report names this file
                return "" if reference.is_optional or os.path.exists(reference.name) else "does not exist"
        is_allowed = reference.name in present or config.global_defs.dynamic_interfaces
        return "" if is_allowed else "does not exist; `dynamic_interfaces` allows for one that comes later"

    return (reference._replace(lack=lack(reference)) for reference in named.values())


def script_references(vetting: ScriptChecker, defs: GlobalDefs) -> tuple[Reference, ...]:
    """Return a reference for each pair of a program and its account, and one for `script_user`.

    The account belongs to the name, because an unknown account also keeps a program from running.
    """
    by_name = {}
    if defs.script_user is not None:
        name = ":".join(filter(None, (defs.script_user, defs.script_group)))
        lack = "does not exist" if vetting.policy.unknown_user else ""
        by_name[""] = Reference("account", name, "script_user", lack=lack)  # no script has the key ""
    for script, decision in vetting.known.items():
        account = ":".join(filter(None, (script.user, script.group)))
        name = f"{script.argv[0]} as {account}" if account else script.argv[0]
        # A missing notify script is no lack: a deployment may install it after the configuration.
        lack = "" if decision.script or vetting.may_arrive_later(script) else f"cannot run: {decision.reason}"
        # If several scripts have the same name, one that cannot run wins.
        if lack or name not in by_name:
            by_name[name] = Reference("script", name, "", script.where, lack)
    return tuple(by_name.values())


def policy_of(config: Config) -> ScriptPolicy:
    """Return the policy for scripts.

    Looking up the default account loads the modules of nsswitch.conf(5). A node that runs only VRRP avoids
    that if a dry run finds no script.
    """
    if config.vrrp_instances and not config.virtual_servers and config.global_defs.script_user is None:
        dry_run = ScriptChecker(ScriptPolicy(None))  # a policy without a default account
        dry_run.run(config)
        if not dry_run.known:  # it has met no script
            return dry_run.policy
    return ScriptPolicy.of(config.global_defs)


def script_files(scripts: Iterable[Script]) -> list[str]:
    """Return the patterns of the script files. They are watched, because a script can become runnable."""
    paths = {script.argv[0] for script in scripts if script.argv}
    return sorted(escaped(path) for path in paths if path.startswith("/"))


def with_sender(config: Config) -> Config:
    """Fill in the sender of mails: the daemon's user on this host."""
    defs = config.global_defs
    host = os.uname().nodename
    if not defs.mail.to:
        return config
    mail = dataclasses.replace(
        defs.mail,
        sender=defs.mail.sender or f"{login()}@{host}",
        helo_name=defs.mail.helo_name or host,
    )
    return dataclasses.replace(config, global_defs=dataclasses.replace(defs, mail=mail))


def login() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except LookupError:
        return str(os.getuid())
