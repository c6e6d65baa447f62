"""Edit the files of a configuration."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Self

from keepalive_py.editing.additions import add
from keepalive_py.editing.findings import Finding, finding_of
from keepalive_py.editing.keywords import unset_keyword
from keepalive_py.editing.lock import EditLock
from keepalive_py.editing.reports import Change
from keepalive_py.editing.servers import add_server_for_all_nodes, remove_server, set_keyword_or_servers
from keepalive_py.editing.services import add_service, remove_service
from keepalive_py.editing.session import Session
from keepalive_py.editing.values import Value
from keepalive_py.library.configuration import Configuration, FilePath, configuration_of, options_for
from keepalive_py.library.vrrp_blocks import Tracker, VirtualAddress

__all__ = ["Editor"]

Entries = Value | VirtualAddress | Tracker | Sequence[VirtualAddress | Tracker]


def _as_value(entries: Entries | None) -> Any:
    """Replace each address or tracker that `load` has returned by its text."""
    if isinstance(entries, list | tuple):
        return [_as_value(entry) for entry in entries]
    if isinstance(entries, Tracker):
        return entries.name
    return str(entries) if isinstance(entries, VirtualAddress) else entries


class Editor:
    """Changes a configuration in memory until `save`, and keeps every byte that it is not asked to change.

    Each method that makes a change returns False if the files have that change already. If the change cannot
    be made, it raises EditError, and the earlier changes stay.

    In a `with` block, the editor waits for other edits, excludes them, and works on the files as they are
    then. It saves at the end of the block, unless that raises an exception.

    The arguments are those of `load`. Keywords that keepalived does not know go into the side file
    (`extra_file`), so that keepalived can still read the main file. With `extensions_in_main`, they go into
    the main file.

    A value is a text, a number, a boolean, or a list for a keyword with several words.
    `set("TCP_CHECK", server=…)` adds an empty block, and `set("real_server", [...], service=…)` makes a pool
    equal a list. A refused operation raises `EditError`, and the `Editor` keeps the earlier changes. If
    another program has changed the files, the exception is `FilesChanged`: begin again with a new `Editor`.

    A `with` block waits for other edits for up to a minute.
    """

    def __init__(
        self,
        path: FilePath,
        *,
        values: FilePath | None = None,
        extra_file: FilePath | None = None,
        installed_includes: bool = False,
        extensions_in_main: bool = False,
    ) -> None:
        self._options = options_for(
            path, values, extra_file, config_id=None, installed_includes=installed_includes
        )
        self._lock = EditLock(self._options)
        self._read = partial(Session, self._options, extensions_in_main=extensions_in_main, lock=self._lock)
        # With `@ID` lines, each node reads the files differently. So `apply` runs an edit for each node.
        self._session = self._read()

    def __enter__(self) -> Self:
        """Raises EditError if other edits take more than a minute."""
        with ExitStack() as stack:
            stack.enter_context(self._lock)
            if self._session.is_outdated:
                self._session = self._read()
            stack.pop_all()  # `__exit__` releases the lock
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        try:
            if kind is None:
                self.save()
        finally:
            self._lock.__exit__()

    def add_server(
        self,
        server: str,
        *,
        service: str | None = None,
        like: str | None = None,
        settings: Mapping[str, Value] | None = None,
    ) -> bool:
        """Add a real server to `service`, or as a copy of the server `like` to each service that has
        `like`. Without `like`, it gets the port and the lines that all other servers of the service share,
        such as their weight and their checks.
        """
        return add_server_for_all_nodes(self._session, server, service, like, settings or {})

    def remove_server(self, server: str, *, service: str | None = None) -> bool:
        """Remove a real server from `service`, or from all services."""
        return self._session.apply(lambda node: remove_server(node, server, service))

    def add_service(
        self,
        service: str,
        *,
        like: str | None = None,
        servers: Sequence[str] = (),
        settings: Mapping[str, Value] | None = None,
        file: FilePath | None = None,
    ) -> bool:
        """Add a virtual server, or a copy of the service `like`. `servers` replace those of the copy, which
        then gets no name unless `settings` has one.

        `file` gets the service with all of its settings, and is created if an `include` would read it.
        Without it, a copy with another name goes into the main file."""
        if isinstance(servers, str):
            raise TypeError("`servers` is a list of real servers")
        into = None if file is None else os.fspath(file)
        return self._session.apply(
            lambda node: add_service(node, service, like, servers, settings or {}, into)
        )

    def remove_service(self, service: str) -> bool:
        """Remove the virtual servers that `service` selects."""
        return self._session.apply(lambda node: remove_service(node, service))

    def set(
        self, keyword: str, value: Value = True, *, service: str | None = None, server: str | None = None
    ) -> bool:
        """Set a keyword of a service, of a real server, or else of the top level. A path such as
        `HTTP_GET/url/path` leads into their blocks. A list gives a keyword several words. For a list in
        the file, such as `virtual_ipaddress` or the `real_server`s of a service, it has all entries."""
        return self._session.apply(lambda node: set_keyword_or_servers(node, keyword, value, service, server))

    def add(
        self,
        keyword: str,
        value: Value | None = None,
        *,
        like: str | None = None,
        settings: Mapping[str, Value] | None = None,
        service: str | None = None,
        server: str | None = None,
    ) -> bool:
        """Add the entry `value` to a list. Or add a block such as `vrrp_script alive`, with `settings`, and
        perhaps as a copy of the block with the name `like`."""
        return self._session.apply(
            lambda node: add(node, keyword, value, like, settings or {}, service, server)
        )

    def unset(
        self,
        keyword: str,
        value: Entries | None = None,
        *,
        service: str | None = None,
        server: str | None = None,
    ) -> bool:
        """Remove a keyword, or a block such as a health check. With `value`, remove only that entry of a
        list."""
        entry = _as_value(value)
        return self._session.apply(lambda node: unset_keyword(node, keyword, service, server, entry))

    def configuration(self, *, config_id: str | None = None) -> Configuration:
        """Return what `load` with `strict=False` would give if the changes were saved."""
        options = replace(self._options, config_id=config_id)
        return configuration_of(options, self._session.reader(), strict=False)

    def findings(self) -> list[Finding]:
        """Return where the calls since the last `save` may do less than you mean, including the findings of
        `lint` that they add. Raises EditError if the result is invalid."""
        return list(map(finding_of, self._session.findings()))

    def diff(self) -> str:
        """Return the unsaved changes of the texts as a unified diff, without secrets."""
        return self._session.diff()

    def changes(self) -> list[Change]:
        """Return the unsaved changes in meaning. Raises EditError if the result is invalid."""
        return self._session.changes()

    def save(self) -> tuple[str, ...]:
        """Replace the files that have changed, and return their names. Raises EditError if the result is
        invalid, and FilesChanged if another program has changed a file meanwhile."""
        return self._session.save()
