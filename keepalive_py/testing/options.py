"""The command line of a daemon under test, whose defaults are those of the packages."""

from __future__ import annotations

import tempfile
from contextlib import AsyncExitStack
from dataclasses import dataclass, fields, replace
from pathlib import Path

from keepalive_py.daemon.options import Options as DaemonOptions

__all__ = ["DaemonOptions", "Options", "leaves_table_open", "with_defaults"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Options(DaemonOptions):
    """The options of keepalived(8), and those that only this program has. Times are in seconds.

    What a test does not set is as in the packages: the daemon has a state directory and a control socket, and
    a stop keeps the table. `state_directory=""`, `control="none"` and `keep_table=False` turn these off one
    by one, and the argument `packaged=False` of the fixtures turns off all three.
    """

    keep_table: bool | None = None  # type: ignore[assignment]


def with_defaults(
    given: DaemonOptions | None, directory: Path, stack: AsyncExitStack, *, packaged: bool
) -> DaemonOptions:
    """Fill in what the test has left open. `directory` is the node's, and `stack` removes its socket."""
    given = given or Options()
    options = DaemonOptions(**{field.name: getattr(given, field.name) for field in fields(DaemonOptions)})
    if leaves_table_open(given):
        # Unlike an explicit --dont-release-ipvs, the packages' default leaves `omega` in effect.
        options = replace(options, keep_table=packaged, runs_omega=packaged or options.runs_omega)
    if packaged and options.state_directory is None:
        options = replace(options, state_directory=str(directory / "state"))
    if packaged and options.control is None:
        # The path of a socket is limited to 107 bytes, which a directory of pytest can exceed.
        run_directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="ka-"))
        options = replace(options, control=f"{run_directory}/control")
    return options


def leaves_table_open(given: DaemonOptions | None) -> bool:
    """Tell whether the test does not say what a stop does to the table."""
    return given is None or (isinstance(given, Options) and given.keep_table is None)
