"""A guide is short. Move a rule for a rare case to the text of its keyword, option or problem."""

from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
MAX_WORDS = 1500
READ_THROUGH = {"concepts", "first-service", "first-cluster", "runbook"}
NO_GUIDES = {
    "architecture", "commands", "development", "kernel", "measurements", "problems",
    "reference", "reference-api", "reference-differences", "reference-kit", "reference-library", "upgrade",
}  # fmt: skip


def test_no_guide_has_more_than_its_words():
    too_long = {page.stem for page in DOCS.glob("*.md") if len(page.read_text().split()) > MAX_WORDS}
    assert too_long - READ_THROUGH - NO_GUIDES == set()


def test_the_commands_and_the_changelog_stay_short():
    assert len((DOCS / "commands.md").read_text().split()) <= 20_000
    assert len((DOCS.parent / "CHANGELOG.md").read_text().split()) <= 6_000
