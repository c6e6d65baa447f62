"""`keepalive-ctl toa`: the kernel modules by which programs on a real server see the client's address.

The commands handle the modules of the `toa` block, or those that are named. A named module that is not in the
block has the settings of the command line. No daemon is needed.

A *flavour* is the origin of a module, such as "dpvs", and a *layout* is a format of the TCP option. `wanted`
completes a module's settings with defaults, and `inspect` reads its state on this host.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from keepalive_py.cli.commands import Command, examples, json_argument, print_json
from keepalive_py.cli.commands.config.check import options_of, reading_arguments
from keepalive_py.client_address import persistence
from keepalive_py.client_address.flavours import Wanted, wanted
from keepalive_py.client_address.load_errors import ModuleRefused
from keepalive_py.client_address.loaded_modules import LoadedByUs
from keepalive_py.client_address.loading import Loader
from keepalive_py.client_address.state import ModuleState, inspect
from keepalive_py.client_address.verdict import Listener, ModuleOutcome
from keepalive_py.client_address.verify import verify
from keepalive_py.config.blocks.bgp_announcer import STATE_DIRECTORY
from keepalive_py.config.blocks.toa import (
    FLAVOURS,
    LAYOUT_NAMES,
    Parameter,
    Source,
    SourceKind,
    Toa,
    ToaModule,
)
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.daemon.options import DEFAULT_CONFIG
from keepalive_py.daemon.reload.loading import read
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.eligibility import Tristate
from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.kernel.namespaces import run_in_new
from keepalive_py.sources.paths import absolute_path
from keepalive_py.system.state_directory import StateDirectory

DEFAULT: Final = ToaModule(name="toa")
AGENT_CONFIG: Final = "/etc/keepalive_py/toa.conf"  # the file that keepalive-py-realserver.service reads
EXIT_OK = 0
EXIT_FAILED = 1
EXIT_UNTESTED = 2


# Arguments.


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "modules", nargs="*", metavar="MODULE", help="kernel module (default: those of the `toa` block)"
    )
    parser.add_argument(
        "-f",
        "--config",
        metavar="FILE",
        default=DEFAULT_CONFIG,
        help=f"configuration file (default {DEFAULT_CONFIG})",
    )
    reading_arguments(parser)
    parser.add_argument(
        "--state-directory",
        default=os.environ.get("STATE_DIRECTORY", "").split(":")[0] or STATE_DIRECTORY,
        metavar="DIR",
        help=f"directory with the list of modules that keepalive-py loaded (default {STATE_DIRECTORY})",
    )
    parser.add_argument("--flavour", choices=FLAVOURS, help="origin of a module that is not configured")


def unload_arguments(parser: argparse.ArgumentParser) -> None:
    arguments(parser)
    examples(parser, "keepalive-ctl toa unload -f /etc/keepalive_py/toa.conf")


def showing_arguments(parser: argparse.ArgumentParser) -> None:
    arguments(parser)
    json_argument(parser)


def status_arguments(parser: argparse.ArgumentParser) -> None:
    showing_arguments(parser)
    examples(parser, "keepalive-ctl toa status -f /etc/keepalive_py/toa.conf")


def stats_arguments(parser: argparse.ArgumentParser) -> None:
    showing_arguments(parser)
    examples(parser, "keepalive-ctl toa stats -f /etc/keepalive_py/toa.conf")


def verify_arguments(parser: argparse.ArgumentParser) -> None:
    showing_arguments(parser)
    parser.add_argument(
        "--layout",
        action="append",
        choices=(*LAYOUT_NAMES, "all"),
        help="test this layout of the TCP option (default: those of the flavour)",
    )
    examples(parser, "keepalive-ctl toa verify -f /etc/keepalive_py/toa.conf")


def load_arguments(parser: argparse.ArgumentParser) -> None:
    arguments(parser)
    parser.add_argument(
        "--file", metavar="FILE", help="load this .ko file, for a module that is not configured"
    )
    parser.add_argument(
        "--parameter",
        action="append",
        type=_parameter,
        default=[],
        metavar="NAME=VALUE",
        help="set a parameter of such a module",
    )
    parser.add_argument(
        "--reload", action="store_true", help="unload the module first, if keepalive-py loaded it"
    )
    examples(parser, "keepalive-ctl toa load -f /etc/keepalive_py/toa.conf")


def persist_arguments(parser: argparse.ArgumentParser) -> None:
    arguments(parser)
    parser.add_argument(
        "--etc",
        default="/etc",
        metavar="DIR",
        help="directory of modules-load.d and modprobe.d (default /etc)",
    )
    parser.add_argument("--remove", action="store_true", help="end the loading of all persisted modules")
    examples(parser, "keepalive-ctl toa persist -f /etc/keepalive_py/toa.conf")


def _parameter(text: str) -> Parameter:
    name, equals, value = text.partition("=")
    if not (name and equals and value):
        raise argparse.ArgumentTypeError(f"`{text}` is not NAME=VALUE")
    return Parameter(name, value)


# Selection.


def modules_of(args: argparse.Namespace) -> list[ToaModule]:
    """Return the named modules, else those of the `toa` block, else a module `toa` with default settings."""
    configured, mistakes = _configured(args)
    for mistake in mistakes:
        print_error(f"warning: {_describe(mistake)}")
    return _chosen(args, configured)


def _chosen(args: argparse.Namespace, modules: Iterable[ToaModule]) -> list[ToaModule]:
    configured = {module.name: module for module in modules}
    names = [name.replace("-", "_") for name in args.modules]
    if names:
        chosen = [configured.get(name) or ToaModule(name=name) for name in names]
    else:
        chosen = list(configured.values()) or [DEFAULT]
    return [_with_arguments(args, module) for module in chosen]


def _configured(args: argparse.Namespace) -> tuple[tuple[ToaModule, ...], list[Diagnostic]]:
    """Return the modules of the `toa` block, and the mistakes in the file that may concern them."""
    if args.config == DEFAULT_CONFIG and not os.path.exists(DEFAULT_CONFIG):
        return (), []
    loaded = read(options_of(args, args.config))
    if loaded.config is None:
        raise KeepaliveError(f"{args.config} is invalid; {_see_check(args)}")
    blocks = [block for block in loaded.config.extensions.get("toa", ()) if isinstance(block, Toa)]
    mistakes = [found for found in loaded.diagnostics if found.is_loss and _may_concern_modules(found)]
    return blocks[0].modules if blocks else (), mistakes


def _may_concern_modules(mistake: Diagnostic) -> bool:
    """Return whether it is in the `toa` block, a misspelt `toa`, a stray `module`, or a failed include."""
    block = mistake.context_title.partition(" ")[0]
    is_stray_block = mistake.replacement == "toa" or mistake.keyword == "module"
    return block in ("toa", "module") or is_stray_block or bool(mistake.paths)


def _see_check(args: argparse.Namespace) -> str:
    return f"see keepalive-ctl config check {shlex.quote(args.config)}"


def _describe(mistake: Diagnostic) -> str:
    place = mistake.subject
    return f"{place.file}:{place.line}: {mistake.summary}" if place else mistake.summary


def _with_arguments(args: argparse.Namespace, module: ToaModule) -> ToaModule:
    """Return the module with the settings of the command line. Not every command has all these options."""
    changes: dict[str, object] = {}
    if args.flavour:
        changes["flavour"] = args.flavour
    if getattr(args, "file", None):
        changes["module_source"] = Source(SourceKind.FILE, absolute_path(args.file))
    if getattr(args, "parameter", None):
        changes["parameters"] = tuple(args.parameter)
    layouts = getattr(args, "layout", None)
    if layouts:
        changes["layouts"] = LAYOUT_NAMES if "all" in layouts else tuple(layouts)
    return dataclasses.replace(module, **changes)  # type: ignore[arg-type]


def loaded_by_us(args: argparse.Namespace) -> LoadedByUs:
    """Return the record of the modules that keepalive-py has loaded since this boot."""
    return LoadedByUs(StateDirectory(args.state_directory, print_error), boot_id())


def print_error(text: str) -> None:
    print(text, file=sys.stderr)


# Commands.


def status(args: argparse.Namespace) -> int:
    """Return 1 if a required module is not loaded."""
    states = [inspect(wanted(module), loaded_by_us(args)) for module in modules_of(args)]
    _show(args, states, _status_lines)
    missing = any(state.loaded is None and not state.wanted.config.optional for state in states)
    return EXIT_FAILED if missing or any(state.error for state in states) else EXIT_OK


def load(args: argparse.Namespace) -> int:
    loader = Loader(loaded_by_us(args))
    failed = False
    for module in modules_of(args):
        try:
            fresh = loader.load(module, reload=args.reload)
        except ModuleRefused as refused:
            print_error(str(refused))
            failed = failed or not module.optional
        else:
            print(f"module {module.name}: {'loaded' if fresh else 'already loaded'}")
    return EXIT_FAILED if failed else EXIT_OK


def unload(args: argparse.Namespace) -> int:
    loader = Loader(loaded_by_us(args))
    failed = False
    for module in modules_of(args):
        try:
            loader.unload(module)
        except ModuleRefused as refused:
            print_error(str(refused))
            failed = True
        else:
            print(f"module {module.name}: unloaded")
    return EXIT_FAILED if failed else EXIT_OK


def test(args: argparse.Namespace) -> int:
    """Run `toa verify`.

    The first case that applies gives the exit status:

    - 1: a required module does not work, and at least one module has no untested layout.
    - 2: some layout could not be tested.
    - 0: otherwise.
    """
    ours = loaded_by_us(args)
    states = [run_test(wanted(module), ours) for module in modules_of(args)]
    _show(args, states, _verify_lines)
    required = [state.status for state in states if not state.wanted.config.optional]
    if Tristate.NO in required and not all(map(_is_untested, states)):
        return EXIT_FAILED
    return EXIT_UNTESTED if any(map(_is_untested, states)) else EXIT_OK


def run_test(module: Wanted, ours: LoadedByUs) -> ModuleState:
    """Test a module with handshakes in a new network namespace. Return its state as it is after the test."""
    state = inspect(module, ours)
    results = verify(state.wanted.layouts, run_in_new, loaded=state.loaded is not None)
    return dataclasses.replace(inspect(module, ours), results=tuple(results))


def _is_untested(state: ModuleState) -> bool:
    return any(result.verdict is ModuleOutcome.UNTRIED for result in state.results or ())


def stats(args: argparse.Namespace) -> int:
    """Return 1 if no module has counters."""
    states = [inspect(wanted(module), loaded_by_us(args)) for module in modules_of(args)]
    _show(args, states, _counter_lines)
    return EXIT_OK if any(state.counters for state in states) else EXIT_FAILED


def persist(args: argparse.Namespace) -> int:
    """Return 1 if a module is the eBPF program, which modprobe cannot load."""
    etc = Path(args.etc)
    modules = [] if args.remove else _modules_to_persist(args)
    programs = [module for module in modules if module.is_program]
    kernel_modules = [module for module in modules if not module.is_program]
    if args.remove:
        # Without modules the files have no content, and `write` removes such files.
        dropped = _write([], etc)
        unload = _same_command("unload", args, args.modules or dropped)
        print_error(f"A loaded module stays until the next boot, or until `{unload}`.")
    elif kernel_modules:
        loader = Loader(loaded_by_us(args))
        for module in kernel_modules:
            loader.refuse_another_module(module)
        _write(kernel_modules, etc)
        load = _same_command("load", args, args.modules)
        print_error(f"This loads no module before the next boot; `{load}` does.")
    for module in programs:
        _explain_program(module.name, args)
    return EXIT_FAILED if programs else EXIT_OK


def _write(modules: list[ToaModule], etc: Path) -> list[str]:
    """Persist the modules and print what changes. Return the names that are no longer loaded at boot."""
    names, settings = persistence.loaded_at_boot(etc), persistence.settings_at_boot(etc)
    for line in persistence.write(persistence.files(modules), etc) or ["nothing to change"]:
        print(line)
    new_settings = persistence.settings_at_boot(etc)
    for setting in sorted(settings - new_settings):
        print(f"line removed: {setting}")
    for setting in sorted(new_settings - settings):
        print(f"line added: {setting}")
    dropped = sorted(names - persistence.loaded_at_boot(etc))
    for name in dropped:
        print(f"module {name}: no longer loaded at boot")
    return dropped


def _same_command(verb: str, args: argparse.Namespace, names: list[str]) -> str:
    """Return the command line of another `toa` command that reads the same configuration."""
    words = ["keepalive-ctl", "toa", verb]
    if args.config != DEFAULT_CONFIG:
        words += ["-f", args.config]
    if args.extra_file:
        words += ["--extra-file", args.extra_file]
    if args.config_id:
        words += ["--config-id", args.config_id]
    return shlex.join([*words, *names])


def _modules_to_persist(args: argparse.Namespace) -> list[ToaModule]:
    """Raises KeepaliveError instead of persisting defaults that the user may not have meant."""
    configured, mistakes = _configured(args)
    modules = _chosen(args, configured)
    names = {module.name for module in modules}
    replaces = persistence.would_replace(persistence.files(modules), Path(args.etc))
    for mistake in mistakes:
        block, _, name = mistake.context_title.replace("-", "_").partition(" ")
        is_of_another_module = block == "module" and name.strip('"') not in names
        loses_setting = block == "module" and mistake.keyword in ("source", "parameter")
        may_hide_setting = mistake.code in ("unknown-keyword", "unknown-block") or bool(mistake.paths)
        does_harm = loses_setting or (replaces and (may_hide_setting or mistake.drops_block))
        if does_harm and not is_of_another_module:
            raise KeepaliveError(f"{_describe(mistake)}; nothing was changed; {_see_check(args)}")
        print_error(f"warning: {_describe(mistake)}")
    if not configured and not args.modules:
        remedy = f"name the file of the `toa` block, such as `-f {AGENT_CONFIG}`"
        if replaces:
            raise KeepaliveError(f"{args.config} has no `module`, so the persisted ones stay; {remedy}")
        print_error(f"{args.config} has no `module`, so this is for the module toa; for others, {remedy}")
    return modules


def _explain_program(name: str, args: argparse.Namespace) -> None:
    remedy = "run `systemctl enable keepalive-py-realserver`"
    if absolute_path(args.config) != AGENT_CONFIG:
        remedy = f"on a real server, copy {args.config} to {AGENT_CONFIG} and {remedy}"
    print_error(f"module {name}: only the agent can load `source program` at boot; {remedy}")
    if name in persistence.loaded_at_boot(Path(args.etc)):
        print_error(
            f"module {name}: the kernel module of this name is still loaded at boot; "
            "`keepalive-ctl toa persist --remove` ends that for all persisted modules"
        )


# Output.


def _show(
    args: argparse.Namespace, states: list[ModuleState], lines: Callable[[ModuleState], Iterable[str]]
) -> None:
    if args.json:
        print_json([state.as_row() for state in states])
    else:
        print("\n".join(line for state in states for line in lines(state)))


def _status_lines(state: ModuleState) -> Iterator[str]:
    yield f"{state.name} ({state.wanted.flavour.name}): {state.word()}"
    loaded = state.loaded
    if loaded is not None:
        by = "by keepalive-py" if state.loaded_by_us else "by another program"
        if state.wanted.config.is_program:  # our eBPF program, which stands in for a kernel module
            details = f"tag {loaded.srcversion}"
        else:
            version = f"version {loaded.version or 'unknown'}, srcversion {loaded.srcversion or 'unknown'}"
            details = f"{version}; {', '.join(loaded.taints()) or 'no taint'}; {loaded.users} users"
        yield f"  loaded {by}; {details}"
        for name, value in loaded.parameters.items():
            yield f"  {name}={'(not readable)' if value is None else value}"
    if state.error:
        yield f"  error: {state.error}"
    if problem := state.trust_problem:
        yield f"  critical: {problem.what}; {problem.remedy}"


def _verify_lines(state: ModuleState) -> Iterator[str]:
    headline = f"{state.name} ({state.wanted.flavour.name}): {state.word()}"
    fails_dual_stack = any(
        result.listener is Listener.DUAL and result.verdict is not ModuleOutcome.WORKS
        for result in state.results or ()
    )
    if state.status is Tristate.YES and fails_dual_stack:
        yield f"{headline}, but not for dual-stack listeners"
        yield "  an application that listens only on `::` sees the node: let it listen on 0.0.0.0 for IPv4"
    else:
        yield headline
    if not state.wanted.layouts:
        yield "  a handshake cannot test this module (docs/toa.md)"
    if state.read_by:
        yield f"  client addresses are read by: {', '.join(state.read_by)}"
    for result in state.results or ():
        yield f"  {result}"
        if result.verdict is ModuleOutcome.WORKS:
            sources = ", ".join(source.value for source in result.read_from) or "a combination"
            yield f"    address read from: {sources}"


def _counter_lines(state: ModuleState) -> Iterator[str]:
    if not state.counters:
        yield f"{state.name}: no counters in {state.wanted.statistics or 'any file'}"
        return
    yield f"{state.name} ({state.wanted.statistics or 'eBPF program'})"
    for counter in state.counters.values():
        processors = " ".join(f"{number:>10}" for number in counter.processors)
        yield f"  {counter.name:<24} {counter.total:>12}  {processors}"


COMMANDS = (
    Command("toa status", "show the modules, their versions and parameters", status_arguments, status),
    Command("toa load", "load the modules", load_arguments, load),
    Command("toa unload", "unload modules that keepalive-py loaded", unload_arguments, unload),
    Command("toa verify", "test the modules with a TCP handshake", verify_arguments, test),
    Command("toa stats", "show the counters of the modules", stats_arguments, stats),
    Command("toa persist", "set the kernel modules to load at boot", persist_arguments, persist),
)
