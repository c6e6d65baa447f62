"""Find the links into the manual that a tree prints: in alerts, units, messages and `--help`.

`python tests/releases/links.py COMMIT` prints those of a commit, for `links.txt` of a release.
"""

import ast
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

LINK = re.compile(r"docs/([\w-]+\.md(?:#[\w-]+)?)")
DIRECTORIES = ("keepalive_py", "examples", "packaging")


def texts_of(path):
    """Return what users can see of a file: of Python only the strings, without docstrings."""
    text = path.read_text(errors="replace")
    if path.suffix != ".py":
        return [text]
    if "docs/" not in text:
        return []
    nodes = list(ast.walk(ast.parse(text)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]


def printed_links(root):
    links = set()
    for directory in DIRECTORIES:
        for path in (root / directory).rglob("*"):
            if path.is_file() and path.suffix not in {".md", ".pyc"}:
                links.update(link for text in texts_of(path) for link in LINK.findall(text))
    # An alert makes its link of the kind of a problem.
    if (kinds := root / "keepalive_py/diagnosis/problem_kinds.toml").exists():
        links.update(
            f"problems.md#{kind}" for topic in tomllib.loads(kinds.read_text()).values() for kind in topic
        )
    return sorted(links)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as tree:
        archive = subprocess.check_output(["git", "archive", sys.argv[1]])
        subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
        print(*printed_links(Path(tree)), sep="\n")
