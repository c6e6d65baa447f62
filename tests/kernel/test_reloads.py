"""The laws of tests/reloads, for the keywords that need IPVS."""

from lab.reloads.command import require_laws


def test_keywords_are_added_changed_and_removed() -> None:
    require_laws("keywords", "^ipvs$", "--ipvs")
