"""Each link into the manual that this version or the last release prints leads to a page and its anchor."""

import re
from functools import cache
from pathlib import Path

import pytest
from releases import recorded_names
from releases.links import printed_links

ROOT = Path(__file__).parents[3]


@cache
def anchors(page):
    text = re.sub(r"(?s)```.*?```", "", page.read_text())
    return {
        re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
        for heading in re.findall(r"(?m)^#+ (.*)", text)
    }


def is_broken(link):
    name, _, anchor = link.partition("#")
    page = ROOT / "docs" / name
    return not page.exists() or (bool(anchor) and anchor not in anchors(page))


@pytest.mark.slow
def test_the_links_of_this_version_lead_somewhere():
    links = printed_links(ROOT)
    assert {"pools.md#guards", "toa.md", "problems.md#no_server"} <= set(links)
    assert list(filter(is_broken, links)) == []


def test_the_links_of_the_last_release_lead_somewhere():
    assert list(filter(is_broken, recorded_names("links.txt"))) == []


def test_a_missing_page_or_anchor_is_noticed():
    assert is_broken("pool.md")
    assert is_broken("pools.md#guard")
