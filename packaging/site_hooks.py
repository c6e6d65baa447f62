"""Hooks of MkDocs, which make a site of pages that are written for GitHub.

The site has docs/ at its root, and beside these pages the changelog, the benchmarks and the examples.
"""

import posixpath
import re
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).parents[1]
LINK: Final = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
NUMBERED_ITEM: Final = re.compile(r"(?m)^\d\. .*\n(?:(?:   .*)?\n)+")


def on_config(config: MkDocsConfig) -> None:
    """Give headings the anchors that they have on GitHub, which keeps the dashes of an option."""

    def anchor(heading: str, separator: str) -> str:
        return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", separator)

    config.mdx_configs["toc"]["slugify"] = anchor


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the changelog, the benchmarks, the examples, and a page for each of their directories."""
    for page in ("CHANGELOG.md", "bench/README.md", "examples/README.md"):
        files.append(File.generated(config, page, abs_src_path=str(ROOT / page)))
    for directory in filter(Path.is_dir, (ROOT / "examples").glob("*")):
        name, readme = directory.relative_to(ROOT).as_posix(), directory / "README.md"
        text = readme.read_text(encoding="utf-8") if readme.exists() else f"# {name}\n"
        text += "\n## Files\n\n"
        for path in sorted(directory.rglob("*")):
            inner = path.relative_to(directory).as_posix()
            if path.is_file() and path != readme and not re.search(r"(^|/)(\.|__)", inner):
                files.append(File.generated(config, f"{name}/{inner}", abs_src_path=str(path)))
                text += f"- [`{inner}`]({inner})\n"
        files.append(File.generated(config, f"{name}/README.md", content=text))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Adapt links to the layout of the site, and indent lists by the four spaces of Python-Markdown."""
    on_site = posixpath.dirname(page.file.src_uri)
    in_repository = on_site if page.file.generated_by else "docs"

    def relocate(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(in_repository, link[0]))
        if (ROOT / target).is_dir():
            target += "/README.md"
        return posixpath.relpath(target.removeprefix("docs/"), on_site or ".")

    def indent(item: re.Match[str]) -> str:
        end = "\n" if "\n\n" in item[0] else ""  # after a second paragraph, the next item needs a blank line
        return re.sub("(?m)^   ", "    ", item[0]) + end

    return LINK.sub(relocate, NUMBERED_ITEM.sub(indent, markdown))
