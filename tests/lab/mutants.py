"""Measures whether the unit tests notice small changes of the code.

    python -m lab.mutants 200 --seed 1

A *mutant* is the code with one change by an operator of cosmic-ray, such as `<=` in place of `<`. It is
*killed* if the unit tests of its area fail, and *survives* if they pass. All work happens in a temporary copy
of the checkout.

The areas are the observer, the capacity of conntrack, the takeover and the trial of a change, and their
seeded histories are left out. The command prints each survivor, and exits with 1 if fewer than 85 % are
killed. A mutant that breaks the import or takes more than two minutes counts as killed, and the last line
counts those separately. Some survivors behave like the original, such as `==` in place of `is`, and need no
test. It needs user namespaces. `--only observer/detector.py` chooses one file.
"""

import argparse
import ast
import difflib
import enum
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

import parso
from cosmic_ray import plugins
from cosmic_ray.ast import ast_nodes
from cosmic_ray.mutating import mutate_code

ROOT = Path(__file__).parents[2]
COPIED = ("keepalive_py", "tests", "templates", "setup.cfg")
TIMEOUT = 120  # s for the tests of one mutant
REQUIRED_SHARE = 0.85  # of the mutants, for the exit status 0
# A mutant of the takeover may stop or kill the wrong process, so the tests see none but their own.
APART = ("unshare", "--map-current-user", "--pid", "--mount-proc", "--kill-child")

# The code below keepalive_py, and its tests below tests/unit.
AREAS = {
    "observer/*.py": "observer/test_*.py",
    "dataplane/capacity/*.py": "dataplane/test_capacity*.py",
    "cli/takeover/*.py": "takeover/test_*.py",
    "daemon/trial/*.py": "daemon/test_trial_*.py",
    "cluster/trials.py": "cluster/test_version_trials.py",
}
# These would take most of the time of each survivor.
SLOW_TESTS = ("test_harmless_histories.py", "test_pool_histories.py")


class Outcome(enum.Enum):
    """What has become of a mutant. All but a survivor count as killed, as in cosmic-ray."""

    FAILED = "failed a test"
    BROKEN = "broke the import"
    TIMED_OUT = "timed out"
    SURVIVED = "SURVIVED"


# By the exit status of pytest, or of timeout(1).
OUTCOMES = {
    0: Outcome.SURVIVED,
    2: Outcome.BROKEN,  # a file of tests cannot be imported
    4: Outcome.BROKEN,  # nor can a conftest.py
    124: Outcome.TIMED_OUT,
    137: Outcome.TIMED_OUT,
}


class Mutation(NamedTuple):
    """One change that an operator can make in a file."""

    area: str
    path: Path
    line: int
    operator: str
    occurrence: int  # among those of this operator in this file

    def apply(self, source: str) -> str:
        operator = plugins.get_operator(self.operator)()
        return mutate_code(source, operator, self.occurrence) or source


def is_in_signature_or_type(node) -> bool:
    """Return whether a node is part of an annotation, or is the `*` among parameters. Neither is executed."""
    while node.parent is not None:
        parent = node.parent
        if parent.type == "tfpdef" and node is not parent.children[0]:
            return True
        if parent.type == "annassign" and node is parent.children[1]:
            return True
        if parent.type == "funcdef" and node is parent.annotation:
            return True
        if parent.type == "parameters" and node.type == "operator":
            return True
        node = parent
    return False


def find_places(area: str, path: Path) -> list[list[Mutation]]:
    """Return the mutations of a file, with one list for each place in it."""
    nodes = list(ast_nodes(parso.parse(path.read_text())))
    places = defaultdict(list)
    for name in sorted(plugins.operator_names()):
        operator_class = plugins.get_operator(name)
        if operator_class.arguments():  # it has to be told the names of variables
            continue
        operator = operator_class()
        positions = [(node, start) for node in nodes for start, _end in operator.mutation_positions(node)]
        for occurrence, (node, start) in enumerate(positions):
            if not is_in_signature_or_type(node):
                places[start].append(Mutation(area, path, start[0], name, occurrence))
    return [places[start] for start in sorted(places)]


def draw(tree: Path, count: int, seed: int, only: str) -> list[Mutation]:
    """Choose places, and then one mutation of each. So an operator with eleven replacements counts once."""
    places = []
    for area in AREAS:
        for path in sorted((tree / "keepalive_py").glob(area)):
            if only in str(path.relative_to(tree)):
                places += find_places(area, path)
    chance = random.Random(seed)
    chance.shuffle(places)
    mutations = []
    for place in places:
        mutation = chance.choice(place)
        source = mutation.path.read_text()
        if is_other_program(source, mutation.apply(source)):
            mutations.append(mutation)
        if len(mutations) == count:
            break
    return mutations


def is_other_program(source: str, mutant: str) -> bool:
    """An operator can leave the code as it is, or spoil its syntax. Neither says anything about the tests."""
    try:
        return ast.dump(ast.parse(mutant)) != ast.dump(ast.parse(source))
    except SyntaxError:
        return False


def find_tests(tree: Path, area: str, module: str = "") -> list[Path]:
    """Return the test files of an area. Those named after the module come first, as the likeliest to fail."""
    files = [path for path in (tree / "tests/unit").glob(AREAS[area]) if path.name not in SLOW_TESTS]
    return sorted(files, key=lambda path: (module not in path.name, path.name))


def run_tests(tree: Path, files: list[Path]) -> Outcome:
    pytest = [sys.executable, "-m", "pytest", "-x", "--tb=no", f"--basetemp={tree / 'tmp'}", *files]
    command = [*APART, "timeout", "--kill-after=5", str(TIMEOUT), *pytest]
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    tests = subprocess.run(command, cwd=tree, env=environment, stdin=subprocess.DEVNULL, capture_output=True)
    return OUTCOMES.get(tests.returncode, Outcome.FAILED)


def write_module(path: Path, source: str) -> None:
    """Python would keep using the bytecode of a file with the same size from the same second."""
    path.write_text(source)
    for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*.pyc"):
        bytecode.unlink()


def try_mutant(tree: Path, mutation: Mutation) -> Outcome:
    """Run the tests on a mutant, and print the outcome with the change."""
    source = mutation.path.read_text()
    mutant = mutation.apply(source)
    write_module(mutation.path, mutant)
    outcome = run_tests(tree, find_tests(tree, mutation.area, mutation.path.stem))
    write_module(mutation.path, source)
    print(f"{outcome.value}: {mutation.path.relative_to(tree)}:{mutation.line}", flush=True)
    if outcome is Outcome.SURVIVED:
        for line in difflib.ndiff(source.splitlines(), mutant.splitlines()):
            if line.startswith(("-", "+")):
                print(f"    {line[0]} {line[1:].strip()}", flush=True)
    return outcome


def copy_checkout(tree: Path) -> None:
    for name in COPIED:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, tree)


def main() -> int:
    parser = argparse.ArgumentParser(description="Count the mutants that the unit tests kill.")
    parser.add_argument("count", type=int, help="the number of mutants")
    parser.add_argument("--seed", type=int, default=1, help="chooses the mutants")
    parser.add_argument(
        "--only", default="", metavar="TEXT", help="change only files with this in their path"
    )
    arguments = parser.parse_args()
    if arguments.count < 1:
        parser.error("the number of mutants must be at least 1")

    with tempfile.TemporaryDirectory(prefix="mutants-") as directory:
        tree = Path(directory)
        copy_checkout(tree)
        mutations = draw(tree, arguments.count, arguments.seed, arguments.only)
        if not mutations:
            parser.error(f"no file of {', '.join(AREAS)} has {arguments.only} in its path")
        for area in sorted({mutation.area for mutation in mutations}):
            if run_tests(tree, find_tests(tree, area)) is not Outcome.SURVIVED:
                sys.exit(f"tests/unit/{AREAS[area]} must pass without a mutant, under `{' '.join(APART)}`")
        outcomes = Counter(try_mutant(tree, mutation) for mutation in mutations)

    killed = len(mutations) - outcomes[Outcome.SURVIVED]
    counts = ", ".join(f"{outcomes[outcome]} {outcome.value.lower()}" for outcome in Outcome)
    print(f"{killed} of {len(mutations)} mutants were killed ({killed / len(mutations):.1%}): {counts}")
    return 0 if killed / len(mutations) >= REQUIRED_SHARE else 1


if __name__ == "__main__":
    sys.exit(main())
