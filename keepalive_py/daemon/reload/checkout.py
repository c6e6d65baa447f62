"""Adapts a configuration that is read from a checkout: a directory that stands for /etc/keepalived.

Commands that test or edit a configuration before it is installed read a checkout, such as a Git work tree.
`CheckoutFiles` redirects their paths: /etc/keepalived/web.conf becomes CHECKOUT/web.conf. `loading` and
`editing.session` then pass the result, a `Loaded`, to `adapt_to_checkout`.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TypeVar

from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity
from keepalive_py.config.model import Config
from keepalive_py.notify.script_check import map_checks, replace_fields
from keepalive_py.sources.checkout import CONFIG_DIRECTORY, CheckoutFiles, is_installed, is_lost_include

__all__ = ["adapt_to_checkout", "with_programs_of"]

T = TypeVar("T")


def adapt_to_checkout(loaded: Loaded, checkout: CheckoutFiles) -> Loaded:
    """Redirect `watched` into the checkout, note that in the diagnostics, and make missing includes fatal.

    An include that the checkout lacks may exist on the target host. Without it, a command would judge only a
    part of the configuration.
    """
    # The paths and patterns of all files that the configuration depends on, redirected into the checkout.
    watched = tuple(map(checkout.pattern, loaded.watched))
    meaning = f"{checkout.directory} stands for {CONFIG_DIRECTORY}"
    remedy = f"{meaning}: add the files there, or read this host's with --installed-includes"
    # A file without a directory of its own, as in /tmp, has /etc/keepalived itself as its checkout.
    reads_installed_includes = is_installed(checkout.directory)
    if reads_installed_includes:
        remedy = (
            f"put the file and its includes into a directory of their own, laid out as {CONFIG_DIRECTORY}"
        )
    config = loaded.config
    diagnostics = []
    # The note is needed only if a path has been redirected into the checkout.
    if watched != loaded.watched:
        diagnostics.append(Diagnostic(Severity.NOTE, "checkout", meaning))
    for diagnostic in loaded.diagnostics:
        if is_lost_include(diagnostic):
            config = None
            exit_class = diagnostic.exit_class or ExitClass.GENERAL
            diagnostics.append(
                replace(diagnostic, severity=Severity.ERROR, exit_class=exit_class, notes=(remedy,))
            )
        else:
            diagnostics.append(diagnostic)
    return replace(loaded, config=config, diagnostics=tuple(diagnostics), watched=watched)


def with_programs_of(checkout: CheckoutFiles, config: Config) -> Config:
    """Let checks and trackers use the checkout's copies of scripts, Python files and CA certificates."""

    def find(path: str) -> str:
        own = checkout.path(path)
        return own if own != path and os.path.exists(own) else path

    def relocate(block: T) -> T:
        if script := getattr(block, "script", None):
            block = replace_fields(block, script=replace(script, argv=tuple(map(find, script.argv))))
        if call := getattr(block, "call", None):
            file, _, function = call.rpartition(":")
            block = replace_fields(block, call=f"{find(file)}:{function}")
        if authority := getattr(block, "tls_ca", None):
            block = replace_fields(block, tls_ca=find(authority))
        return block

    trackers = {name: relocate(tracker) for name, tracker in config.vrrp_scripts.items()}
    return replace(map_checks(config, relocate), vrrp_scripts=trackers)
