"""Texts that are written for people, and that the daemon also recognizes. Pure.

Saved configurations and operators' copies of a template contain these texts, and no other field carries the
same information. So the texts are a stored format, and their wording must not change.

A template is rendered with a file of *values* to give a configuration (see `sources/`).
"""

from __future__ import annotations

from typing import Final

__all__ = ["DEFAULT_MARKER", "KNOWN_KEYS_MARKER"]

# A template appends this comment to a line if the values lack the setting and the template has used its
# default. cluster.conf.j2 does so for `protocol`, in the line below `virtual_server`. A reload looks for the
# comment to detect a forgotten protocol (`daemon/reload/absences.py`). The template contains the text
# literally.
DEFAULT_MARKER: Final = "  # by default"

# The warning about an unknown key in the values lists the known keys after this text, but only if the unknown
# key resembles none of them. `sources/rendered.py` then takes the key for one of the operator's own and not
# for a typo.
KNOWN_KEYS_MARKER: Final = "the keys are"
