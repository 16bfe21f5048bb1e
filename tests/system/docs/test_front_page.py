"""The README's first example, which needs PostgreSQL."""

import re

import pytest

from integration.user_programs import run
from manual import EXAMPLES, OUTPUTS, write_examples

pytestmark = pytest.mark.usefixtures("postgres_installed")


def test_it_commits_and_aborts_in_two_databases(tmp_path):
    (tmp_path / "two_banks.py").write_text(EXAMPLES["two_banks"])
    assert run(tmp_path, "two_banks.py") == OUTPUTS["two_banks"]


@pytest.mark.slow
def test_it_passes_a_strict_test(tmp_path):
    write_examples(tmp_path)
    (tmp_path / "bank.sql").write_text(re.search('SCHEMA = "(.*)"', EXAMPLES["two_banks"])[1])
    options = "--app", "two_banks:app", "--schema", "bank.sql", "--strict"
    run(tmp_path, "-m", "raytx.cli.main", "test", *options)
