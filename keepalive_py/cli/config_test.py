"""`keepalive-py -t`: check the configuration, with keepalived's exit status and our diagnostics."""

from __future__ import annotations

import sys
from typing import TextIO

from keepalive_py.cli.output import print_diagnostics
from keepalive_py.client.formats import pluralize
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.missing_rule import rule_notes
from keepalive_py.config.model import Config
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import LoadedConfig, main_directory
from keepalive_py.editing.reading import load_with_tokens
from keepalive_py.net import AUTO, DPVS, MEMORY
from keepalive_py.notify.omega import ignored_omega
from keepalive_py.notify.script_text import all_scripts
from keepalive_py.sources.checkout import CONFIG_DIRECTORY, is_installed, is_lost_include

EXIT_COMMAND_LINE = 1
EXIT_NO_CONFIG = 6
MAX_NAMED_FILES = 10
# The codes of notes about differences from keepalived's language. `-t` combines these notes into one line,
# whereas `config check` shows each with its source line. They mean: keepalived lacks the keyword; only some
# dataplanes support it; it has no effect here.
DIALECT_NOTES = ("own-keyword", "other-home", "no-effect")


def config_test(options: Options) -> int:
    """Report to stderr, or append to the file that -t names. The API's tokens file is checked too."""
    path = options.config_test_log
    if path is None:
        return report(load_with_tokens(options), options, sys.stderr)
    from keepalive_py.system.atomic_write import append_text  # imports threads and more

    try:
        with append_text(path) as out:
            return report(load_with_tokens(options), options, out)
    except OSError as error:
        print(f"Unable to open config-test log file {path} {error.errno} - {error.strerror}", file=sys.stderr)
        return EXIT_COMMAND_LINE


def report(loaded: LoadedConfig, options: Options, out: TextIO) -> int:
    """Print the diagnostics and notes, and return the exit status.

    The status is keepalived's if that is not 0. Otherwise it is EXIT_NO_CONFIG in these cases:
    - A setting would serve no client with this dataplane.
    - With --strict: there is any error (keepalived returns 0 for some), a feature has no effect, or an
      include is missing as described below.
    """
    diagnostics = [diagnostic for diagnostic in loaded.diagnostics if diagnostic.code not in DIALECT_NOTES]
    print_diagnostics(diagnostics, out)
    notes = [diagnostic for diagnostic in loaded.diagnostics if diagnostic.code in DIALECT_NOTES]
    if notes:
        print(one_line(notes), file=out)
    for line in (
        *loaded.remarks,  # log lines about this host, such as those of script security
        *fullnat_notes(loaded.config, options.dataplane),
        *script_warnings(loaded.config),
        *omega_warnings(loaded.config, options),
        *(f"note: {text}" for text in rule_notes(loaded.config)),
    ):
        print(line, file=out)
    refused, unused = unsupported_settings(loaded.config, options.dataplane)
    for text in refused:
        print(f"error: {text}", file=out)
    for text in unused:
        print(f"warning: {text}", file=out)
    has_errors = any(diagnostic.severity is Severity.ERROR for diagnostic in loaded.diagnostics)
    # The file is outside /etc/keepalived, and an include from that directory could not be read. The user is
    # probably testing a checkout of the configuration's repository.
    lacks_includes = any(map(is_lost_include, loaded.diagnostics)) and not is_installed(
        main_directory(options)
    )
    if lacks_includes:
        print(
            f"note: -t reads this host's {CONFIG_DIRECTORY}; `keepalive-ctl config check` reads a checkout",
            file=out,
        )
    if out.isatty() and loaded.config is not None:
        print(summary(loaded.config, loaded.files), file=out)
    is_refused = refused or (options.strict and (has_errors or unused or lacks_includes))
    return loaded.exit_status_of_test or (EXIT_NO_CONFIG if is_refused else 0)


def summary(config: Config, files: tuple[str, ...]) -> str:
    names = ", ".join(files[:MAX_NAMED_FILES])
    if len(files) > MAX_NAMED_FILES:
        names += f" and {len(files) - MAX_NAMED_FILES} more"
    services = pluralize(len(config.virtual_servers), "virtual server")
    instances = pluralize(len(config.vrrp_instances), "VRRP instance")
    return f"read {names}: {services}, {instances}"


def one_line(notes: list[Diagnostic]) -> str:
    """Combine the notes about differences from keepalived's language into one line."""
    expanded: list[Diagnostic] = []
    for note in notes:
        # A closing "and N more" stands for the diagnostics in its `omitted`.
        expanded += note.omitted or (note,)
    extensions = ", ".join(f"`{note.keyword}`" for note in expanded if note.code == "own-keyword")
    parts = list(dict.fromkeys(note.summary for note in expanded if note.code != "own-keyword"))
    if extensions:
        parts.insert(0, f"keepalived does not know {extensions}")
    return "note: " + "; ".join(parts)


def unsupported_settings(config: Config | None, dataplane: str) -> tuple[list[str], list[str]]:
    """Return the settings that would serve no client with this dataplane, and those without effect."""
    if config is None or not config.virtual_servers:
        return [], []
    # Skip the slow import below if the configuration has nothing that these dataplanes could object to.
    is_plain = "flowtable" not in config.extensions and not any(vs.syn_proxy for vs in config.virtual_servers)
    if is_plain and dataplane in (AUTO, MEMORY):
        return [], []
    from keepalive_py.dataplane.capabilities import find_misfits  # imports the kernel side

    return find_misfits(config, dataplane)


def script_warnings(config: Config | None) -> list[str]:
    """Return a warning for each thing that the configured scripts need and do not get."""
    if config is None or not any(all_scripts(config)):
        return []
    from keepalive_py.notify.script_needs import unmet_needs  # imports ctypes

    return [f"warning: {problem}; {problem.remedy}" for problem in unmet_needs(config)]


def omega_warnings(config: Config | None, options: Options) -> list[str]:
    """Return a warning if `omega` has no effect because of --dont-release-ipvs."""
    if config is None:
        return []
    return [f"warning: {problem}; {problem.remedy}" for problem in ignored_omega(config, options)]


def fullnat_notes(config: Config | None, dataplane: str = AUTO) -> list[str]:
    """Return a note if FULLNAT servers will not learn the client's address. DPVS always sends it."""
    if config is None or dataplane == DPVS or not config.local_address_groups:
        return []
    from keepalive_py.client_address.ebpf.inserter import missing_insertion  # imports the kernel side

    return list(filter(None, [missing_insertion(config)]))
