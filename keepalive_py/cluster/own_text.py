"""The text of its own that a node runs in place of the version that it has taken.

A rollback, an edit that is not published, and an edit on trial all give a node such a text. The node then
takes only a version that *names* it, or that has the same text. It decides that itself, because only it knows
its text without delay. What the others know of the text can cause a refusal, but never its loss.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from keepalive_py.cluster.decisions.turns import PUT_WORD, Version, digest_of, put_word
from keepalive_py.cluster.local_version import LocalVersion
from keepalive_py.cluster.shared_files import SharedFiles, Unfit
from keepalive_py.cluster.switch import FileSwitch
from keepalive_py.control.reloads import words_of
from keepalive_py.system.stored import Json

__all__ = ["FIELD", "OwnText", "name_of", "of_nodes", "replacing_command", "word_for"]

FIELD: Final = "version_own"  # in the description of a node: the digest of its own text, or ""


def of_nodes(nodes: Mapping[str, Json], but: str = "") -> dict[str, str]:
    """Return the digests of the own texts by node, except those that have the digest `but`.

    A node of 0.12.0 tells only that its text differs, so its digest is "".
    """
    own = {name: node for name, node in sorted(nodes.items()) if node.get(FIELD, node.get("version_differs"))}
    return {name: node.get(FIELD, "") for name, node in own.items() if node.get(FIELD) != but}


def name_of(node: str, digest: str) -> str:
    """Return how `Version.holds` names a node, in order to replace just the text with this digest."""
    return f"{digest_of(node.encode())[:8]}@{digest}"  # the name itself may have a comma


def word_for(wanted: Version | None, digest: str, own_texts: Mapping[str, str]) -> str:
    """Return the word by which an older version with this digest names these nodes."""
    return put_word(wanted, digest, sorted(own_texts.items()))


def replacing_command(wanted: Version, own_texts: Mapping[str, str]) -> str:
    word = word_for(wanted, wanted.digest, own_texts)
    return f"keepalive-ctl cluster config put --version {wanted.number} --confirm {word}"


class OwnText:
    """Compares what this node runs with the version that it has taken. Methods raise OSError.

    `differs` is the result of the last comparison. It is None if the node has taken no version, or lacks its
    text. It is true without an own text if the configuration reads none of the shared files.
    """

    def __init__(self, node: str, files: SharedFiles, switch: FileSwitch, local: LocalVersion) -> None:
        self.differs: bool | None = None
        self._node = node
        self._files = files
        self._switch = switch
        self._local = local
        self._content: bytes | None = None
        self._compared: tuple[str, str] | None = None

    def _digests(self) -> tuple[str, str]:
        running = self._local.running
        return running.digest if running else "", self._switch.configuration.reload_state().digest

    async def content(self) -> bytes | None:
        """Return the own text as the content of a version, or None if there is none."""
        while (digests := self._digests()) != self._compared:
            result = await self._compare(digests[0])
            if digests == self._digests():  # otherwise a reload has come between
                self.differs, self._content = result
                if self.differs is None:
                    break  # the text may still be downloaded
                self._compared = digests
        return self._content

    async def digest(self) -> str:
        """Return the digest of the own text, or "" if there is none."""
        content = await self.content()
        return "" if content is None else digest_of(content)

    async def _compare(self, digest: str) -> tuple[bool | None, bytes | None]:
        self._compared = None
        content = await self._local.text(digest)
        if content is None:
            return None, None
        try:
            version = await self._files.unpack(content)
        except Unfit:
            return None, None
        configuration = self._switch.configuration
        if await configuration.runs(version):
            return False, None
        edits = await configuration.running_edits(version)
        if not edits:
            return True, None
        texts = {**version.applied_to(await self._files.read()), **edits}
        return True, self._files.pack({path: text for path, text in texts.items() if text is not None}) or b""

    async def is_named_by(self, version: Version) -> bool:
        """A version of 0.12.0 names no node. It has the word by which its publisher agreed to overwrite, who
        was shown only the nodes that its rollout has waited for. Later releases do not store that word."""
        digest = await self.digest()
        if not digest:
            return False
        words = words_of(version.holds)
        has_consent = not version.is_complete and any(word.startswith(PUT_WORD) for word in words)
        return has_consent or name_of(self._node, digest) in words

    async def keeps_out(self, version: Version, content: bytes) -> bool:
        """Return whether this node has a text of its own, which this version must not replace."""
        if await self.content() is None or await self.is_named_by(version):
            return False
        try:
            return not await self._switch.configuration.runs(await self._files.unpack(content))
        except Unfit:
            return True
