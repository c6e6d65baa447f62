"""Give each commit a version that is higher than those before it.

A release is one commit, such as 0.10.0. Those that lead to it are 0.10.0.dev20260102030405+812.g17195ca.
The number after `dev` is the time of the commit in UTC. Unlike tags and the number of commits, it is also
known in a shallow clone and in an archive. The number of commits orders those of the same second.
"""

import runpy
import shutil
import subprocess
import time
from pathlib import Path

VERSION = "0.13.0.dev0"  # only the commit of a release lacks the suffix
ROOT = Path(__file__).resolve().parent
VERSION_FILE = ROOT / "keepalive_py" / "_version.py"
ARCHIVED_COMMIT = "$Format:%ct %H$"  # `git archive` fills this in (.gitattributes)


def git(*words: str) -> str:
    return subprocess.check_output(["git", "--git-dir", str(ROOT / ".git"), *words], text=True).strip()


def version() -> str:
    release, is_development, _ = VERSION.partition(".dev")
    if not is_development:
        return release
    if (ROOT / ".git").exists() and shutil.which("git"):
        commit = git("log", "-1", "--no-show-signature", "--format=%ct %H")
        count = git("rev-list", "--count", "HEAD")
    elif not ARCHIVED_COMMIT.startswith("$"):
        commit, count = ARCHIVED_COMMIT, "0"
    elif VERSION_FILE.exists() and not (ROOT / ".git").exists():  # a source distribution
        return str(runpy.run_path(str(VERSION_FILE))["__version__"])
    else:
        return VERSION
    seconds, name = commit.split()
    return f"{release}.dev{time.strftime('%Y%m%d%H%M%S', time.gmtime(int(seconds)))}+{count}.g{name[:7]}"


def write_version_file() -> None:
    """Leave a current file alone: a daemon that runs from the checkout takes an empty one for an upgrade."""
    text = f'__version__ = "{version()}"\n'
    if not VERSION_FILE.exists() or VERSION_FILE.read_text() != text:
        VERSION_FILE.write_text(text)


if __name__ == "__main__":
    from setuptools import setup

    write_version_file()
    setup(version=version())
