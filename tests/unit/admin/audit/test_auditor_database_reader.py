"""The audit's copy of a database's rows."""

import tempfile
from contextlib import ExitStack

import pytest

from raytx.admin.audit import auditor


def no_folder():
    raise FileNotFoundError("No usable temporary directory found")


@pytest.mark.parametrize("is_read_only", [False, True])
def test_many_rows_are_copied_even_on_a_read_only_machine(monkeypatch, is_read_only):
    monkeypatch.setattr(auditor, "IN_MEMORY_BYTES_MAX", 10)
    if is_read_only:
        monkeypatch.setattr(tempfile, "_gettempdir", no_folder)
    with ExitStack() as stack:
        assert list(auditor._copied(range(100), int, stack)) == list(range(100))
