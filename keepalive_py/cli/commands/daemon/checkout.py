"""Read the directory of `cluster config put DIRECTORY`, and ask git about it.

The command does that with its caller's rights, and hands the result to the daemon in a private file.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from keepalive_py.client.blocking import Client
from keepalive_py.cluster.checkouts import Checkout
from keepalive_py.config.language.source import MAX_FILE_BYTES, WILDCARD, matching_paths, path_matches
from keepalive_py.daemon.reload.private_files import private_file
from keepalive_py.errors import KeepaliveError
from keepalive_py.sources.files import content_of

__all__ = ["offered", "read_checkout"]

MAX_COMMITS: Final = 100_000  # among which the cluster's commit is looked for
GIT_TIMEOUT: Final = 60.0  # seconds
SUBMODULE: Final = "160000"  # a mode in `git ls-files`
SPARSE: Final = "S"  # its tag for a file that git does not look for
# A hook of git sets these for its own repository, which need not be that of the directory.
OTHER_REPOSITORY: Final = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")


class NoCommit(Exception):
    """Why the commit of a directory is unknown."""


@contextlib.contextmanager
def offered(client: Client, directory: str | None) -> Iterator[str | None]:
    """Yield the token by which a request names the checkout, or None without a directory."""
    if directory is None:
        yield None
        return
    status = client.get("/v1/cluster")
    if not status.get("config_files"):
        raise KeepaliveError("this node shares no files: its `cluster` block needs a `config_file`")
    if not status.get("checkout_patterns"):
        raise KeepaliveError(
            "no `config_file` is in the directory of the main file, for which the directory stands"
        )
    content = read_checkout(directory, status["checkout_patterns"]).encode()
    with contextlib.ExitStack() as stack:
        try:
            token = stack.enter_context(private_file(client.path, content))
        except PermissionError:
            raise KeepaliveError("only root or the daemon's user may send files to the daemon") from None
        yield token


def read_checkout(directory: str, patterns: Sequence[str]) -> Checkout:
    """Return the files that the patterns select, with their commit. Raises KeepaliveError, OSError."""
    if not os.path.isdir(directory):
        raise KeepaliveError(
            f"{directory} is no directory: name the one that stands for that of the main file"
        )
    root = Path(os.path.realpath(directory))
    try:
        commit = _head(root)
    except NoCommit as why:
        return Checkout(_read_files(root, patterns)[0], no_commit=str(why))
    files, targets = _read_files(root, patterns)
    try:
        _require_whole(root, patterns, files)
        checkout = replace(_history(root, commit, files), uncommitted=_uncommitted(root, patterns, targets))
        # Another job may pull into the same clone, and the texts could then be of two commits.
        if _head(root) != commit or _read_files(root, patterns)[0] != files:
            raise KeepaliveError(f"{directory} has changed while it was read: repeat the command")
    except NoCommit as why:
        raise KeepaliveError(f"{directory}: {why}") from None
    return checkout


def _read_files(root: Path, patterns: Sequence[str]) -> tuple[dict[str, bytes], set[str]]:
    """Return the texts by name, and the names of the files and links through which they were read."""

    def names_in(directory: str) -> list[str]:
        try:
            return os.listdir(_inside(root, directory))
        except (FileNotFoundError, NotADirectoryError):
            return []

    files: dict[str, bytes] = {}
    targets = set()
    size = 0
    for pattern in patterns:
        names = matching_paths(pattern, names_in, lambda name: os.path.lexists(root / name))
        if not names and not WILDCARD.search(pattern):
            raise KeepaliveError(f"{root} lacks {pattern}, which the cluster shares")
        for name in names:
            path = _inside(root, name)
            if name not in files and not (WILDCARD.search(pattern) and path.is_dir()):
                files[name] = content_of(str(path))
                targets |= {name, str(path.relative_to(root))}
                size += len(files[name])
                if size > MAX_FILE_BYTES:
                    raise KeepaliveError(f"the files of {root} have more than {MAX_FILE_BYTES >> 20} MiB")
    if not files:
        raise KeepaliveError(f"{root} has no file that the cluster shares: {', '.join(patterns)}")
    return files, targets


def _inside(root: Path, name: str) -> Path:
    """Follow links. Otherwise a commit could have root publish any file of this host."""
    path = Path(os.path.realpath(root / name))
    if not path.is_relative_to(root) or ".git" in path.relative_to(root).parts:
        raise KeepaliveError(
            f"{root / name} leads out of the checkout, to {path}: replace the link by a file"
        )
    return path


def _git(root: Path, *words: str) -> str:
    environment = {name: value for name, value in os.environ.items() if name not in OTHER_REPOSITORY}
    try:
        done = subprocess.run(
            ["git", "--no-optional-locks", "-C", str(root), *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment,
            timeout=GIT_TIMEOUT,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise KeepaliveError(f"`git {words[0]}` has not ended within {GIT_TIMEOUT:g} s") from None
    if done.returncode:
        message = " ".join(done.stderr.decode(errors="replace").split())  # later lines have the remedy
        raise NoCommit(f"git says: {message}" if message else "")
    return os.fsdecode(done.stdout)


def _head(root: Path) -> str:
    if not any(os.path.lexists(directory / ".git") for directory in (root, *root.parents)):
        raise NoCommit("it is in no git repository")
    if not shutil.which("git"):
        raise KeepaliveError(f"{root} is in a git repository, but git is not installed")
    try:
        return _git(root, "rev-parse", "--quiet", "--verify", "HEAD").strip()
    except NoCommit as why:
        if str(why):  # as for a repository of another user. Without its commit, nothing would protect it
            raise KeepaliveError(f"cannot read the commit of {root}: {why}") from None
        raise NoCommit("its repository has no commit") from None


def _require_whole(root: Path, patterns: Sequence[str], files: Collection[str]) -> None:
    """`git status` is silent about what was never checked out, and the version would remove those files."""
    for row in filter(None, _git(root, "ls-files", "-z", "-t", "--stage").split("\0")):
        facts, _, name = row.partition("\t")  # TAG MODE BLOB STAGE
        tag, mode = facts.split()[:2]
        if mode == SUBMODULE:
            depth = name.count("/") + 1
            above = ("/".join(each.split("/")[:depth]) for each in patterns if each.count("/") >= depth)
            is_there = (root / name / ".git").exists() or any(each.startswith(f"{name}/") for each in files)
            if not is_there and any(path_matches(each, name) for each in above):
                raise KeepaliveError(f"{root} lacks {name} of its commit: run `git submodule update --init`")
        elif tag == SPARSE and name not in files and any(path_matches(each, name) for each in patterns):
            raise KeepaliveError(f"{root} lacks {name} of its commit: run `git sparse-checkout disable`")


def _history(root: Path, commit: str, files: Mapping[str, bytes]) -> Checkout:
    commits = _git(root, "rev-list", "--topo-order", f"--max-count={MAX_COMMITS}", commit).split()
    is_shallow = _git(root, "rev-parse", "--is-shallow-repository").strip() == "true"
    return Checkout(files, commits, is_shallow=is_shallow)


def _uncommitted(root: Path, patterns: Sequence[str], targets: Collection[str]) -> list[str]:
    """Return the changed files that matter to the version. One of them may be a link or a submodule."""
    prefix = _git(root, "rev-parse", "--show-prefix").removesuffix("\n")
    rows = _git(root, "status", "--porcelain", "-z", "--no-renames", "--untracked-files=all", "--", ".")
    names = (row[3:].removeprefix(prefix).rstrip("/") for row in rows.split("\0") if row)
    paths = {*targets, *(str(parent) for name in targets for parent in Path(name).parents)}
    return [name for name in names if name in paths or any(path_matches(each, name) for each in patterns)]
