"""The house rules that a tool can hold: layers, purity, no cycles."""

from __future__ import annotations

import ast
import graphlib
import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "keepalive_py"
TESTS = Path(__file__).resolve().parent
MAP = PACKAGE.parent / "docs" / "architecture.md"

LAYERS = {
    "pure": {
        "__init__", "errors", "net", "printable", "text", "problem",
        "shapes",
        "kernel_resources", "config", "health", "plan", "ecmp", "wire", "kernel.codecs",
    },
    "host": {"system", "sources", "kernel", "component"},
    "services": {
        "checkers", "probing", "bfd", "track_file", "notify", "sessions", "dataplane", "control", "node",
        "python_checks", "pools",
    },
    "features": {"announcer", "vrrp", "cluster", "client_address", "diagnosis", "observer", "snmp", "dbus"},
    "daemon": {"daemon"},
    "programs": {"editing", "client", "cli", "testing", "lab", "library", "pytest_plugin", "__main__"},
}  # fmt: skip
LAYER_OF = {name: layer for layer, names in LAYERS.items() for name in names}
PURE = LAYERS["pure"] - {"__init__", "errors"}  # they read the version, and the texts of errno
FORBIDDEN_IN_PURE = {
    "asyncio", "os", "time", "subprocess", "logging", "select", "threading", "structlog",
    "pathlib", "io", "glob", "tempfile", "shutil", "datetime", "random", "secrets", "signal", "fcntl",
    "importlib", "aiohttp", "system", "sources",
}  # fmt: skip
# `socket` is allowed for its constants and inet_pton; the names that do I/O are not.
SOCKET_IO = {"socket", "create_connection", "create_server", "getaddrinfo", "gethostname"}
CALLS_OF_IO = {"open", "input", "print", "__import__"}

MODULES = sorted(path for path in PACKAGE.rglob("*.py") if path.name != "_version.py")  # generated


def room(path: Path) -> str:
    """Return the longest prefix of the module's name that has a layer."""
    parts = path.relative_to(PACKAGE).with_suffix("").parts
    return package_of(".".join(parts))


def package_of(name: str) -> str:
    while name not in LAYER_OF and "." in name:
        name = name.rpartition(".")[0]
    return name


@cache
def imports(path: Path) -> list[tuple[str, list[str]]]:
    found: list[tuple[str, list[str]]] = []
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found += [(alias.name, []) for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            found.append((node.module, [alias.name for alias in node.names]))
    return found


def imported_packages(path):
    names = (
        f"{module}.{name}".removeprefix("keepalive_py").strip(".")
        for module, names in imports(path)
        if module.startswith("keepalive_py")
        for name in names or [""]
    )
    return set(map(package_of, names)) - {"__version__", "_version", room(path)}


def test_the_table_of_packages_in_the_documentation_is_true() -> None:
    rows = re.findall(rf"^\| ({'|'.join(LAYERS)}) \| (.+?) \| (.+) \|$", MAP.read_text(), re.MULTILINE)
    documented = set()
    for layer, names, content in rows:
        for name in re.findall(r"`([\w/]+?)/?`", names):
            documented.add(name)
            assert LAYER_OF[package_of(name.replace("/", "."))] == layer, name
            for folder in re.findall(r"`(\w+)/`", content):
                assert next((PACKAGE / name).rglob(folder), None), f"{name} has no folder {folder}"
    assert documented >= {path.parent.name for path in PACKAGE.glob("*/__init__.py")}


def test_no_package_imports_a_higher_layer_or_another_feature_and_there_is_no_cycle():
    height, graph = list(LAYERS).index, {}
    for path in MODULES:
        here = room(path)
        assert here in LAYER_OF, f"{here} has no layer: add it to LAYERS and to docs/architecture.md"
        for target in imported_packages(path):
            assert height(LAYER_OF[target]) <= height(LAYER_OF[here]), f"{path} imports {target}"
            assert not {here, target} <= LAYERS["features"], f"{path} imports {target}"
            graph.setdefault(here, set()).add(target)
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError


@pytest.mark.parametrize("package", ["editing", "library", "cli/commands/config"])
def test_tools_for_files_do_not_rest_on_the_daemons_status(package):
    for path in (PACKAGE / package).rglob("*.py"):
        modules = [f"{module}.{name}" for module, names in imports(path) for name in names or [""]]
        assert not [module for module in modules if module.startswith("keepalive_py.daemon.status")], path
        assert package != "editing" or not {"cli", "library"} & imported_packages(path), path


def test_the_commands_and_the_library_share_a_client_below_both():
    for package, above in {"library": {"cli"}, "client": {"cli", "library"}}.items():
        for path in (PACKAGE / package).rglob("*.py"):
            assert not above & imported_packages(path), path


def is_pure(path):
    """It is in a pure package, or the first line of its docstring says so."""
    return room(path) in PURE or bool(re.match(r'""".* Pure[.;]', path.read_text()))


@pytest.mark.sampled
@pytest.mark.parametrize(
    "path", list(filter(is_pure, MODULES)), ids=lambda path: str(path.relative_to(PACKAGE))
)
def test_a_pure_room_does_no_io_and_reads_no_clock(path: Path) -> None:
    for module, names in imports(path):
        top = module.removeprefix("keepalive_py.").split(".")[0]
        assert top not in FORBIDDEN_IN_PURE, f"{path.name} imports {module}"
        if top == "socket":
            assert not SOCKET_IO & set(names), f"{path.name} imports {names} of socket"
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.Call(func=ast.Name(id=name)):
                assert name not in CALLS_OF_IO, f"{path.name}:{node.lineno} calls {name}"
            case ast.Attribute(value=ast.Name(id="socket"), attr=name):
                assert name not in SOCKET_IO, f"{path.name}:{node.lineno} uses socket.{name}"


# Child processes of the daemon are started by `running`, which decides what they inherit.
EXEC_FORMS = ("l", "le", "lp", "lpe", "v", "ve", "vp", "vpe")
STARTERS = {
    "subprocess": {"run", "Popen", "call", "check_call", "check_output", "getoutput", "getstatusoutput"},
    "asyncio": {"create_subprocess_exec", "create_subprocess_shell"},
    "os": {
        "system", "popen", "fork", "forkpty", "posix_spawn", "posix_spawnp",
        *(f"{verb}{form}" for verb in ("exec", "spawn") for form in EXEC_FORMS),
    },
}  # fmt: skip
STARTING_MODULES = {"multiprocessing", "pty"}
MAY_START = {
    "system/spawner.py": "is the process that starts scripts",
    "system/subprocesses.py": "starts every child of the daemon",
    "system/background.py": "forks into the background",
    "system/forked.py": "forks a worker",
    "python_checks/forked_runs.py": "forks within a worker, which has nothing of the daemon",
    "system/upgrade.py": "replaces the program of its own process",
}
MAY_START_IN = {"cli", "lab", "testing", "pytest_plugin"}  # no part of the daemon's process


def started_processes(tree: ast.AST) -> list[str]:
    """Return the places that start a process, or that could hide one from this test."""
    found: list[str] = []
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id=module), attr=name) if name in STARTERS.get(module, ()):
                found.append(f"{node.lineno}: {module}.{name}")
            case ast.Attribute(attr="subprocess_exec" | "subprocess_shell" as name):
                found.append(f"{node.lineno}: {name}")
            case ast.ImportFrom(module=str(module), names=names):
                found += [f"{node.lineno}: {x.name}" for x in names if x.name in STARTERS.get(module, ())]
                if module in STARTING_MODULES:
                    found.append(f"{node.lineno}: {module}")
            case ast.Import(names=names):
                found += [
                    f"{node.lineno}: {x.name}"
                    for x in names
                    if x.name in STARTING_MODULES or (x.name in STARTERS and x.asname)
                ]
    return found


@pytest.mark.sampled
@pytest.mark.parametrize(
    "path",
    [p for p in MODULES if room(p) not in MAY_START_IN and str(p.relative_to(PACKAGE)) not in MAY_START],
    ids=lambda path: str(path.relative_to(PACKAGE)),
)
def test_only_running_starts_child_processes(path: Path) -> None:
    assert started_processes(ast.parse(path.read_text())) == [], "use keepalive_py.system.subprocesses"


@pytest.mark.parametrize(
    "text",
    [
        "subprocess.run(['x'])",
        "from subprocess import Popen",
        "import subprocess as sp",
        "await asyncio.create_subprocess_exec('x')",
        "loop.subprocess_exec(f, 'x')",
        "os.posix_spawn('x', [], {})",
        "import multiprocessing",
    ],
)
def test_each_way_to_start_a_process_is_recognized(text: str) -> None:
    assert started_processes(ast.parse(text)) != []


def test_each_template_leads_to_a_file_of_the_package() -> None:
    """`templates/` has links, so that people find what the package installs."""
    missing = [link.name for link in (PACKAGE.parent / "templates").iterdir() if not link.exists()]
    assert missing == []


def test_every_test_module_has_a_name_of_its_own() -> None:
    """They are no packages: pytest would take the second for the first."""
    names = Counter(
        path.name for path in TESTS.rglob("*.py") if path.name not in {"__init__.py", "conftest.py"}
    )
    assert [name for name, count in names.items() if count > 1] == []


MAY_WRITE = {"system/atomic_write.py", "system/spawner.py"}  # the latter runs without this package
WRITERS = {
    "lab",
    "testing",
    "pytest_plugin",
}  # tools, in directories of their own
METHODS_THAT_WRITE = {"write_text", "write_bytes", "mkfifo", "mknod"}


def opens_for_writing(node: ast.AST) -> bool:
    """`open` in a mode that writes, `os.open` that is not O_RDONLY, and what pathlib has for it. Not
    `os.fdopen`: its descriptor is open already."""
    match node:
        case ast.Call(func=ast.Attribute(value=ast.Name(id="os"), attr="open")):
            return "os.O_RDONLY" not in ast.unparse(node)
        case ast.Call(func=ast.Name(id="open") | ast.Attribute(attr="open"), args=args, keywords=keywords):
            modes = [*args[:2], *(each.value for each in keywords if each.arg == "mode")]
            return any(isinstance(mode, ast.Constant) and is_writing_mode(mode.value) for mode in modes)
        case ast.Call(func=ast.Attribute(attr="touch"), args=[]):
            return True
        case ast.Attribute(attr=name):
            return name in METHODS_THAT_WRITE
    return False


def is_writing_mode(value: object) -> bool:
    return isinstance(value, str) and set(value) <= set("rwxabt+") and bool(set(value) & set("wxa+"))


@pytest.mark.parametrize(
    "text",
    [
        "open(path, 'w')", "open(path, mode='ab')", "path.open('x')", "path.write_text(text)", "path.touch()",
        "os.open(path, flags)", "os.open(path, os.O_RDWR)", "run(path.write_text, text)", "os.mkfifo(path)",
    ],
)  # fmt: skip
def test_the_rule_for_writing_finds(text: str) -> None:
    assert any(map(opens_for_writing, ast.walk(ast.parse(text))))


@pytest.mark.sampled
@pytest.mark.parametrize(
    "path",
    [p for p in MODULES if room(p) not in WRITERS and str(p.relative_to(PACKAGE)) not in MAY_WRITE],
    ids=lambda path: str(path.relative_to(PACKAGE)),
)
def test_files_are_opened_for_writing_in_one_module(path: Path) -> None:
    """`replacing` knows what another user could have put there."""
    for node in ast.walk(ast.parse(path.read_text())):
        assert not opens_for_writing(node), f"{path.name}:{node.lineno}: use keepalive_py.system.atomic_write"


WAYS_AROUND = {"sys.stdout.buffer", "sys.stderr.buffer", "sys.__stdout__", "sys.__stderr__", "os.write"}


@pytest.mark.parametrize("path", [p for p in MODULES if room(p) == "cli" and p.name != "output.py"], ids=str)
def test_no_command_goes_around_the_safe_output(path: Path) -> None:
    """`cli.output` escapes what a terminal would obey."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute):
            assert ast.unparse(node) not in WAYS_AROUND, f"{path.name}:{node.lineno}"
