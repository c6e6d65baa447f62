"""Read the configuration that the daemon runs. Its files may have been edited, refused or undone since."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import NamedTuple

from keepalive_py.client.blocking import Client
from keepalive_py.config.build import Loaded
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import read_recorded
from keepalive_py.daemon.reload.private_files import path_of, private_file
from keepalive_py.errors import KeepaliveError
from keepalive_py.sources.capture import ConfigSnapshot


class Reading(NamedTuple):
    """The result of `read_running`.

    - `files_differ`: the files on the disk no longer have the text that runs.
    - `warning`: set if the daemon's text could not be fetched. `loaded` then comes from the files, and
      may not be what runs.
    """

    loaded: Loaded
    files_differ: bool = False
    warning: str = ""


def read_running(options: Options, control: str, digest: str) -> Reading:
    """Parse the configuration that the daemon at the socket `control` runs.

    `options` name the daemon's files, and `digest` is the hash of the running text, from its status. If the
    files have that hash, they are used. Otherwise the daemon is asked for its copy.
    """
    loaded, files = read_recorded(options, capture=None, known=None)
    if files.digest == digest:
        return Reading(loaded)
    try:
        running, directory = _fetch_snapshot(control)
    except (KeepaliveError, OSError) as error:
        why = str(error).partition("\n")[0]
        return Reading(loaded, warning=f"the files may differ from what runs, which cannot be read: {why}")
    with contextlib.chdir(directory):
        loaded, _ = read_recorded(options, capture=running, known=None)
    return Reading(loaded, files_differ=_written(files) != _written(running))


def _fetch_snapshot(control: str) -> tuple[ConfigSnapshot, str]:
    """Return the daemon's copy of its configuration, and the directory in which its relative paths start."""
    # The text contains secrets, so it does not pass the API. The daemon writes it into a private file beside
    # its socket, which the token names.
    with private_file(control) as token:
        reply = Client(control).post("/v1/config/copy", token=token)
        content = Path(path_of(control, token)).read_bytes()
    return ConfigSnapshot.from_json(json.loads(content)), reply["directory"]


def _written(snapshot: ConfigSnapshot) -> list[bytes | str]:
    """Return the texts that the operator has written, for a comparison of two snapshots.

    The paths are left out, because they can be relative. A template counts with its inputs, not its output.
    """
    if snapshot.inputs is None:
        return list(snapshot.texts.values())
    included = (text for path, text in snapshot.texts.items() if path != snapshot.main)
    return [*snapshot.inputs.texts.values(), *included]
