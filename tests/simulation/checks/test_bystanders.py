"""The simulator reports an order that aborts because of another one's trouble."""

from types import ModuleType, SimpleNamespace
from unittest.mock import patch

import pytest

from raytx.orchestrator.core.locks.held_keys import HeldKeys
from raytx.orchestrator.core.policy import holds
from raytx.testing import Options
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.schedule import Run
from raytx.wire.records import Begun, Decided, Decision
from raytx.wire.stored_messages import reason_in
from simulation import transfers, waiters
from simulation.engine.checks.bystanders import lost_work
from simulation.generated import BLOCK
from simulation.seed_search import Schedules, find_bug

_NEVER_WAITS = HeldKeys, "screen", lambda _self, _txn, _progress, reply: reply
_NEVER_REWINDS = holds, "on_uncaught_refusal", lambda *_, **__: None


def loads_of(workload: ModuleType) -> Schedules:
    def run(block: int) -> Run:
        options = Options(transactions=4, first_example=BLOCK * block, delay_ms=10)
        return workload.simulator().run(block, options)

    return run


@pytest.mark.parametrize(
    ("bug", "text"),
    [
        (_NEVER_WAITS, "has no caller, but was aborted with E_HELD"),
        (_NEVER_WAITS, "without any fault, the good order"),
        (_NEVER_REWINDS, "a deadlock"),
    ],
)
def test_a_planted_bug_is_found(bug: tuple, text: str) -> None:
    run = find_bug(patch.object(*bug), loads_of(transfers), text)
    assert run.violation.guarantee == Guarantee.SPARED


def test_a_waiter_that_never_steps_aside_is_found() -> None:
    bug = patch.object(holds, "allows_stepping_aside", return_value=False)
    assert "without any fault, the good order" in find_bug(bug, loads_of(waiters)).violation.text


@pytest.mark.parametrize(
    ("code", "message", "step", "is_lost"),
    [
        ("DECLINED", "", "charge", False),
        ("E_CANCELLED", "cancelled on request", "", False),
        ("E_TIMEOUT", "timed out while step 'charge' waited", "charge", False),
        ("E_TIMEOUT", "not decided within 30000 ms", "", True),
        ("E_TIMEOUT", "transaction t held locks for 60000 ms", "charge", True),
        ("E_SERVICE_UNAVAILABLE", "", "charge", True),
        ("E_SERVICE_UNAVAILABLE", "the flow's own Abort", "", False),
        ("E_FLOW_FAILED", "the flow raised KeyError", "", True),
    ],
)
def test_only_listed_reasons_may_end_work_without_a_caller(code, message, step, is_lost) -> None:
    begun = Begun(
        "t",
        "key",
        fingerprint=b"",
        flow="transfer",
        version=1,
        input=b"",
        began_ms=0,
        deadline_ms=0,
        duration_ms=0,
        is_flow=True,
        start_ms=1,
    )
    decided = Decided(
        "t",
        Decision.ABORT,
        at_ms=0,
        code=code,
        message=message,
        step=step,
        reason_code=reason_in(message),
    )
    records = [SimpleNamespace(sequence=n, record=one) for n, one in enumerate((begun, decided))]
    assert any(lost_work(SimpleNamespace(flows={}), records)) is is_lost
