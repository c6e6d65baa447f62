"""The conffiles of the Debian package, as 0.8.0 has released them, and the files that are none.

Do not change a conffile, not even a comment. If the operator has edited it too, dpkg asks which version to
keep, and an upgrade without a terminal fails. The files that operators edit may change: the Debian package
has them as models, and rpm and the archive keep an edited file without a question.
"""

import hashlib
from pathlib import Path

MODELS = ("/etc/default/keepalive-py", "/etc/keepalive_py/toa.conf")
RELEASED = {  # SHA-256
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
