"""The check that a transaction which is reported as applied has reached every ledger."""

from unittest.mock import Mock

import pytest

from raytx.wire.records import Decided, Decision
from simulation.engine.cluster import CheckedCluster


@pytest.mark.parametrize(("charge", "fails"), [("COMMITTED", False), ("ROLLED_BACK", True)])
def test_a_saga_with_replaced_steps_needs_only_its_prepared_steps_to_commit(charge, fails):
    states = {"charge.r1": charge, "receipt": "DONE"}
    decided = Decided("order", Decision.COMMIT, 0, outline="charge.r1@cards", commits=[*states])
    cluster = Mock(decisions={"order": decided}, applied={}, app=Mock(by_service=["cards"]))
    cluster.stores.history_of.return_value = [Mock(step=one, state=states[one]) for one in states]
    CheckedCluster.check_applied(cluster, "order")
    assert cluster.violation.called == fails
