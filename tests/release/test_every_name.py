"""Programs written for the first release still run: imports, arguments, fields and methods."""

from __future__ import annotations

from pathlib import Path

import pytest

from integration.shop import running
from raytx.orchestrator import Settings
from release import every_name


def test_a_service_can_be_tested_on_its_own() -> None:
    every_name.drive_one_service()


def test_errors_and_settings_keep_their_released_names() -> None:
    every_name.name_the_errors()


def test_sagas_pass_the_testing_tools() -> None:
    every_name.prove()


@pytest.mark.slow
def test_transactions_can_be_submitted_and_operated_on(head: None, tmp_path: Path) -> None:
    with running(tmp_path / "data", "release.every_name:app", Settings(shards=2)):
        every_name.place(tmp_path / "data", "release.every_name:app")
