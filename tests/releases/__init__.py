"""What each release has stored, and the public names and links of the last one.

`record COMMIT` adds a directory. Never edit stored data. Remove a name only with a step in the changelog.
"""

from pathlib import Path

HERE = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in HERE.glob("*/state"))
LAST_RELEASE = "016ce1d"
LAST_VERSION = "0.12.0"
CLUSTER_RELEASES = [release for release in RELEASES if (HERE / release / "etcd.json").exists()]
BEFORE_UPGRADES_IN_PLACE = "a174b72"  # 0.11.0, which needs a restart
# Fields that all replies have lost. Each has a step in docs/upgrade.md.
REMOVED_FIELDS = (".seen_edits", ".version_takes_several")


def recorded_names(file="names.txt"):
    names = (HERE / LAST_RELEASE / file).read_text().splitlines()
    return {name for name in names if not name.endswith(REMOVED_FIELDS)}
