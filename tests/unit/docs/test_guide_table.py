"""The table in `tests/README.md` leads from every guide to tests that exist."""

import re

from manual import ROOT

TABLE = (ROOT / "tests/README.md").read_text().partition("## From a guide")[2].partition("\n## ")[0]


def test_every_guide_has_a_row():
    guides = {page.name for page in (ROOT / "docs/how-to").glob("*.md")}
    assert set(re.findall(r"how-to/([\w-]+\.md)", TABLE)) == guides


def test_the_rows_name_existing_tests():
    named = re.findall(r"`(\w+/[\w/.]*)`", TABLE)
    assert named
    assert [name for name in named if not (ROOT / "tests" / name).exists()] == []
