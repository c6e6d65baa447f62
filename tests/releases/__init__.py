"""What each release has promised: a directory with its public names and the data that it stored.

`record COMMIT` adds one. Never edit those directories: a name that is lost gets an alias.
"""

from pathlib import Path

HERE = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in HERE.glob("*/state"))
LAST_RELEASE = "22a717c"
CLUSTER_RELEASES = [release for release in RELEASES if (HERE / release / "etcd.json").exists()]


def recorded_names(release, file="names.txt"):
    return set((HERE / release / file).read_text().splitlines())
