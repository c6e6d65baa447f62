"""Releases from the history of git, installed with the libraries of the running interpreter."""

from __future__ import annotations

import configparser
import contextlib
import subprocess
import sysconfig
import tempfile
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / "build" / "releases"  # keeps the compiled modules
GIT = ("git", "--git-dir", ROOT / ".git")


def require_history(commit):
    """Raises LookupError."""
    if subprocess.run([*GIT, "cat-file", "-e", commit], capture_output=True, check=False).returncode:
        raise LookupError(
            f"this test needs the commit {commit} from the git history, which an sdist and a shallow clone "
            "lack: use a full clone, or run `git fetch --unshallow`"
        )


def source_of(release):
    """Return a directory with the files of a release."""
    if not (CACHE / release).exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        paths = ("keepalive_py", "examples", "setup.cfg")
        require_history(release)
        archive = subprocess.check_output([*GIT, "archive", release, *paths], cwd=ROOT)
        with tempfile.TemporaryDirectory(dir=CACHE) as directory:
            subprocess.run(["tar", "-x", "--one-top-level=tree"], input=archive, cwd=directory, check=True)
            with contextlib.suppress(OSError):  # another test was faster
                Path(directory, "tree").rename(CACHE / release)
    return CACHE / release


class Installation:
    """A virtual environment with a release."""

    def __init__(self, directory, release):
        venv.create(directory, symlinks=True)
        self.bin = directory / "bin"
        (self._packages,) = directory.glob("lib/*/site-packages")
        (self._packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
        self._install(source_of(release))

    def upgrade(self, source=ROOT):
        """Replace it by this checkout."""
        self._install(source)

    def _install(self, source):
        (self._packages / "new").symlink_to(source / "keepalive_py")
        (self._packages / "new").rename(self._packages / "keepalive_py")
        setup = configparser.ConfigParser(interpolation=None)
        setup.read(source / "setup.cfg")
        for line in setup["options.entry_points"]["console_scripts"].strip().splitlines():
            name, _, module, function = line.replace(":", " ").split()
            script = f"#!{self.bin}/python\nfrom {module} import {function}\nraise SystemExit({function}())\n"
            (self.bin / name).write_text(script)
            (self.bin / name).chmod(0o755)
