"""Watch files whose first line is a number, for `track_file` and FILE_CHECK.

- `inotify`: file events of the kernel (inotify(7)), through ctypes.
- `sources.path_entries`: the directory entries that a path depends on, including symbolic links.
- `reading`: one reading of a file, with its creation and the watches of its directories.
- `watch`: all files of a configuration on an asyncio loop.
- `component`: the checks that depend on files.

As in keepalived, a file is read after it was closed by a writer, created, renamed or deleted. keepalived
refuses files for which the kernel reports no events (pseudo file systems, or inotify's limits are reached);
here they are read every second, and a warning is logged.
"""

from __future__ import annotations

from keepalive_py.track_file.watch import Watch

__all__ = ["Watch"]
