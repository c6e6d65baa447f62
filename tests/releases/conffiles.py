"""The configuration files of the packages (dpkg's conffiles, rpm's %config), as 0.8.0 has released them.

Do not change these files, not even a comment. If the operator has edited one too, dpkg asks which version to
keep, and an upgrade without a terminal fails. Explain an option in the manual, and give a new one its default
in the code.
"""

import hashlib
from pathlib import Path

RELEASED = {  # SHA-256
    "/etc/default/keepalive-py": "71d6bf27fdb1731a8fba08c986ef69d49e5de164e67a6967d5e73f56bb58c17f",
    "/etc/keepalive_py/toa.conf": "4e9af80218152c818b1b82a5115b3318d5676d1bdf2c79650999dcf5c0ec75eb",
    "/etc/keepalived/keepalived.conf.example": (
        "0b3534bdce8d7a5ed617b1c3ee38fbe11ff25626ccba3e6c6d8265053a070314"
    ),
    "/etc/logrotate.d/keepalive-py": "581a7b6d00561216a8cc1e724cd850bb3d0a495eb6c494dbd6773aeb6da11e2f",
}


def digests_below(tree: Path) -> dict[str, str]:
    """Return the digest of each file in the /etc of a tree, by its installed path."""
    return {
        f"/{file.relative_to(tree)}": hashlib.sha256(file.read_bytes()).hexdigest()
        for file in (tree / "etc").rglob("*")
        if file.is_file() and not file.is_symlink()
    }
