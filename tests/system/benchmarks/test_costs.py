"""The costs that need no server can be measured; each measurement checks its own work."""

from pathlib import Path

import pytest

from benchmarks import costs


@pytest.mark.parametrize(
    ("name", "scale", "expected"),
    [
        ("listing", 0.005, "per million transactions, scaled from 512"),
        ("deploy-check", 0.0002, "per 100,000 open orders, scaled from 4"),
        ("tracing", 0.0004, "sampled (12 spans)"),
        ("load-check", 0.0002, "KB per order"),
    ],
)
def test_a_cost_is_measured_and_its_data_is_removed(
    name: str, scale: float, expected: str, tmp_path: Path
) -> None:
    assert expected in costs.measure(name, tmp_path, scale)
    assert not list(tmp_path.iterdir())
