"""Why an edit is refused. No file has changed after any of these."""

from __future__ import annotations

from keepalive_py.errors import KeepaliveError

__all__ = ["EditError", "FilesChanged", "NodesDisagree", "UnknownTarget"]


class EditError(KeepaliveError):
    """The edit cannot be made, or its result would be invalid."""


class UnknownTarget(EditError, LookupError):
    """The files have no such service, server or block."""


class FilesChanged(EditError):
    """Another program has changed a file since it was read."""


class NodesDisagree(EditError):
    """The edit would give a node that shares the files something else than it has asked for."""
