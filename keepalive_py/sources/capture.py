"""Snapshots of the files of a configuration, to read it again after the files have changed.

The parser gets its files from a `Source`, which returns a `SourceProblem` for a file that it cannot read.
`RecordingSource` wraps a source and records its results; `SnapshotSource` returns the same results.
Snapshots of the same texts have the same digest.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from keepalive_py.config.language.source import Source, SourceProblem
from keepalive_py.sources.registered import TemplateInputs, is_pool_file
from keepalive_py.text import decode_text, encode_text

__all__ = ["ConfigSnapshot", "RecordingSource", "SnapshotSource"]


@dataclass(frozen=True)
class ConfigSnapshot:
    """Everything that was read for one configuration."""

    # The paths at which reading starts: the main file, and the side file if there is one.
    main: str
    extra: str | None = None
    # The result for each path.
    texts: Mapping[str, bytes] = field(default_factory=dict)
    problems: Mapping[str, SourceProblem] = field(default_factory=dict)
    matches: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # the paths of each pattern
    # Only if a template has generated `main`: what it was rendered from, and the warnings about those inputs.
    # Each warning is stored as the arguments of a TemplateError, so that it fits into JSON.
    inputs: TemplateInputs | None = field(default=None, compare=False)
    warnings: Sequence[Sequence[Any]] = field(default=(), compare=False)
    # Only in a generation of an earlier release: allow lists that its texts lack, as they are stored.
    kept_lists: dict[str, Any] | None = field(default=None, compare=False)

    @cached_property
    def digest(self) -> str:
        """Hash the files and their names, in hexadecimal."""
        # Imported late, so that the configuration test (`-t`) does not have to load OpenSSL.
        import hashlib

        digest = hashlib.sha256()
        for path, text in sorted(self.texts.items()):
            name = encode_text(path)
            # The lengths keep different sets of files from giving the same stream of bytes.
            digest.update(b"%d %b %d " % (len(name), name, len(text)))
            digest.update(text)
        return digest.hexdigest()[:16]

    def source_texts(self) -> dict[str, bytes]:
        """Return the texts, with the inputs of a template in place of its output."""
        texts = dict(self.texts)
        if self.inputs is not None:
            texts.pop(self.main, None)
            texts |= {path: _encoded(text) for path, text in self.inputs.texts.items()}
        return texts

    def digest_without_pools(self, state_directory: str) -> str:
        """Return a digest of only those files that operators write.

        The files of registered pools are left out, because they change whenever a server registers. For the
        same reason, a template counts by its inputs and not by its output.
        """
        pools = {path for path in self.texts if is_pool_file(path, state_directory)}
        texts = {path: text for path, text in self.source_texts().items() if path not in pools}
        # If nothing was left out, the cached digest is the result.
        return self.digest if texts == self.texts else ConfigSnapshot(self.main, texts=texts).digest

    def as_json(self) -> dict[str, Any]:
        """Convert to JSON values. Bytes that are not UTF-8 become lone surrogates."""
        return {
            "main": self.main,
            "extra": self.extra,
            "texts": {path: _decoded(text) for path, text in self.texts.items()},
            "problems": {path: problem.name for path, problem in self.problems.items()},
            "matches": {pattern: list(paths) for pattern, paths in self.matches.items()},
            "inputs": self.inputs and self.inputs._asdict(),
            "warnings": list(self.warnings),
            **({"kept_lists": self.kept_lists} if self.kept_lists else {}),
        }

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> ConfigSnapshot:
        """Raises ValueError, KeyError, TypeError, AttributeError for what `as_json` did not make."""
        return cls(
            main=str(value["main"]),
            extra=None if value["extra"] is None else str(value["extra"]),
            texts={path: _encoded(text) for path, text in value["texts"].items()},
            problems={path: SourceProblem[name] for path, name in value["problems"].items()},
            matches={pattern: tuple(map(str, paths)) for pattern, paths in value["matches"].items()},
            inputs=TemplateInputs(**value["inputs"]) if value.get("inputs") else None,
            warnings=[
                (str(text), str(file), *map(int, position[:2]))  # a line and a column, if there are any
                for text, file, *position in value.get("warnings", ())
            ],
            kept_lists=value.get("kept_lists"),
        )


def _decoded(text: bytes) -> str:
    return decode_text(text)


def _encoded(text: str) -> bytes:
    return encode_text(text)


class RecordingSource:
    """A source that records its results."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self._texts: dict[str, bytes] = {}
        self._problems: dict[str, SourceProblem] = {}
        self._matches: dict[str, tuple[str, ...]] = {}

    def read(self, path: str) -> bytes | SourceProblem:
        content = self.source.read(path)
        if isinstance(content, SourceProblem):
            self._problems[path] = content
        else:
            self._texts[path] = content
        return content

    def glob(self, pattern: str) -> list[str]:
        paths = self.source.glob(pattern)
        self._matches[pattern] = tuple(paths)
        return paths

    def capture(self, main: str, extra: str | None, inputs: TemplateInputs | None = None) -> ConfigSnapshot:
        return ConfigSnapshot(main, extra, self._texts, self._problems, self._matches, inputs)


@dataclass(frozen=True, slots=True)
class SnapshotSource:
    """A source with the recorded results. Other paths are missing."""

    capture: ConfigSnapshot

    def read(self, path: str) -> bytes | SourceProblem:
        text = self.capture.texts.get(path)
        return self.capture.problems.get(path, SourceProblem.MISSING) if text is None else text

    def glob(self, pattern: str) -> list[str]:
        return list(self.capture.matches.get(pattern, ()))
