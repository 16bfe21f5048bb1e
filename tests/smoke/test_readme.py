"""The manual's travel agency in the in-process mode, in an empty directory."""

from __future__ import annotations

from pathlib import Path

from integration.user_programs import run
from manual import OUTPUTS, write_examples


def test_the_travel_agency_prints_the_same_output_twice(tmp_path: Path, monkeypatch) -> None:
    """The script imports agency.py and booking.py."""
    monkeypatch.setenv("RAYTX_IN_PROCESS", "1")
    write_examples(tmp_path)
    assert run(tmp_path, "trip.py") == OUTPUTS["trip"]
    assert run(tmp_path, "trip.py") == OUTPUTS["trip"]
