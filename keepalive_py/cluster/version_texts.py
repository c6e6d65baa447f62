"""The texts of a version as operators see them: with their secrets hidden."""

from __future__ import annotations

import asyncio
import difflib
from collections.abc import Iterator, Mapping
from typing import Any

from keepalive_py.cluster.bundles import Bundle, is_bundle
from keepalive_py.cluster.shared_files import SharedFiles, Texts
from keepalive_py.config.redact import redact
from keepalive_py.control.http.errors import ApiError, bad_request
from keepalive_py.system.stored import Unreadable
from keepalive_py.text import decode_text

__all__ = ["diff", "diff_of_texts", "shown"]


def shown(content: bytes) -> dict[str, Any]:
    """Return the `text` of a version. Several `files` follow each other in it, each below its name."""
    if not is_bundle(content):
        return {"text": _redacted({"": content})[""]}
    try:
        bundle = Bundle.decode(content)
    except Unreadable as error:
        raise ApiError(409, "unreadable", f"the version is {error}") from None
    files = _redacted(bundle.files)
    text = "".join(f"# ==> {name} <==\n{_with_last_newline(each)}" for name, each in files.items())
    return {"text": text, "patterns": list(bundle.patterns), "files": files}


async def diff(files: SharedFiles, content: bytes, title: str) -> str:
    """Return a unified diff from a version to the shared files of this node. Raises ApiError, OSError."""
    if not files:
        raise bad_request("no-file", "the cluster block names no `config_file`")
    return await diff_of_texts(files, (await files.unpack(content)).texts, await files.read(), title)


async def diff_of_texts(files: SharedFiles, version: Texts, present: Texts, title: str) -> str:
    paths = sorted(path for path in {*version, *present} if version.get(path) != present.get(path))
    names = {path: title if files.is_single else f"{title}: {files.name_of(path)}" for path in paths}
    return await asyncio.to_thread("".join, _diff_lines(version, present, names))


def _diff_lines(version: Texts, present: Texts, names: Mapping[str, str]) -> Iterator[str]:
    if not names:
        return
    # One file may define the secret that another uses, so all files are needed to hide it.
    old, new = _redacted(version), _redacted(present)
    for path, name in names.items():
        before, after = (texts.get(path, "").splitlines(True) for texts in (old, new))
        lines = list(difflib.unified_diff(before, after, name, path))
        if path not in old or path not in new:
            yield f"{path} is {'new' if path in new else 'removed'}\n"
        elif not lines:
            yield f"{name} and {path} differ only in secrets, which are not shown\n"
        yield from map(_with_last_newline, lines)


def _redacted(texts: Texts) -> dict[str, str]:
    return redact({name: decode_text(text) for name, text in texts.items()})


def _with_last_newline(text: str) -> str:
    return text if text.endswith("\n") else f"{text}\n"
