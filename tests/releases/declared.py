"""The public names that the code declares. Runs with the package of the release that is recorded."""

from __future__ import annotations

import argparse
import ast
import dataclasses
import enum
import importlib
import inspect
import re
from pathlib import Path

import keepalive_py
from keepalive_py import pytest_plugin, testing
from keepalive_py.checkers import REGISTRY
from keepalive_py.cli import ctl, options
from keepalive_py.config.build import language
from keepalive_py.control import metrics
from keepalive_py.control.resources import RESOURCES
from keepalive_py.daemon.options import Options
from keepalive_py.health import events

PACKAGE = Path(keepalive_py.__file__).parent
EVENT_FUNCTIONS = {"record", "log_event", "_report", "say"}  # their first argument is the kind of an event
# docs/upgrade.md says so of the first three. The others are what the daemon calls in place of the kernel.
NOT_STABLE = {
    "Daemon.supervisor", "Daemon.balancer", "Daemon.announcer", "MemoryNetwork.batch",
    "MemoryNetwork.change_addresses",
}  # fmt: skip


def declared_names():
    yield from (f"option --{name}" for name in options.LONG)
    yield from (f"option -{name}" for name in options.SHORT)
    yield from command_names(ctl.argument_parser(), "command")
    yield from keyword_names(language(REGISTRY).top, "")
    yield from route_names()
    yield from (f"metric {metrics.full_name(name)} {kind}" for name, (kind, _) in metrics.FAMILIES.items())
    yield from (f"event {kind}" for kind in event_kinds())
    yield from (f"reason {reason.value}" for reason in testing.Reason)
    yield from template_names()
    yield from python_names()


def command_names(parser, prefix):
    yield prefix
    below = dict(getattr(parser, "below", {}))
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            below |= action.choices
        elif not isinstance(action, argparse._HelpAction):
            for option in action.option_strings or ["ARGUMENT"]:
                yield f"{prefix} {option}"
                yield from (f"{prefix} {option}={choice}" for choice in action.choices or ())
    for word, inner in below.items():
        yield from command_names(inner, f"{prefix} {word}")


def keyword_names(grammar, prefix):
    for name, keyword in grammar.keywords.items():
        yield f"keyword {prefix}{name}"
        if type(keyword.kind).__name__ == "Choice":
            yield from (f"keyword {prefix}{name}={word}" for word in keyword.kind.values)
    for name, inner in grammar.blocks.items():
        yield from keyword_names(inner, f"{prefix}{name}/")


def route_names():
    for resource in RESOURCES:
        if resource.path.startswith("/page/"):  # the files that the dashboard loads
            continue
        route = f"route {resource.method} {re.sub('{.*?}', '*', resource.path)}"
        yield route
        for field in (*resource.query, *(resource.body or ())):
            yield f"{route} {field.name}"
            yield from (f"{route} {field.name}={choice}" for choice in field.choices or ())


def event_kinds():
    """Yield the kinds that are classes, or literals where an event is recorded."""
    classes = [
        each for each in vars(events).values() if inspect.isclass(each) and issubclass(each, events.Event)
    ]
    for each in classes:
        if not any(each in other.__bases__ for other in classes):
            yield re.sub("(?<=[a-z])(?=[A-Z])", "_", each.__name__).lower()
    call = re.compile(rf"\.(?:{'|'.join(EVENT_FUNCTIONS)})\(\s*\"([a-z_]+)\",|\bkind, text = \"([a-z_]+)\"")
    for path in PACKAGE.rglob("*.py"):
        if path.relative_to(PACKAGE).parts[0] != "config":
            yield from (match[1] or match[2] for match in call.finditer(path.read_text()))
    states = importlib.import_module("keepalive_py.announcer.policy").VipState
    yield from (f"vip_{state.value}" for state in states)


def template_names():
    """Yield the bundled files, the values that they read, and what a template of a routing daemon gets."""
    import jinja2
    from jinja2 import meta, nodes

    class AnyName(dict):
        def get(self, name, default=None):
            return str

    environment = jinja2.Environment(optimized=False)
    environment.filters = environment.tests = AnyName()
    for path in PACKAGE.glob("*/templates/*"):
        yield f"template {path.name}"
        if path.suffix == ".j2" and path.parts[-3] == "sources":
            tree = environment.parse(path.read_text())
            called = {id(call.node) for call in tree.find_all(nodes.Call)}
            keys = {node.attr for node in tree.find_all(nodes.Getattr) if id(node) not in called}
            yield from (
                f"template {path.name} {name}" for name in meta.find_undeclared_variables(tree) | keys
            )
    render = importlib.import_module("keepalive_py.announcer.render")
    # `values` joins the dictionaries of the functions that it calls, such as `_node_values`.
    parts = [name for name in render.values.__code__.co_names if name.endswith("_values")]
    source = "".join(inspect.getsource(getattr(render, name)) for name in ("values", *parts))
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Dict):
            yield from (f"routing-variable {key.value}" for key in node.keys if key is not None)
    for name, kind in (("block", render.BgpAnnouncer), ("peer", render.BgpPeer), ("node", render.Node)):
        yield from (f"routing-variable {name}.{field.name}" for field in dataclasses.fields(kind))


def python_names():
    fixtures = vars(pytest_plugin).items()
    yield from (
        f"fixture {name}"
        for name, value in fixtures
        if "ixture" in type(value).__name__ or hasattr(value, "_pytestfixturefunction")
    )
    for name, value in {
        **{name: getattr(testing, name) for name in testing.__all__},
        "Options": Options,
        **names_of("python_checks"),
        **names_of("library"),
    }.items():
        yield f"python {name}"
        if isinstance(value, enum.EnumType):
            yield from (f"python {name}.{member}" for member in value.__members__)
            continue
        if inspect.isclass(value) and issubclass(value, Exception):
            continue  # tests only catch it
        if callable(value) and name != "Daemon":  # only the kit creates a daemon
            yield from parameter_names(name, value)
        for member in dir(value) if inspect.isclass(value) else ():
            if not member.startswith("_") and f"{name}.{member}" not in NOT_STABLE:
                yield f"python {name}.{member}"
                if inspect.isfunction(getattr(value, member)):
                    yield from parameter_names(f"{name}.{member}", getattr(value, member))


def names_of(part):
    if not (PACKAGE / part).exists() and not (PACKAGE / f"{part}.py").exists():
        return {}
    module = importlib.import_module(f"keepalive_py.{part}")
    return {f"{part}.{name}": getattr(module, name) for name in module.__all__}


def parameter_names(name, function):
    """Yield `f(x=)` for each keyword that is accepted, and `f(N)` for each number of positional arguments."""
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    if inspect.iscoroutinefunction(inspect.unwrap(function)):
        yield f"python await {name}"
    for index, each in enumerate(parameters):
        if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
            yield f"python {name}({each.name}=)"
        if each.kind is each.POSITIONAL_OR_KEYWORD:
            yield f"python {name}({index + 1})"
            if each.default is not each.empty:
                yield f"python {name}({index + 1}) optional"


if __name__ == "__main__":
    print("\n".join(sorted(set(declared_names()))))
