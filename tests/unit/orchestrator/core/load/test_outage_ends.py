from types import SimpleNamespace

import pytest

from raytx.orchestrator.core.load.outage_ends import OutageEnds
from raytx.orchestrator.core.policy import outages
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.trouble import Trouble
from raytx.wire.messages import Kind, Reply, Status
from raytx.wire.reasons import Reason
from raytx.wire.step_names import StepKind

LATE_MS = 10**6


class Outage:
    """A service whose operation "delete" calls a provider, and whose operation "note" does not."""

    def __init__(self):
        self.call = SimpleNamespace(now_ms=0)
        self.open = SimpleNamespace(by_id={})
        self.ends = OutageEnds(self.call, lambda *_: None, {("cloud", "delete")})

    def order(self, operation="delete"):
        step = SimpleNamespace(
            name="step", service="cloud", operation=operation, kind=StepKind.HANDLER
        )
        progress = StepProgress(step, kind=Kind.ROLLBACK)
        txn = SimpleNamespace(steps={"step": progress}, trouble=Trouble(), progress=progress)
        self.open.by_id[len(self.open.by_id)] = txn
        return txn

    def fail(self, txn, pause_ms_min=0):
        txn.progress.attempt += 1
        txn.progress.set_timer(LATE_MS)
        txn.trouble.note_outage("step", Kind.ROLLBACK, txn.progress.attempt)
        self.ends.note_failure(txn, "cloud", pause_ms_min)
        return txn

    def answer(self, at_ms, operation="delete", kind=Kind.PREPARE, status=Status.YES):
        self.call.now_ms = at_ms
        self.ends.on_reply(self.order(operation), Reply("", "step", kind, 1, status), self.open)


def test_early_retries_are_spaced_and_obey_the_delay_that_a_provider_asked_for():
    outage = Outage()
    waiters = [outage.fail(outage.order(), pause_ms) for pause_ms in (0, 0, 9_000, 2 * LATE_MS)]
    outage.answer(5_000)
    assert [txn.progress.due_ms for txn in waiters] == [5_000, 5_005, 9_000, LATE_MS]


@pytest.mark.parametrize(
    "answer",
    [
        {"at_ms": outages.OUTAGE_MS_MIN - 1},
        {"at_ms": 5_000, "operation": "note"},
        {"at_ms": 5_000, "kind": Kind.COMMIT, "status": Status.ACK},
        {"at_ms": 5_000, "status": Status.NO},
    ],
    ids=["a blip", "no provider", "no call", "a breaker's refusal"],
)
def test_only_a_success_of_the_provider_ends_an_outage(answer):
    outage = Outage()
    waiter = outage.fail(outage.order())
    outage.answer(**answer)
    assert waiter.progress.due_ms == LATE_MS


def test_an_attempt_under_way_keeps_its_timeout():
    outage = Outage()
    waiter = outage.fail(outage.order())
    waiter.progress.attempt += 1
    outage.answer(5_000)
    assert waiter.progress.due_ms == LATE_MS


def test_an_order_that_fails_alone_is_retried_early_only_once_a_minute():
    outage = Outage()
    waiter = outage.fail(outage.order())
    outage.answer(5_000)
    outage.fail(waiter)
    outage.answer(10_000)
    assert waiter.progress.due_ms == 5_000 + outages.EARLY_EVERY_MS


@pytest.mark.parametrize(
    ("fields", "ends"),
    [
        ({"reason_code": Reason.PASSING_ERROR}, True),
        ({"reason_code": Reason.OTHER}, False),
        ({"reason_code": Reason.PASSING_ERROR, "is_set_aside": True}, False),
        ({"reason_code": Reason.PASSING_ERROR, "execution": 1}, False),
    ],
    ids=["an outage", "a bug", "a rate limit", "a conflict"],
)
def test_only_the_pause_after_an_outage_may_end_early(fields, ends):
    reply = Reply("", "step", Kind.PREPARE, 1, Status.ERROR, "E_SERVICE_ERROR", **fields)
    assert outages.ends_with_outage(reply) == ends
