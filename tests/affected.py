"""python tests/affected.py COMMIT: print the system suites that the changes since a commit can affect.

The table is the one in CONTRIBUTING.md. A changed test runs itself. For code that no row names, such as a
helper of the tests, this prints `all`.
"""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
ALL = "all"
CODE = ("keepalive_py/", "tests/", "setup.", "tox.ini")
WITHOUT_SYSTEM_TESTS = ("tests/unit/", "tests/packages/")  # `tox` and the release tier run these


def read_table():
    """Return the suites for each path of the table's first column, from the root of the checkout."""
    table = {}
    for changed, run in re.findall(r"(?m)^\| (.*) \| (.*) \|$", (ROOT / "CONTRIBUTING.md").read_text()):
        for path in re.findall("`(.*?)`", changed):
            is_ours = (ROOT / "keepalive_py" / path).exists()
            table[f"keepalive_py/{path}" if is_ours else path] = re.findall("`(tests/.*?)`", run)
    return table


def suites_of(file, table):
    rows = [suites for path, suites in table.items() if file.startswith(path)]
    if rows:
        return [suite for suites in rows for suite in suites]
    if not file.startswith(CODE) or file.startswith(WITHOUT_SYSTEM_TESTS) or file.endswith(".md"):
        return []
    if re.fullmatch(r"tests/\w+/test_\w+\.py", file):
        return [file] if (ROOT / file).exists() else []
    return [ALL]


def affected(files):
    table = read_table()
    suites = {suite for file in files for suite in suites_of(file, table)}
    if ALL in suites:
        return [ALL]
    return sorted(suite for suite in suites if str(Path(suite).parent) not in suites)


def changed_files(commit):
    def git(*words):
        return subprocess.check_output(["git", *words], cwd=ROOT, text=True).split("\0")[:-1]

    changed = git("diff", "-z", "--name-only", "--no-renames", "--merge-base", commit)
    return changed + git("ls-files", "-z", "--others", "--exclude-standard")


if __name__ == "__main__":
    for suite in affected(changed_files(sys.argv[1])):
        print(suite)
