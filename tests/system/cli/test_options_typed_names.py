"""The tests of `options.py` that need processes, sockets or real time."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from system.deploy.small_deployment import SmallDeployment
from unit.cli.options_typed_names_fixtures import (
    data,  # noqa: F401 - a fixture
    run,
)


@pytest.fixture(scope="module")
def running(data: Path) -> Iterator[Path]:
    deployment = SmallDeployment(data)
    yield data
    deployment.stop()


WITH_FILTERS = ["list", "watch --for 0.1", "retry --dry-run", "cancel", "cancel --yes --json"]


@pytest.mark.parametrize("command", WITH_FILTERS)
@pytest.mark.parametrize(
    ("option", "exit_code", "told"),
    [
        ("--flow=place_orders", 2, "no 'place_orders' in this app; did you mean place_order?"),
        ("--service=mailroom", 2, "no 'mailroom' in this app; there are inventory"),
        ("--code=OUT_OF_STOK", 0, "has the code 'OUT_OF_STOK'; did you mean OUT_OF_STOCK?"),
    ],
)
def test_every_command_with_filters_reports_an_unknown_name(
    running: Path, command: str, option: str, exit_code: int, told: str
) -> None:
    result = run(*command.split(), option, "--data", running)
    assert result.exit_code == exit_code, result.stderr
    assert told in result.stderr, result.stderr


@pytest.mark.parametrize("command", WITH_FILTERS)
def test_a_known_name_without_matches_causes_no_warning(running: Path, command: str) -> None:
    filters = ["--flow", "Return_Items", "--service", "PAYMENT", "--code", "out_of_stock"]
    result = run(*command.split(), *filters, "--data", running)
    assert result.exit_code == 0
    assert result.stderr == ""


@pytest.mark.parametrize("command", WITH_FILTERS)
def test_no_command_reports_the_code_of_a_parked_step_as_unknown(
    running: Path, command: str
) -> None:
    assert "has the code" not in run(*command.split(), "--code=stuck", "--data", running).stderr
