"""Let the daemon read the test's configuration files in place of those in /etc/keepalived.

A checkout is a directory with a copy of those files, for example in the user's repository. A test may also
give the configuration as a text, or as a template with values. `Checkout` turns each of these forms into the
daemon's command-line options.

A test can also name a template or values that are bundled with keepalive-py. `find_template` turns such a
name into its path, and returns any other path as it is.
"""

from __future__ import annotations

import copy
import json
import os
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from keepalive_py.config.language.source import Source, SourceProblem
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.candidate import Candidate, CandidateVersion
from keepalive_py.daemon.reload.loading import main_directory, node_of, source_with
from keepalive_py.daemon.reload.rendering import render_limited
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.checkout import CONFIG_DIRECTORY, CheckoutFiles
from keepalive_py.sources.paths import absolute_path
from keepalive_py.sources.registered import TemplateInputs
from keepalive_py.sources.rendered import SUFFIXES, Rendered, find_template
from keepalive_py.system.state_directory import state_directory
from keepalive_py.text import encode_text

__all__ = ["CONFIG_DIRECTORY", "Checkout", "ConfigSource", "Values"]

# A string that matches this is taken as a path, because no configuration text is one such word.
FILE_NAME: Final = re.compile(r"[^\s#!]+\.(conf|cfg|j2|jinja2?)")
# The files for a configuration and for values that the test gives without a file.
CONFIG_FILE: Final = "given.conf"
VALUES_FILE: Final = "given.json"

ConfigSource = str | os.PathLike[str]  # a text, or the path of a file
Values = str | os.PathLike[str] | Mapping[str, Any]  # the path of a file, or its content


class Checkout(CheckoutFiles):
    """The `Source` of configuration files for a daemon under test.

    The directory of the main file replaces /etc/keepalived. With `reaches`, the test has allowed access to
    the real directory, and nothing is replaced. Files are written only to `home`, the daemon's own directory.
    """

    def __init__(self, home: Path, *, reaches: bool = False) -> None:
        super().__init__(absolute_path(home), reaches=reaches)
        self._home = home
        self._texts: dict[str, str] = {}  # by path: a text that is read instead of the main file

    def first_options(
        self, options: Options, config: ConfigSource, template: ConfigSource | None, values: Values | None
    ) -> Options:
        """Return the options for the daemon's start. Raises TypeError."""
        if template is not None and config:
            raise TypeError("give either a configuration or a template")
        template = template or options.template
        options = replace(
            options,
            config_file=str(self._home / CONFIG_FILE),
            values=options.values and find_template(options.values),
        )
        if template is not None:
            options = replace(options, template=find_template(os.fspath(template)))
            return self.next_options(options, config=None, values=values)
        return self.next_options(options, config, values)

    def next_options(self, options: Options, config: ConfigSource | None, values: Values | None) -> Options:
        """Return the options for a reload. An argument that is None stays as it is in `options`.

        The *main file* is the configuration file, or the template if there is one.

        | argument | effect |
        |---|---|
        | `config=Path("b.conf")`, `config="b.conf"` | b.conf becomes the main file |
        | `config="virtual_server ..."` | the main file keeps its path, and reads as this text |
        | `values="b.yaml"`, `values={"port": 80}` | the main file is rendered with these values |
        """
        main = options.template or options.config_file
        was_template = options.template is not None
        if isinstance(config, str) and FILE_NAME.fullmatch(config):
            config = Path(config)
        if isinstance(config, os.PathLike):
            if os.path.abspath(config) != os.path.abspath(main):
                was_template = False  # that was about the previous main file
            main = find_template(os.fspath(config))
            self._texts = {}
        elif config is not None:
            self._replace_text(main, config)
        if isinstance(values, Mapping):
            (self._home / VALUES_FILE).write_text(json.dumps(dict(values), indent=1, default=str))
            values = self._home / VALUES_FILE
        is_template = was_template or values is not None or main.endswith(SUFFIXES)
        if is_template:
            values_file = find_template(os.fspath(values)) if values else options.values
            options = replace(options, template=main, values=values_file)
        else:
            options = replace(options, config_file=main, template=None)
        self.directory = main_directory(options)  # the base class reads it in place of /etc/keepalived
        return options

    def _replace_text(self, main: str, text: str) -> None:
        if Path(main) == self._home / CONFIG_FILE:
            Path(main).write_text(text)
        else:
            # The main file is the user's own and must not be overwritten, so the text is kept in memory.
            self._texts = {main: text}

    def source(self, options: Options) -> Source:
        """Return the source to parse: this checkout, or the rendered template with its includes."""
        if options.template is None:
            return self
        # A text that the test has given is rendered in place of the template's file.
        inputs = TemplateInputs(self._texts, {}) if self._texts else None
        state = state_directory(options, environment={}).path  # not one that systemd has given this process
        rendered = render_limited(options.template, options.values, node_of(options), state, inputs)
        return rendered.among(self)  # all other files come from this checkout

    def source_with(self, candidate: Candidate | CandidateVersion, options: Options) -> Source:
        """Return what `source` would after the candidate is installed."""
        installed = copy.copy(self)
        installed._files = candidate
        installed._texts = {path: text for path, text in self._texts.items() if not candidate.replaces(path)}
        source = source_with(candidate, options, self.source(options))
        return source.among(installed) if isinstance(source, Rendered) else installed

    def with_own_patterns(self, snapshot: ConfigSnapshot) -> ConfigSnapshot:
        """Add each pattern as it reads in this directory, because a rollout compares it with paths there."""
        own = {self.pattern(pattern): paths for pattern, paths in snapshot.matches.items()}
        return replace(snapshot, matches={**snapshot.matches, **own})

    def with_written_patterns(self, snapshot: ConfigSnapshot) -> ConfigSnapshot:
        """Give each pattern of the files the paths that a rollout has found for it in this directory."""
        matches = snapshot.matches
        written = {pattern: matches.get(self.pattern(pattern), paths) for pattern, paths in matches.items()}
        return replace(snapshot, matches=written)

    def read(self, path: str) -> bytes | SourceProblem:
        if path in self._texts:
            return encode_text(self._texts[path])
        return super().read(path)
