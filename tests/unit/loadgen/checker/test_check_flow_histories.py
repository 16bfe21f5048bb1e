"""The checker takes a flow's steps from its records, and judges its stages, wakes and events."""

from __future__ import annotations

import copy

import msgspec
import pytest

from raytx.loadgen.checker.report import Invariant
from raytx.loadgen.clients.history import ClientCall, RecordedOperation
from raytx.loadgen.workloads.workload import Answer
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.wire.messages import FlowWait
from raytx.wire.records import Begun, Decided, FlowEnd, LoggedStep, Signalled, Staged, Woken
from unit.loadgen.checker.good_run import good_run

KEY = "k-0"
COMMITS = ["reserve", "authorize", "ship"]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return good_run(tmp_path_factory.mktemp("flow"))


def steps(*names):
    return [LoggedStep(name, "", "") for name in names]


def as_flow(original, script="first wait event by_event last", commits=COMMITS, late=""):
    """Rewrite one order of the good run as a flow with these records, some after its decision."""
    run = copy.deepcopy(original)
    txn = run.id_of[KEY]
    stored = run.log.stored
    records = {
        "first": Staged(txn, number=0, at_ms=0, answers=[], steps=steps("reserve", "authorize")),
        "wait": Staged(
            txn,
            number=1,
            at_ms=0,
            answers=[],
            steps=[],
            wait=FlowWait("review", item="", since_ms=0, until_ms=9),
        ),
        "event": Signalled(txn, "review", item="", body=b"", sender="", at_ms=0),
        "by_event": Woken(txn, 1, 0, by_event=True),
        "by_timeout": Woken(txn, 1, 0),
        "last": Staged(txn, number=2, at_ms=0, answers=[], steps=steps("ship")),
    }
    run.log.replace(Begun, txn, is_flow=True)
    run.log.replace(Decided, txn, commits=commits, flow=FlowEnd(performs=steps("notify")))
    at = run.log.of(Decided, txn)
    for index, words in ((at + 1, late), (at, script)):
        stored[index:index] = [StoredRecord(0, stored[at].at_ms, records[w]) for w in words.split()]
    stored[:] = [msgspec.structs.replace(one, sequence=n) for n, one in enumerate(stored, 1)]
    return run


@pytest.mark.parametrize(
    "script",
    [
        "first wait event by_event last",
        "event first wait by_event last",
        "first wait by_timeout last",
    ],
)
def test_a_correct_flow_history_is_accepted(original, script):
    report = as_flow(original, script).check()
    assert report.findings == {}
    assert report.counts["woken_by_event"] == ("by_event" in script)


@pytest.mark.parametrize(
    ("script", "late", "text"),
    [
        ("first wait event by_timeout last", "", "its event had arrived in time"),
        ("first wait by_event last", "", "it has no event"),
        ("first wait by_timeout by_timeout last", "", "does not sleep"),
        ("first wait last", "", "or the flow sleeps"),
        ("first first wait by_timeout last", "", "not the next one"),
        ("first wait event event by_event last", "", "already stored"),
        ("first wait by_timeout last", "event", "already COMMITTING"),
        ("first wait by_timeout", "", "no record of its flow has the step"),
    ],
)
def test_illegal_records_are_found(original, script, late, text):
    report = as_flow(original, script, late=late).check()
    assert text in report.findings[Invariant.LEGAL].first.text


def test_an_abandoned_step_must_not_commit(original):
    report = as_flow(original, commits=COMMITS[:2]).check()
    assert "without this step" in report.findings[Invariant.ATOMIC].first.text


@pytest.mark.parametrize(("commits", "is_right"), [(COMMITS[:2], True), (COMMITS, False)])
def test_only_an_abandoned_step_may_be_rolled_back(original, commits, is_right):
    run = as_flow(original, commits=commits)
    run.spoil_row("shipping", KEY, "ship", state="ROLLED_BACK")
    assert (Invariant.ATOMIC not in run.check().findings) is is_right


@pytest.mark.parametrize(
    ("wake", "outcome", "code", "is_right"),
    [
        ("event by_event", Answer.COMMITTED, "", True),
        ("by_timeout", Answer.COMMITTED, "", False),
        ("by_timeout", Answer.REJECTED, "E_TOO_LATE", True),
        ("event by_event", Answer.REJECTED, "E_TOO_LATE", False),
        ("by_timeout", Answer.UNKNOWN, "", True),
        ("event by_event", Answer.UNKNOWN, "", True),
    ],
)
def test_the_sender_of_an_event_gets_the_right_answer(original, wake, outcome, code, is_right):
    run = as_flow(original, f"first wait {wake} last")
    run.history.signals.append(
        RecordedOperation(
            "driver",
            ClientCall.SIGNAL,
            KEY,
            saga="",
            asked={},
            invoked_ms=1,
            outcome=outcome,
            transaction="",
            code=code,
        )
    )
    assert set(run.check().findings) == (set() if is_right else {Invariant.KEPT})
