"""An exception in any part of a schedule is a finding."""

from unittest.mock import patch

import pytest

from raytx.errors import InvariantViolation
from raytx.testing.simulation.callers.operator import SimulatedOperator
from raytx.testing.simulation.checks import invariants
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.stores.storage import JournalStores
from simulation.planted import assert_found


@pytest.mark.parametrize(
    ("owner", "name", "error"),
    [
        (SimulatedOperator, "_act", ValueError("in a fault")),
        (SimulatedCluster, "thaw", AssertionError("while healing")),
        (JournalStores, "read_service", KeyError("while settling")),
        (invariants, "_answers", InvariantViolation("in a final check")),
    ],
)
def test_an_exception_is_reported_with_its_schedule(owner, name, error) -> None:
    bug = patch.object(owner, name, side_effect=error)
    assert_found(bug, f"raised {type(error).__name__}: {error}", transactions=1, acts=1)
