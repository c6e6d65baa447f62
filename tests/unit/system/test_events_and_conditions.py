"""Each warning and error says whether it is an event or a condition, and each problem is in the reference."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SOURCES = {str(path.relative_to(ROOT)): path.read_text() for path in (ROOT / "keepalive_py").rglob("*.py")}


def kinds_passed_to(*functions):
    return {
        node.args[0].value
        for text in SOURCES.values()
        if any(f"{name}(" in text for name in functions)
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant)
        if ast.unparse(node.func) in functions
    }


@pytest.mark.slow
def test_no_module_writes_a_warning_of_neither_kind():
    plain = re.compile(r"\b(log|logger)\.(warn\w*|error|critical|exception)\b|\.log import .*\bwarning")
    assert [name for name, text in SOURCES.items() if plain.search(text)] == ["keepalive_py/system/log.py"]


@pytest.mark.slow
def test_a_logged_condition_has_its_problem_and_each_problem_is_explained():
    problems = kinds_passed_to("Problem")
    assert kinds_passed_to("log.condition", "log.frequent_condition") - problems == set()
    reference = (ROOT / "docs/reference-api.md").read_text().partition("\n## Problems")[2]
    entries = re.findall(r"(?m)^### (\w+)", (ROOT / "docs/problems.md").read_text())
    assert {kind for kind in problems - set(entries) if f"`{kind}`" not in reference} == set()
