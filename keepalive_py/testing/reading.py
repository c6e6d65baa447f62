"""Load a configuration for a daemon under test.

This differs from the real daemon's loading in three ways: files come from the test's checkout, script
security is off, and only the test's own scripts and key files are validated. A "loss" is a diagnostic about a
setting that the daemon ignores. An error need not be a loss, and a loss can be a mere warning.

A `Checkout` is the test's directory that stands for /etc/keepalived. A `LoadedConfig` has the parsed
configuration, or None, with its diagnostics.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from keepalive_py.config.build import Loaded
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.language.source import Source
from keepalive_py.config.model import Config
from keepalive_py.config.schema.value_types import Script
from keepalive_py.config.tools.render import SourceLines, render_text
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.bfd_passwords import read_bfd_passwords
from keepalive_py.daemon.reload.candidate import Candidate, CandidateVersion
from keepalive_py.daemon.reload.history import choose_at_start
from keepalive_py.daemon.reload.hmac_keys import read_hmac_keys
from keepalive_py.daemon.reload.loading import (
    LoadedConfig,
    lacks_main_file,
    read_recorded,
    without_disabled_parts,
)
from keepalive_py.daemon.reload.reload_checks import start_blocker
from keepalive_py.errors import ConfigError
from keepalive_py.notify.script_check import ScriptChecker, replace_fields
from keepalive_py.notify.security import ScriptPolicy, daemon_account
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.checkout import is_lost_include
from keepalive_py.system import log
from keepalive_py.system.state_directory import state_directory
from keepalive_py.testing.checkout import CONFIG_DIRECTORY, Checkout
from keepalive_py.testing.kit_warnings import warn

__all__ = ["load_for_start", "load_runnable", "loaded", "check_test_files"]


def loaded(
    options: Options,
    known: KnownBlocks | None = None,
    capture: ConfigSnapshot | None = None,
    checkout: Checkout | None = None,
    candidate: Candidate | CandidateVersion | None = None,
) -> LoadedConfig:
    """Load the configuration without script security: check scripts run as the user of the test.

    With `capture`, the files come from that snapshot. Otherwise they come from `checkout`, if it is given.
    `known` is a cache of parsed virtual servers from an earlier loading.
    """
    begun = time.time_ns()
    source: Source | None = None
    if checkout and capture is not None:
        capture = checkout.with_written_patterns(capture)
    elif checkout:
        source = checkout.source_with(candidate, options) if candidate else checkout.source(options)
    parsed, snapshot = read_recorded(options, capture, known or KnownBlocks(), source)
    parsed = without_disabled_parts(parsed, options)
    return LoadedConfig(
        parsed.config,
        parsed.diagnostics,
        files=parsed.files,
        # Watch the checkout for changes, in place of /etc/keepalived.
        watched=tuple(map(checkout.pattern, parsed.watched)) if checkout else parsed.watched,
        known=parsed.known,
        capture=checkout.with_own_patterns(snapshot) if checkout else snapshot,
        begun=begun,
        lacks_main_file=parsed.config is None and lacks_main_file(options, snapshot),
    )


def load_runnable(options: Options, checkout: Checkout, *, strict: bool) -> LoadedConfig:
    """Load the configuration for a start. Raises ConfigError if the daemon would not start.

    With `strict`, it also raises for an error that makes the daemon ignore a setting, and for an include that
    the checkout lacks. Other ignored settings, which `-t` accepts, cause a warning.
    """
    ready = loaded(options, checkout=checkout)
    blocker = start_blocker(options, ready)  # why the real daemon would not start, or ""
    serious_losses = [
        problem for problem in ready.losses if problem.severity is Severity.ERROR or is_lost_include(problem)
    ]
    if blocker:
        raise ConfigError(_explain(ready, [*serious_losses, *ready.errors], checkout, fallback=blocker))
    if strict and serious_losses:
        text = _explain(ready, serious_losses, checkout)
        raise ConfigError(f"{text}\nThe daemon would start with this loss; `strict=False` accepts it.")
    if strict:
        warn("a part of the configuration is lost", map(log.diagnostic_line, ready.losses))
    return ready


def load_for_start(options: Options, checkout: Checkout, *, strict: bool) -> LoadedConfig:
    """Return what a start runs: the files, or a saved generation. Raises ConfigError as `load_runnable`."""
    files = load_runnable(options, checkout, strict=strict)

    def load(
        options: Options,
        capture: ConfigSnapshot | None = None,
        known: KnownBlocks | None = None,
        candidate: Candidate | CandidateVersion | None = None,
    ) -> LoadedConfig:
        return files if capture is None else loaded(options, known, capture, checkout, candidate)

    return choose_at_start(options, state_directory(options, {}), load)


def _explain(ready: LoadedConfig, causes: list[Diagnostic], checkout: Checkout, fallback: str = "") -> str:
    """Render the `causes` in the order of `ready.diagnostics`, or use `fallback` if there are none."""
    shown = [problem for problem in ready.diagnostics if problem in causes]
    text = "\n".join(render_text(problem, SourceLines(checkout)) for problem in shown) or fallback
    # If the text names /etc/keepalived, but the checkout was read in its place, say so.
    if CONFIG_DIRECTORY in text and checkout.path(CONFIG_DIRECTORY) != CONFIG_DIRECTORY:
        text += f"\n{checkout.directory} stands for {CONFIG_DIRECTORY}, and must have those files"
    return text


def check_test_files(
    ready: LoadedConfig, checkout: Checkout, belongs_to_test: Callable[[str], bool], *, runs_checks: bool
) -> LoadedConfig:
    """Validate the key files and check scripts that matter in a test, and return the amended `ready`.

    These are the files for which `belongs_to_test` is true, and with `runs_checks` all scripts of checks. A
    script that cannot run is listed in `disabled`.

    All other files are assumed to exist on the simulated host.
    """
    config = ready.config
    assert config is not None
    checker = ScriptChecker(ScriptPolicy(daemon_account()))
    for vs in config.virtual_servers:
        for rs in vs.real_servers:
            for check in rs.checks:
                script = getattr(check, "script", None)
                if not isinstance(script, Script):
                    continue
                # A program without a slash is a name to look up in PATH, and not a path of the test.
                if runs_checks or ("/" in script.argv[0] and belongs_to_test(script.argv[0])):
                    local_script = replace(checkout.script(script), user=None, group=None)
                    checker.check(replace_fields(check, script=local_script))  # fills `checker.disabled`
    diagnostics = (*ready.diagnostics, *_key_file_diagnostics(config, belongs_to_test))
    return replace(ready, diagnostics=diagnostics, disabled=tuple(checker.disabled))


def _key_file_diagnostics(config: Config, belongs_to_test: Callable[[str], bool]) -> Iterator[Diagnostic]:
    """Yield the diagnostics about the VRRP and BFD key files that are the test's own."""
    instances = {
        name: instance
        for name, instance in config.vrrp_instances.items()
        if instance.hmac and all(belongs_to_test(key.file) for key in instance.hmac.keys if key.file)
    }
    sessions = {
        name: session
        for name, session in config.bfd_instances.items()
        if all(belongs_to_test(key.file) for key in session.keys if key.file)
    }
    with_test_keys = Loaded(
        replace(config, vrrp_instances=instances, bfd_instances=sessions),
        diagnostics=(),
        files=(),
        watched=(),
    )
    yield from read_hmac_keys(read_bfd_passwords(with_test_keys)).diagnostics
