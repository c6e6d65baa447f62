"""contents.py DIRECTORY PREFIX [--wheels]: list the packages of a conda prefix, with their licences.

It writes DIRECTORY/CONTENTS, and copies the texts to DIRECTORY/licenses. --wheels adds those of this Python.
"""

import ensurepip
import json
import shutil
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

Entry = tuple[str, str, str, list[Path]]  # name, version, licence, texts
TEXTS = ("LICEN", "COPYING", "NOTICE")


def conda_packages(prefix: Path) -> Iterator[Entry]:
    for path in prefix.glob("conda-meta/*.json"):
        package = json.loads(path.read_text())
        texts = [*Path(package["extracted_package_dir"], "info/licenses").rglob("*")]
        texts += [prefix / name for name in package["files"] if name.startswith("share/licenses/")]
        yield package["name"], package["version"], package["license"], [*filter(Path.is_file, texts)]


def wheels() -> Iterator[Entry]:
    for each in metadata.distributions():
        fields = each.metadata
        classes = [
            text.split(" :: ")[-1] for text in fields.get_all("Classifier", []) if "License ::" in text
        ]
        licence = fields.get("License-Expression") or fields.get("License") or " AND ".join(classes)
        texts = [Path(file.locate()) for file in each.files or () if file.name.upper().startswith(TEXTS)]
        yield each.name, each.version, licence.partition("\n")[0], texts
    yield "pip", ensurepip.version(), "MIT", []  # for `python -m venv`; the wheel has its texts


def main() -> None:
    directory, prefix = map(Path, sys.argv[1:3])
    entries = [*conda_packages(prefix), *(wheels() if "--wheels" in sys.argv else ())]
    lines = []
    for name, version, licence, texts in sorted(entries, key=lambda entry: entry[0].lower()):
        if not licence:
            sys.exit(f"contents.py: {name} names no licence")
        lines.append(f"{name:24} {version:12} {licence}\n")
        for number, text in enumerate(sorted(texts), 1):
            (directory / "licenses" / name).mkdir(parents=True, exist_ok=True)
            shutil.copyfile(text, directory / "licenses" / name / f"{number}-{text.name}")
    (directory / "CONTENTS").write_text("".join(lines))


if __name__ == "__main__":
    main()
