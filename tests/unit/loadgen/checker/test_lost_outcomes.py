"""A report of lost decisions is compared with the outcomes that callers received."""

from __future__ import annotations

import pytest

from raytx.loadgen.checker.lost_outcomes import Failover, settle_losses
from raytx.loadgen.clients.history import ClientCall, History, RecordedOperation
from raytx.loadgen.workloads.workload import Answer
from raytx.storage.place import Loss

RIGHT = Loss(at_ms=300, kept_ms=120, turns=9, decisions=2, is_counted=True)
ENDED_MS = {"missing before": 50, "kept": 110, "gone": 150, "decided again": 160, "waited": 400}
DECIDED_MS = {"kept": 110, "decided again": 350, "waited": 390}


def settle(*losses):
    operations = [
        RecordedOperation(
            "driver",
            ClientCall.SUBMIT,
            key,
            "order",
            {},
            invoked_ms=1,
            outcome=Answer.COMMITTED,
            transaction=key,
            code="",
            ended_ms=ended_ms,
        )
        for key, ended_ms in ENDED_MS.items()
    ]
    (found,) = settle_losses(History(operations), DECIDED_MS, [Failover(100, 200)], losses)
    return found, [one.key for one in operations if one.outcome is Answer.UNKNOWN]


def test_only_outcomes_lost_in_a_failover_are_excused():
    assert settle(RIGHT) == ((2, 2, ""), ["gone", "decided again"])


def test_a_decision_may_be_lost_before_its_caller_receives_it():
    assert not settle(RIGHT._replace(decisions=3))[0].problem


@pytest.mark.parametrize(
    "wrong",
    [{"decisions": 1}, {"decisions": 4}, {"is_counted": False}, {"kept_ms": 155}, {"at_ms": 99}],
)
def test_a_wrong_report_is_caught(wrong):
    assert settle(RIGHT._replace(**wrong))[0].problem


def test_a_hidden_loss_is_caught():
    assert settle()[0].problem == "callers lost 2 outcomes, but 0 decisions are reported"
