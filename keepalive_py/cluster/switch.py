"""Have the daemon reload the shared files of this node.

A *rollout* brings a new *version* of these files to one node after the other. Each node runs it on *trial*,
and undoes it if it harms clients.
"""

from __future__ import annotations

from keepalive_py.control.backend import Configurations
from keepalive_py.control.reloads import Reload, ReloadRequest

__all__ = ["FileSwitch"]


class FileSwitch:
    """The rollout's access to the daemon's reloads.

    A version can change the `cluster` block, and the reload then replaces all other objects of the cluster.
    This object stays, so it keeps what their successors need in order to finish the trial:

    - `reload` is the reload that was submitted for the last version.
    - `is_installed` says whether that reload has written the version's files. `trials` sets it.
    """

    def __init__(self, configuration: Configurations) -> None:
        self.configuration = configuration
        self.reload: Reload | None = None
        self.is_installed = False

    def submit(self, request: ReloadRequest) -> None:
        self.is_installed = False
        self.reload = self.configuration.submit(request)

    def generation(self) -> int:
        """Return the number of the running configuration; 0 if it is not saved."""
        return self.configuration.reload_state().generation
