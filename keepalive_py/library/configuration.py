"""`load`, `diff` and `lint` of the library.

With `@ID` conditions, the same files mean something else on each node. So they are read once for each node
(see `editing.nodes`). The name of the node is "" if one reading is enough. A `Reading` is the result for one
node: `written` as the parser returns it, and `ready` after this host has examined its scripts and keys.
The `config` of either is None if the files give no configuration that could run.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn

from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.model import Config
from keepalive_py.config.tools.render import SourceLines, render_text
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import node_of
from keepalive_py.editing.findings import Finding, finding_of
from keepalive_py.editing.nodes import OTHER_NODES, Reading, merged, node_reader, pair_nodes, select_nodes
from keepalive_py.editing.reading import with_checkout
from keepalive_py.editing.reports import Change, changes_between, errors_of, warnings_of
from keepalive_py.errors import ConfigError
from keepalive_py.health.messages.names import rs_name, vs_label
from keepalive_py.library.blocks import VirtualServer, describe_service
from keepalive_py.library.vrrp_blocks import (
    SyncGroup,
    VrrpInstance,
    VrrpScript,
    describe_groups,
    describe_instances,
    describe_scripts,
)
from keepalive_py.plan.selection import ServiceIndex
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.rendered import SUFFIXES, find_template
from keepalive_py.system.log import diagnostic_line

__all__ = ["Configuration", "FilePath", "Finding", "configuration_of", "diff", "lint", "load", "options_for"]

FilePath = str | os.PathLike[str]


class _Readings:
    """The readings behind a `Configuration`. They have the secrets, so they stay out of its copies."""

    def __init__(
        self,
        options: Options,
        shown: Reading,
        validated: Mapping[str, Reading],
        read: Callable[[Options], Reading],
    ) -> None:
        self.options = options
        self.shown = shown  # the reading whose blocks the `Configuration` shows
        self.validated = validated  # all readings that were checked for errors, by node
        self._read = read

    @property
    def nodes(self) -> dict[str, Loaded]:
        return {name: reading.written for name, reading in self.validated.items()}

    def read_as(self, node: str) -> Loaded:
        return self._read(replace(self.options, config_id=node)).written

    def __deepcopy__(self, memo: object) -> None:
        """Give `dataclasses.asdict` nothing."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _NoReadings, ()


class _NoReadings:
    """What a pickle has in place of the readings."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise ConfigError("a configuration from a pickle lacks its secrets: load the files again")

    def __deepcopy__(self, memo: object) -> None:
        """Give `dataclasses.asdict` nothing."""


@dataclass(frozen=True)
class Configuration:
    """A valid configuration. `services` has the real servers of each virtual server, named as in the API.

    `config_ids` are the nodes that `@ID` lines name.

    Each value in the `settings` of a block is as `Editor.set` takes it. A keyword that has no value is
    missing. Secrets are hidden, and `set` refuses their placeholder. A keyword is listed under one name, and
    found under each that a file may use, such as `lvs_method` for `lb_kind`.

    A pickled `Configuration` lacks the secrets too, so `diff`, `lint` and the checks need one from `load`.
    """

    services: dict[str, list[str]]
    files: tuple[str, ...]
    warnings: tuple[str, ...]
    _loaded: _Readings = field(repr=False, compare=False)
    virtual_servers: tuple[VirtualServer, ...] = field(default=(), init=False, repr=False, compare=False)
    vrrp_instances: tuple[VrrpInstance, ...] = field(default=(), init=False, repr=False, compare=False)
    sync_groups: tuple[SyncGroup, ...] = field(default=(), init=False, repr=False, compare=False)
    vrrp_scripts: tuple[VrrpScript, ...] = field(default=(), init=False, repr=False, compare=False)
    config_ids: tuple[str, ...] = field(default=(), init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        config = _config_of(self._loaded.shown.written)
        locate = self._loaded.shown.place  # maps a position in a rendered text back to its template
        named = (loaded.named_ids for loaded in self._loaded.nodes.values())
        vars(self).update(  # the class is frozen
            _index=ServiceIndex(_only_names(config)),
            virtual_servers=tuple(describe_service(vs, locate) for vs in config.virtual_servers),
            vrrp_instances=describe_instances(config, locate),
            sync_groups=describe_groups(config, locate),
            vrrp_scripts=describe_scripts(config, locate),
            config_ids=tuple(sorted(frozenset[str]().union(*named))),
        )

    def __deepcopy__(self, memo: object) -> Configuration:
        return self

    def virtual_server(self, service: str) -> VirtualServer:
        """Return the virtual server that `service` selects. Raises LookupError unless exactly one matches."""
        index: ServiceIndex = vars(self)["_index"]
        matches = [self.virtual_servers[position] for position in index.find(service)]
        if not matches:
            raise LookupError(f"there is no virtual server `{service}`")
        if len(matches) > 1:
            ids = [view.id for view in matches]
            names = ", ".join(f"{each} IPv4" if f"{each} IPv6" in ids else each for each in ids)
            raise LookupError(f"`{service}` is ambiguous: name one of {names}")
        return matches[0]

    def vrrp_instance(self, name: str) -> VrrpInstance:
        """Return the VRRP instance with this name. Raises LookupError."""
        for instance in self.vrrp_instances:
            if instance.name == name:
                return instance
        raise LookupError(f"there is no vrrp_instance `{name}`")


def _only_names(config: Config) -> Config:
    """Return as much of a model as is needed to select its virtual servers, and so nothing secret."""
    services = tuple(replace(vs, real_servers=()) for vs in config.virtual_servers)
    return Config(groups=dict(config.groups), virtual_servers=services)


def options_for(
    path: FilePath,
    values: FilePath | None,
    extra_file: FilePath | None,
    config_id: str | None,
    installed_includes: bool,
) -> Options:
    """Return the daemon's options for the arguments of `load` and `Editor`."""
    main = os.fspath(path)
    options = Options(
        config_file=main,
        template=find_template(main) if values or main.endswith(SUFFIXES) else None,
        values=find_template(os.fspath(values)) if values else None,
        extra_file=os.fspath(extra_file) if extra_file else None,
        config_id=config_id,
    )
    # With a checkout, includes from /etc/keepalived are read from the main file's directory instead.
    return options if installed_includes else with_checkout(options)


def load(
    path: FilePath,
    *,
    values: FilePath | None = None,
    extra_file: FilePath | None = None,
    config_id: str | None = None,
    installed_includes: bool = False,
    strict: bool = True,
) -> Configuration:
    """Read a file or a template as `keepalive-ctl config check` does, also from a checkout. It is a blocking
    call, and runs none of your scripts. It raises `ConfigError` if a node would not start, or would ignore a
    part of the files. `Configuration.warnings` lists harmless errors, such as an obsolete keyword, and
    scripts or interfaces that are missing on this host. `Configuration.files` lists the files that were read.

    - `values` is the file of values. With it, or with a name that ends in `.j2`, the path is a template.
    - `strict=False` also accepts a file with ignored settings, as a start of the daemon does.
    - `config_id`, `extra_file` and `installed_includes` are the same as the options of `config check`.

    A file can have `@ID` lines, which apply only to one node. Without `config_id`, `load` validates the lines
    of all nodes, and returns the configuration that this host would run. To get another node's configuration,
    pass one of `Configuration.config_ids` as `config_id`.
    """
    options = options_for(path, values, extra_file, config_id, installed_includes)
    return configuration_of(options, node_reader(), strict=strict)


def configuration_of(options: Options, read: Callable[[Options], Reading], *, strict: bool) -> Configuration:
    """Return the configuration that `read` gives for the nodes. Raises ConfigError as `load` does."""

    def read_anywhere(node: Options) -> Reading:
        """What only this host lacks, such as an interface, is just a warning."""
        return replace(read(node), is_for_this_host=False)

    readings = select_nodes(options, read_anywhere)
    errors = list(merged({name: _blocking_errors(item, strict) for name, item in readings.items()}))
    if errors:
        can_start = not any(_blocking_errors(item, strict=False) for item in readings.values())
        raise ConfigError(_explain(errors, can_start))
    warnings = _warnings(readings)
    # Choose the reading to show: the only one, else this host's, else that of a node which no `@ID` names.
    shown = readings.get("") or readings.get(node_of(options))
    if shown is None:
        shown = readings.get(OTHER_NODES) or read_anywhere(options)
        names = ", ".join(sorted(shown.named_ids))
        warnings.append(f"this host is none of the nodes {names}: pass `config_id` to see the lines of one")
    # That reading can be invalid, as when only the named nodes define a `$NAME`. Then show the first node.
    if shown.ready.config is None:
        shown = next(iter(readings.values()))
    services = _servers_by_service(_config_of(shown.written))
    loaded = _Readings(options, shown, readings, read_anywhere)
    return Configuration(services, shown.ready.files, tuple(warnings), loaded)


def _blocking_errors(reading: Reading, strict: bool) -> list[Diagnostic]:
    """Return the diagnostics for which `load` refuses the files.

    If the daemon could start, these are only the errors that make it ignore a setting, and only with
    `strict`.
    """
    errors = [item for item in reading.diagnostics if item.severity is Severity.ERROR]
    if reading.ready.config is None or reading.ready.lacks_a_file:  # a required include is missing
        return errors or reading.diagnostics
    return [item for item in errors if strict and item.is_loss]


def _explain(errors: Iterable[Diagnostic], can_start: bool) -> str:
    source = SourceLines(FileSystem())
    lines = [render_text(error, source) for error in errors]
    if can_start:
        lines.append("The daemon would start with this loss; `strict=False` accepts it.")
    return "\n".join(lines)


def _warnings(readings: Mapping[str, Reading]) -> list[str]:
    # `remarks` are about this host, such as a missing script. `merged` yields once what several nodes share.
    by_node = {name: (*reading.diagnostics, *reading.remarks) for name, reading in readings.items()}
    return [diagnostic_line(warning) for warning in merged(by_node) if warning.severity is not Severity.NOTE]


def _servers_by_service(config: Config) -> dict[str, list[str]]:
    services: dict[str, list[str]] = {}
    for vs in config.virtual_servers:
        # A pattern, such as a `dns_pool`, only has the settings for the servers of a pool.
        servers = (rs_name(vs, rs.endpoint) for rs in vs.real_servers if not rs.is_pattern)
        services.setdefault(vs_label(vs), []).extend(servers)
    return services


def _config_of(loaded: Loaded) -> Config:
    if loaded.config is None:
        raise ConfigError(_explain(errors_of({"": loaded}), can_start=False))
    return loaded.config


def diff(old: Configuration, new: Configuration) -> list[Change]:
    """Return the differences in meaning, as `keepalive-ctl config diff` does."""
    before = old._loaded
    after = new._loaded
    are_single_readings = "" in before.nodes and "" in after.nodes
    # Different `config_id`s ask for a comparison of two nodes. Otherwise each node is compared with itself.
    if are_single_readings or before.options.config_id != after.options.config_id:
        pairs = {"": (before.shown.written, after.shown.written)}
    else:
        pairs = pair_nodes(before.nodes, after.nodes, before.read_as, after.read_as)
    return changes_between(
        {node: (_config_of(earlier), _config_of(later)) for node, (earlier, later) in pairs.items()}
    )


def lint(configuration: Configuration) -> list[Finding]:
    """Return what `keepalive-ctl config lint` finds."""
    readings = configuration._loaded
    diagnostics = (*errors_of(readings.nodes), *warnings_of(readings.validated))
    return list(map(finding_of, diagnostics))
