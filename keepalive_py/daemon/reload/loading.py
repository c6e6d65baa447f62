"""Load the configuration: read the files, check them, and find out which scripts may run.

`load` has three steps, each with its section below:

1. `read_recorded` renders a template if there is one, parses, and records a snapshot of the texts
   (`capture`).
2. `apply_options_and_vet` applies the command line's options, and calls step 3.
3. `vet_on_host` checks what depends on this host: keys, Python functions, scripts, interfaces and files.

A very large file takes a second, so a reload calls `load` in `disk.run_reader`. Each file is named to `disk`
(`disk.using`) before it is touched. If the access stalls, `disk` can then give up the reload and say which
file was the cause.

The types that pass between the steps:

- A `Source` is what the parser reads files from. `Rendered` is one whose main file is a template's output.
- `Loaded` is the parser's result: the `Config` and its diagnostics. Step 3 turns it into a `LoadedConfig`.
- A `ConfigSnapshot` has the texts that were read. A saved configuration is loaded by parsing its snapshot.

A candidate is a new text for one of the files that is not installed yet (`candidate`).
A checkout is a directory that stands for /etc/keepalived, such as a clone of the configuration's repository.
"""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Protocol

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import SIDE_FILE, Loaded, scripts_of
from keepalive_py.config.build import load as load_config
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity, Span, exit_status
from keepalive_py.config.language.source import Source, SourceProblem
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.config.references import Reference
from keepalive_py.config.schema.value_types import Script
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.checkout import adapt_to_checkout, with_programs_of
from keepalive_py.daemon.reload.earlier_lists import with_kept_lists
from keepalive_py.daemon.reload.hmac_keys import read_hmac_keys
from keepalive_py.daemon.reload.host_addresses import address_references
from keepalive_py.daemon.reload.host_lookups import (
    PYTHON_REMEDY,
    check_python,
    checked_references,
    missing_interfaces,
    policy_of,
    script_files,
    script_references,
    with_sender,
)
from keepalive_py.daemon.reload.only_checks import only_checks
from keepalive_py.notify.script_check import ScriptChecker
from keepalive_py.notify.security import NO_SCRIPT, ScriptPolicy
from keepalive_py.problem import Problem
from keepalive_py.problem import Severity as Urgency
from keepalive_py.sources.capture import ConfigSnapshot, RecordingSource, SnapshotSource
from keepalive_py.sources.checkout import CheckoutFiles
from keepalive_py.sources.files import FileSystem, exposure
from keepalive_py.sources.paths import absolute_path
from keepalive_py.sources.registered import TemplateInputs
from keepalive_py.sources.rendered import Rendered, TemplateError, encode_mistake, name_of
from keepalive_py.system import disk
from keepalive_py.system.options import state_path

if TYPE_CHECKING:
    from keepalive_py.config.tools.provenance import SettingSources
    from keepalive_py.daemon.reload.candidate import Candidate, CandidateVersion

EXIT_CONFIG = 2
EXIT_NO_CONFIG = 6
# This module is imported only for a configuration with Python checks, like the checkers themselves.
PYTHON_VETTING = "keepalive_py.python_checks.vetting"
SECURITY = "script-security"  # code of the diagnostic about scripts without enable_script_security
NO_FILE = {SourceProblem.MISSING, SourceProblem.NULL}
# The errors after which a part of the configuration is left out: their codes, each with the problem to
# report.
LEFT_OUT = {
    "hmac-key": Problem("key_missing", "VRRP lacks a key of `auth_hmac`", severity=Urgency.CRITICAL),
    "bfd-password-file": Problem("key_missing", "a BFD session does not run", severity=Urgency.CRITICAL),
    "python-lacks": Problem("python_lacks", "a module or algorithm is missing", severity=Urgency.CRITICAL),
    "check-cannot-run": Problem("check_cannot_run", "a check is left out"),
}


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """A configuration with everything that is known from loading it.

    `config` is None if nothing can run. `remarks` are log lines about scripts, and about files that any user
    can change.
    """

    config: Config | None
    diagnostics: tuple[Diagnostic, ...]

    # The result of checking the scripts.
    policy: ScriptPolicy = ScriptPolicy(None)
    remarks: tuple[str, ...] = ()
    disabled: tuple[str, ...] = ()  # those remarks that are about checks that do not run
    disabled_trackers: tuple[tuple[str, str], ...] = ()  # the name of each such `vrrp_script`, and the reason
    lacks_account_or_tracker: bool = False  # a script's user or a `vrrp_script`; fails `-t`, as in keepalived

    # What was read. `capture` has the texts.
    files: tuple[str, ...] = ()
    watched: tuple[str, ...] = ()  # files and patterns whose change requires a reload
    begun: int = 0  # start of the reading, in nanoseconds of Unix time
    capture: ConfigSnapshot = ConfigSnapshot("")

    # These three describe a configuration that runs instead of the files.
    generation: int = 0  # number of the saved configuration; 0: that of the files
    instead_of: LoadedConfig | None = None  # the configuration of the files, if another one runs
    why: str = ""  # why another configuration than the files runs
    lesser_evil: tuple[str, ...] = ()  # the damage with which a start runs the files (`Validation`)
    overruled_hold: str = ""  # why a start runs the files in spite of a hold

    lacks_main_file: bool = False  # the main file is missing, or the template, or its values
    lacks_interface: bool = False  # an interface of VRRP is missing
    known: KnownBlocks | None = None  # a cache of parsed virtual servers, for the next reading

    # What depends on this host. `left_out.LeftOut` retries from `unvetted`.
    left_out: tuple[Problem, ...] = ()  # the scripts and keys that the host may still provide
    refused_scripts: frozenset[Script] = frozenset()
    unvetted: Loaded | None = None  # the configuration before anything was left out; None if nothing was
    references: tuple[Reference, ...] = ()  # what it needs from the host, each with what the host lacks

    @property
    def origin(self) -> str:
        return f"generation {self.generation}" if self.generation else "files"

    @property
    def settings(self) -> GlobalDefs:
        return GlobalDefs() if self.config is None else self.config.global_defs

    @property
    def errors(self) -> list[Diagnostic]:
        return [diagnostic for diagnostic in self.diagnostics if diagnostic.severity is Severity.ERROR]

    @property
    def losses(self) -> list[Diagnostic]:
        """The diagnostics about settings that do not take effect."""
        return [diagnostic for diagnostic in self.diagnostics if diagnostic.is_loss]

    @property
    def is_complete(self) -> bool:
        """Whether a block that the configuration lacks is certainly not in the files."""
        return not any(
            loss.severity is Severity.ERROR or loss.drops_block or loss.code.startswith("include")
            for loss in self.losses
        )

    @property
    def lacks_a_file(self) -> bool:
        """Whether a required include is missing (`includer`, `includea`, …, or any with -e)."""
        return any(diagnostic.exit_class is ExitClass.INCLUDE for diagnostic in self.diagnostics)

    @property
    def exit_status_of_test(self) -> int:
        """The exit status of `-t`."""
        # keepalived checks no scripts if an interface is missing, so their security does not count then.
        if self.lacks_interface:
            others = (diagnostic for diagnostic in self.diagnostics if diagnostic.code != SECURITY)
            return exit_status(others, ExitClass.GENERAL)
        return exit_status(
            self.diagnostics, ExitClass.GENERAL if self.lacks_account_or_tracker else ExitClass.OK
        )

    @property
    def exit_status_at_start(self) -> int:
        """The exit status if the configuration cannot run: 6 if a file is missing, else 2."""
        return EXIT_CONFIG if self.files and not self.lacks_a_file else EXIT_NO_CONFIG


class StallReportingSource:
    """A `Source` that names each file to `disk` while it reads it."""

    def __init__(self, source: Source) -> None:
        self._source = source

    def read(self, path: str) -> bytes | SourceProblem:
        with disk.using(path):
            return self._source.read(path)

    def glob(self, pattern: str) -> list[str]:
        with disk.using(pattern):
            return self._source.glob(pattern)


class Load(Protocol):
    """Loads the files or a saved configuration, as `load` does."""

    def __call__(
        self,
        options: Options,
        capture: ConfigSnapshot | None = None,
        known: KnownBlocks | None = None,
        candidate: Candidate | CandidateVersion | None = None,
    ) -> LoadedConfig: ...


def load(
    options: Options,
    capture: ConfigSnapshot | None = None,
    known: KnownBlocks | None = None,
    candidate: Candidate | CandidateVersion | None = None,
) -> LoadedConfig:
    """Load the files, or the saved configuration `capture`. Mistakes in them become diagnostics.

    Pass the last configuration's `known` to reuse unchanged objects: a virtual server with the same text then
    stays the same object, and a reload can compare by identity.
    """
    begun = time.time_ns()
    source = source_with(candidate, options, source_of(options)) if candidate else None
    loaded, recorded = read_recorded(options, capture, known, source)
    vetted = apply_options_and_vet(loaded, options)
    if capture is None:
        world_writable = filter(None, map(exposure, vetted.files))
        unread = unread_side_file(options, vetted.files)
        vetted = dataclasses.replace(vetted, remarks=(*vetted.remarks, *world_writable, *unread))
        if vetted.config is None:
            vetted = dataclasses.replace(vetted, lacks_main_file=lacks_main_file(options, recorded))
    return dataclasses.replace(vetted, capture=recorded, begun=begun)


def lacks_main_file(options: Options, recorded: ConfigSnapshot) -> bool:
    """Tell whether the main file, or the template or its values, is absent rather than faulty."""
    if options.template is None:
        return not recorded.texts and set(recorded.problems.values()) <= NO_FILE
    return not all(map(os.path.exists, filter(None, (options.template, options.values))))


# ------------------------------------------------------------ 1. reading and parsing


def read_recorded(
    options: Options, capture: ConfigSnapshot | None, known: KnownBlocks | None, files: Source | None = None
) -> tuple[Loaded, ConfigSnapshot]:
    """Parse without the checks against this host, and return a snapshot of what was read, too.

    The texts come from the first of these that is given: `capture`, `files`, the paths in `options`.
    """
    if capture is None:
        return _read_files(options, files or source_of(options), known)
    return _read_saved(options, capture, known)


def _read_files(options: Options, source: Source, known: KnownBlocks | None) -> tuple[Loaded, ConfigSnapshot]:
    main = main_of(options, source)
    inputs = source.inputs if isinstance(source, Rendered) else None
    recorder = RecordingSource(StallReportingSource(source))
    loaded = map_to_template(parse(options, recorder, main, options.extra_file, known=known), source)
    warnings = list(map(encode_mistake, source.warnings)) if isinstance(source, Rendered) else []
    snapshot = recorder.capture(main, options.extra_file, inputs)
    return loaded, dataclasses.replace(snapshot, warnings=warnings)


def _read_saved(
    options: Options, saved: ConfigSnapshot, known: KnownBlocks | None
) -> tuple[Loaded, ConfigSnapshot]:
    recorder = RecordingSource(SnapshotSource(saved))
    loaded = parse(options, recorder, saved.main, saved.extra, known=known)
    # A saved configuration is not rendered again, so restore the warnings about its template's values. The
    # next reload needs them to tell old mistakes from new ones.
    warnings = [list(mistake) for mistake in saved.warnings]
    restored = (TemplateError(*mistake).warning() for mistake in saved.warnings)
    loaded = dataclasses.replace(loaded, diagnostics=(*restored, *loaded.diagnostics))
    if saved.kept_lists and loaded.config is not None:
        loaded = dataclasses.replace(loaded, config=with_kept_lists(loaded.config, saved.kept_lists))
    snapshot = recorder.capture(saved.main, saved.extra, saved.inputs)
    return loaded, dataclasses.replace(snapshot, warnings=warnings, kept_lists=saved.kept_lists)


def read(options: Options, known: KnownBlocks | None = None) -> Loaded:
    """Parse the files, without a snapshot and without the checks against this host."""
    source = source_of(options)
    main = main_of(options, source)
    return map_to_template(parse(options, source, main, options.extra_file, known=known), source)


def read_with_places(options: Options) -> tuple[Loaded, SettingSources, Callable[[Span], Span]]:
    """Load with the source of each setting, and a function that maps it to the template."""
    from keepalive_py.config.tools.provenance import SettingSources

    source = source_of(options)
    written = SettingSources()
    loaded = parse(options, source, main_of(options, source), options.extra_file, written)
    return (
        map_to_template(loaded, source),
        written,
        source.place if isinstance(source, Rendered) else lambda span: span,
    )


def parse(
    options: Options,
    source: Source,
    main: str,
    extra: str | None,
    written: SettingSources | None = None,
    known: KnownBlocks | None = None,
) -> Loaded:
    """Parse the file `main` and the side file `extra`. `written` records which line has set each setting."""
    reading = ReadOptions(
        config_id=node_of(options),
        strict_includes=options.all_config,
        environment=dict(os.environ),
        random=random_number,
        directory=os.getcwd(),
    )
    loaded = load_config(main, source, reading, REGISTRY, extra, written, known)
    return loaded if options.checkout is None else adapt_to_checkout(loaded, CheckoutFiles(options.checkout))


def random_number(low: int, high: int) -> int:
    """Return a number for a random definition."""
    import random

    return random.randint(low, high)


def source_of(options: Options) -> Source:
    """Return the files, or the template's output as the main file `among` the other files."""
    files: Source = FileSystem() if options.checkout is None else CheckoutFiles(options.checkout)
    state = state_path(options)
    if state and options.checkout is None:
        from keepalive_py.system.saved_pools import WithSavedPools  # which imports the log

        # An include of a pool of registered servers gets its text from the saved pools.
        files = WithSavedPools(files, state)
    if options.template is None:
        return files
    from keepalive_py.daemon.reload.rendering import render_limited

    disk.touch(options.template, options.values)
    return render_limited(options.template, options.values, node_of(options), state).among(files)


def source_with(candidate: Candidate | CandidateVersion, options: Options, present: Source) -> Source:
    """Return what the source `present` would be after the candidate is installed."""
    if not isinstance(present, Rendered) or options.template is None:
        return candidate
    from keepalive_py.config.language.characters import NotUtf8, clean_text
    from keepalive_py.daemon.reload.rendering import render_limited

    texts = {}
    for path in filter(candidate.replaces, present.files):
        text = candidate.read(path)
        if isinstance(text, SourceProblem):
            return dataclasses.replace(present, error=TemplateError(text.value, path).diagnostic())
        try:
            texts[path] = clean_text(text)
        except NotUtf8 as error:
            return dataclasses.replace(present, error=TemplateError(str(error), path).diagnostic())
    inputs = TemplateInputs(texts, present.inputs.pools if present.inputs else {})
    return render_limited(options.template, options.values, node_of(options), inputs=inputs).among(candidate)


def usual_target(options: Options) -> str:
    """Return the file that a candidate replaces unless it names another."""
    return options.values or options.template or options.config_file


def main_of(options: Options, source: Source) -> str:
    return source.main if isinstance(source, Rendered) else options.config_file


def main_directory(options: Options) -> str:
    """Return the directory in which relative includes start."""
    main = options.config_file if options.template is None else name_of(options.template, options.values)
    return os.path.dirname(absolute_path(main))


def unread_side_file(options: Options, files: Iterable[str]) -> Iterator[str]:
    """Yield a note if a side file lies beside the values file, where it is not read. With a template, the
    side file is looked for in the template's directory.
    """
    if options.values is None or options.extra_file is not None:
        return
    path = os.path.join(os.path.dirname(absolute_path(options.values)), SIDE_FILE)
    with disk.using(path):
        is_unread = os.path.isfile(path) and os.path.realpath(path) not in map(os.path.realpath, files)
    if is_unread and os.path.dirname(path) != main_directory(options):
        yield f"{path} is not read: put it beside the template, or name it with --extra-file"


def node_of(options: Options) -> str:
    """Return this node's name. A line that begins with `@lb1` is read only on the node `lb1`."""
    return os.uname().nodename if options.config_id is None else options.config_id


def map_to_template(loaded: Loaded, source: Source) -> Loaded:
    """If the source is a rendered template, move the diagnostics to the template's lines, and watch the
    template's files instead of the rendered text."""
    if not isinstance(source, Rendered):
        return loaded
    watched = (*map(escaped, source.files), *loaded.watched)
    if source.error is not None:
        return Loaded(None, (*source.warnings, source.error), source.files, watched)
    files = (*source.files, *(file for file in loaded.files if file != source.main))
    diagnostics = (*source.warnings, *source.mapped(loaded.diagnostics))
    return dataclasses.replace(loaded, diagnostics=diagnostics, files=files, watched=watched)


# ------------------------------------------------------------ 2. the command line's options


def apply_options_and_vet(loaded: Loaded, options: Options) -> LoadedConfig:
    """Apply the command line's options to a parsed configuration, and check it against this host."""
    if loaded.config is not None and options.checkout is not None:
        config = with_programs_of(CheckoutFiles(options.checkout), loaded.config)
        loaded = dataclasses.replace(loaded, config=config)
    return vet_on_host(without_disabled_parts(loaded, options))


def without_disabled_parts(loaded: Loaded, options: Options) -> Loaded:
    """Remove the parts of the configuration that the command line turns off."""
    # keepalived never reads the file of a real server, so notes about keywords that it lacks are dropped.
    if options.role == "realserver":
        diagnostics = tuple(
            diagnostic for diagnostic in loaded.diagnostics if diagnostic.code != "own-keyword"
        )
        loaded = dataclasses.replace(loaded, diagnostics=diagnostics)
    if loaded.config is not None and not options.serve_checkers:
        nothing = dataclasses.replace(
            loaded.config, virtual_servers=(), empty_services=(), unmatched_blocks=()
        )
        loaded = dataclasses.replace(loaded, config=nothing)
    if loaded.config is not None and not options.run_vrrp:
        loaded = dataclasses.replace(loaded, config=without_vrrp(loaded.config))
    if loaded.config is not None and not options.speak_bfd:
        silent = dataclasses.replace(loaded.config, bfd_instances={})
        loaded = dataclasses.replace(loaded, config=silent)
    if loaded.config is not None and options.checks_only:
        loaded = dataclasses.replace(loaded, config=only_checks(loaded.config))
    return loaded


def without_vrrp(config: Config) -> Config:
    return dataclasses.replace(
        config, vrrp_instances={}, vrrp_groups={}, static_addresses=(), static_routes=(), static_rules=()
    )


# ------------------------------------------------------------ 3. checks against this host


def vet_on_host(
    unvetted: Loaded, retried: frozenset[Script] = frozenset(), running: Config | None = None
) -> LoadedConfig:
    """Check what depends on this host, and leave out the keys, functions and scripts that are unusable.

    Only `vet_again` passes `retried`, the scripts that were refused before, and `running`, the configuration
    in use.
    """
    loaded = unvetted
    if loaded.config is not None and loaded.config.bfd_instances:
        from keepalive_py.daemon.reload.bfd_passwords import read_bfd_passwords  # imports hashlib

        loaded = read_bfd_passwords(loaded)
    if loaded.config is not None and any(instance.hmac for instance in loaded.config.vrrp_instances.values()):
        loaded = read_hmac_keys(loaded)
    if loaded.config is not None and loaded.config.has_python_checks():
        loaded = import_module(PYTHON_VETTING).vet(loaded, running)
    loaded = check_python(loaded)  # the modules and algorithms that the features need from this interpreter
    vetted = check_scripts(loaded, retried)
    vetted = check_interfaces(vetted)
    vetted = check_references(vetted)
    left_out = (*left_out_problems(vetted.errors), *vetted.left_out)
    return dataclasses.replace(vetted, left_out=left_out, unvetted=unvetted if left_out else None)


def vet_again(before: LoadedConfig) -> LoadedConfig:
    """Return the same configuration with the scripts and keys that can be used now."""
    assert before.unvetted is not None
    after = vet_on_host(before.unvetted, before.refused_scripts, before.config)
    unchanged_fields = (
        "files",
        "watched",
        "begun",
        "capture",
        "generation",
        "instead_of",
        "why",
    )
    return dataclasses.replace(after, **{name: getattr(before, name) for name in unchanged_fields})


def left_out_problems(errors: Iterable[Diagnostic]) -> Iterator[Problem]:
    """Turn the errors that LEFT_OUT lists into problems: one for all with the same code and line."""
    summaries: dict[tuple[str, str], list[str]] = {}
    for error in errors:
        if error.code in LEFT_OUT:
            where = "" if error.subject is None else f"{error.subject.file}:{error.subject.line}"
            summaries.setdefault((error.code, where), []).append(error.summary)
    remedy = "provide what is missing; it is used without a reload"
    for (code, where), texts in summaries.items():
        advice = PYTHON_REMEDY if code == "python-lacks" else remedy
        yield dataclasses.replace(LEFT_OUT[code], where=where, evidence="; ".join(texts), remedy=advice)


def check_interfaces(loaded: LoadedConfig) -> LoadedConfig:
    """Report interfaces of VRRP that this host does not have. Their instances wait in state FAULT."""
    config = loaded.config
    if config is None or config.global_defs.dynamic_interfaces:
        return loaded
    missing = missing_interfaces(config)
    return dataclasses.replace(loaded, remarks=(*loaded.remarks, *missing), lacks_interface=bool(missing))


def check_references(loaded: LoadedConfig) -> LoadedConfig:
    """Add the interfaces, files and addresses that the configuration names."""
    config = loaded.config
    if config is None:
        return loaded
    checked = checked_references(config)
    return dataclasses.replace(loaded, references=(*loaded.references, *checked, *address_references(config)))


def check_scripts(loaded: Loaded, retried: frozenset[Script] = frozenset()) -> LoadedConfig:
    """Decide which scripts may run, and return the configuration without the others."""
    config = loaded.config
    if config is None:
        return LoadedConfig(None, loaded.diagnostics, files=loaded.files, watched=loaded.watched)
    vetting = ScriptChecker(policy_of(config), retried=retried)
    diagnostics = loaded.diagnostics
    with_usable_scripts = vetting.run(config, loaded.known)  # also fills the attributes that are read below
    vetted = with_sender(with_usable_scripts)  # the default sender of mails depends on this host too
    scripts = list(dict.fromkeys(scripts_of(config, loaded.known)))
    # Keep the warning about `enable_script_security` only if there is a script to protect. A status in
    # NO_SCRIPT means that there is none: the file or its user is missing, or the command only opens a file.
    statuses = {vetting.status_of(script) for script in scripts}
    if statuses <= NO_SCRIPT:
        diagnostics = tuple(diagnostic for diagnostic in diagnostics if diagnostic.code != SECURITY)
    watched = (*loaded.watched, *script_files(scripts))
    remarks = tuple(vetting.remarks)
    disabled = tuple(vetting.disabled)
    lacks_default_account = vetting.policy.default is None and any(script.user is None for script in scripts)
    lacks_account_or_tracker = vetting.wrong or lacks_default_account
    return LoadedConfig(
        config=vetted,
        diagnostics=diagnostics,
        policy=vetting.policy,
        remarks=remarks,
        disabled=disabled,
        disabled_trackers=tuple(vetting.disabled_trackers.items()),
        lacks_account_or_tracker=lacks_account_or_tracker,
        files=loaded.files,
        watched=watched,
        known=loaded.known,
        left_out=tuple(vetting.problems()),
        refused_scripts=vetting.refused(),
        references=script_references(vetting, config.global_defs),
    )
