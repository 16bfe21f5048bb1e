"""The audit's rules for lock rows, flows and after-abort steps, on correct and on broken data."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from pydantic import BaseModel

from raytx import App, Flow, Saga, SerializableService, Service, Step, Tx
from raytx.admin.audit.auditor import STALE_LOCK_MS_MAX, AuditReport, audit_snapshots
from raytx.application.participant import LedgerRow, LockedStep
from raytx.cli.audit import audit_text
from raytx.wire.messages import FlowWait
from raytx.wire.records import (
    Begun,
    Decided,
    Decision,
    FlowEnd,
    FlowRecords,
    LoggedStep,
    Staged,
    StepAnswer,
    StoredTransaction,
    TransactionState,
)
from unit.admin.fake_stores import BEGAN_MS, FakeLedger, FakeLog, History, found, id_of

EXECUTION = 7


class Nothing(BaseModel):
    pass


class Wallet(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_add(self, state: Any, request: Nothing) -> Nothing:
        return request


class Carrier(Service):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def prepare_book(self, state: Any, request: Nothing) -> Nothing:
        return request

    def commit_book(self, state: Any, request: Nothing, result: Nothing) -> None: ...

    def rollback_book(self, state: Any, request: Nothing, result: Nothing) -> None: ...

    def perform_tell(self, state: Any, request: Nothing) -> Nothing:
        return request


async def never_run(tx: Tx, data: Nothing) -> None:
    raise AssertionError("the audit reads a flow's records")


SERVICES = [Wallet(name="north"), Wallet(name="south"), Carrier(name="post"), Carrier(name="van")]
SORRY = Step(name="sorry", service="post", operation="tell", request=dict, after_abort=True)
TRANSFER = Saga(
    name="transfer",
    input=Nothing,
    steps=[
        Step(name="take", service="north", operation="add", request=dict),
        Step(name="give", service="south", operation="add", request=dict),
    ],
)
BOOK = Step(name="book", service="post", request=dict, compensation="cancel")
SEND = Saga(name="send", input=Nothing, steps=[BOOK, SORRY])
SHIP = Flow(name="ship", input=Nothing, run=never_run, services=SERVICES, steps=[SORRY])
APP = App(services=SERVICES, flows=[TRANSFER, SEND, SHIP])
OPERATIONS = {"take": "add", "give": "add", "sorry": "tell"}

# The post refuses, the van accepts, and the flow sleeps
STAGES = [
    Staged(
        transaction="", number=0, at_ms=1, answers=[], steps=[LoggedStep("book", "post", "book")]
    ),
    Staged(
        transaction="",
        number=1,
        at_ms=2,
        answers=[StepAnswer("book", code="FULL")],
        steps=[LoggedStep("book.2", "van", "book")],
    ),
    Staged(
        transaction="",
        number=2,
        at_ms=3,
        answers=[StepAnswer("book.2")],
        steps=[],
        wait=FlowWait("approval", item="", since_ms=3, until_ms=99),
    ),
]
END = FlowEnd([], [LoggedStep("add", "north", "add")], [LoggedStep("tell", "post", "tell")])
SHIPPED = "van:book.2=COMMITTED north:add=COMMITTED post:tell=DONE"


class Case:
    """One transaction, and rows written as `service:step=STATE`; OLD is a superseded lock row."""

    def __init__(self, saga: str, state: str, rows: str, stages: int = len(STAGES)) -> None:
        self.log = FakeLog()
        self.app = APP
        self.earlier = self.log
        self.ledgers = {service.name: FakeLedger() for service in SERVICES}
        is_flow = saga == "ship"
        sleeping = is_flow and state == "preparing" and stages == len(STAGES)
        self.log.summaries.append(History().summary(1, state, flow=saga, sleeping=sleeping))
        decided = None if state == "preparing" else Decided(id_of(1), Decision.ABORT, 5)
        if state.startswith("commit"):
            decided = Decided(id_of(1), Decision.COMMIT, 5, execution=EXECUTION)
            decided = replace(decided, commits=["book.2", "add"], flow=END) if is_flow else decided
        after_abort = (LoggedStep("sorry", "post", "tell"),) if is_flow else ()
        self.log.records[id_of(1)] = StoredTransaction(
            Begun(
                id_of(1),
                "key",
                fingerprint=b"",
                flow=saga,
                version=1,
                input=b"",
                began_ms=BEGAN_MS,
                deadline_ms=0,
                duration_ms=0,
                business_key="",
                traceparent="",
                is_flow=is_flow,
                after_abort=after_abort,
            ),
            TransactionState[state.upper()],
            decided,
            flow=FlowRecords(STAGES[:stages]) if is_flow else None,
        )
        for text in rows.split():
            self.add(text)

    def add(self, text: str, number: int = 1) -> None:
        service, step, state = text.replace("=", ":").split(":")
        operation = OPERATIONS.get(step, step.partition(".")[0])
        row = LedgerRow(
            id_of(number),
            step,
            operation,
            state,
            {},
            {},
            code="",
            message="",
            attempts=1,
            prepared_ms=BEGAN_MS,
            finished_ms=0,
        )
        if state in ("LOCKED", "OLD"):
            execution = EXECUTION - (state == "OLD")
            self.ledgers[service].locked.append(
                LockedStep(row, execution, position=0, locks={}, writes=[])
            )
        else:
            self.ledgers[service].stored.append(row)

    def audit(self) -> AuditReport:
        return audit_snapshots(self.app, self.earlier, self.ledgers, self.log)


@pytest.mark.parametrize(
    ("saga", "state", "rows"),
    [
        ("transfer", "preparing", "north:take=OLD south:give=LOCKED"),
        ("transfer", "committing", "north:take=COMMITTED south:give=LOCKED"),
        ("transfer", "committed", "north:take=COMMITTED south:give=COMMITTED"),
        ("transfer", "aborting", "north:take=ROLLED_BACK south:give=LOCKED"),
        ("transfer", "aborted", "north:take=ROLLED_BACK"),
        ("send", "committed", "post:book=COMMITTED"),
        ("send", "aborting", "post:book=ROLLED_BACK"),
        ("send", "aborted", "post:book=REFUSED post:sorry=DONE"),
        ("ship", "preparing", "van:book.2=PREPARED"),
        ("ship", "preparing", "van:book.2=PREPARED north:add=OLD south:add=LOCKED"),
        ("ship", "committing", "post:book=PREPARED van:book.2=PREPARED north:add=LOCKED"),
        ("ship", "aborting", ""),
        ("ship", "committed", SHIPPED),
        ("ship", "committed", f"post:book=ROLLED_BACK {SHIPPED}"),
        ("ship", "committed", f"south:add=ROLLED_BACK south:add.2=ROLLED_BACK {SHIPPED}"),
        ("ship", "aborted", "van:book.2=ROLLED_BACK north:add=ROLLED_BACK post:sorry=DONE"),
    ],
)
def test_correct_rows_pass(saga: str, state: str, rows: str) -> None:
    report = Case(saga, state, rows).audit()
    assert report.examples == []
    assert report.stale_locks == 0
    assert report.locks == rows.count("LOCKED") + rows.count("OLD")
    assert not any("missing rows" in text or "changed" in text for text in report.left_out)


@pytest.mark.parametrize(
    ("saga", "state", "rows", "check", "text"),
    [
        (
            "transfer",
            "committed",
            "north:take=COMMITTED south:give=LOCKED",
            "orphan_hold",
            "'give' at south has a lock row, but the transaction is COMMITTED",
        ),
        ("transfer", "committing", "north:take=LOCKED", "atomicity", "'give' at south has no row"),
        ("transfer", "committing", "north:take=LOCKED south:give=OLD", "atomicity", "has no row"),
        ("transfer", "preparing", "north:take=COMMITTED", "durability", "is not in the log"),
        ("transfer", "preparing", "north:take=ROLLED_BACK", "durability", "is not in the log"),
        ("transfer", "preparing", "north:take=PREPARED", "definition", "service is serializable"),
        ("send", "preparing", "post:book=LOCKED", "definition", "service is not serializable"),
        (
            "transfer",
            "aborting",
            "north:take=ROLLED_BACK north:take=LOCKED",
            "exactly_once",
            "also has a lock row",
        ),
        ("transfer", "aborted", "north:take=COMMITTED", "atomicity", "is ABORTED"),
        ("send", "aborted", "post:book=REFUSED", "atomicity", "'sorry' at post has no row"),
        ("send", "committed", "post:book=COMMITTED post:sorry=DONE", "atomicity", "'sorry'"),
        ("send", "preparing", "post:sorry=DONE", "durability", "'sorry'"),
        ("ship", "preparing", "", "atomicity", "the log has this step's yes vote"),
        ("ship", "preparing", "van:book.2=REFUSED", "atomicity", "yes vote"),
        (
            "ship",
            "preparing",
            "van:book.2=PREPARED van:book.3=PREPARED",
            "definition",
            "the log has no such step",
        ),
        ("ship", "preparing", "van:book.2=PREPARED north:add=ROLLED_BACK", "durability", "'add'"),
        ("ship", "committed", f"post:book=COMMITTED {SHIPPED}", "atomicity", "without this step"),
        ("ship", "committed", f"post:book=PREPARED {SHIPPED}", "orphan_hold", "never be released"),
        ("ship", "committed", f"south:add=COMMITTED {SHIPPED}", "atomicity", "'add' at south"),
        ("ship", "committed", f"post:sorry=DONE {SHIPPED}", "atomicity", "'sorry'"),
        ("ship", "committed", "van:book.2=COMMITTED post:tell=DONE", "atomicity", "'add' at north"),
        ("ship", "committed", "van:book.2=COMMITTED north:add=COMMITTED", "atomicity", "'tell'"),
        ("ship", "aborted", "van:book.2=ROLLED_BACK", "atomicity", "'sorry' at post has no row"),
        ("ship", "aborted", "post:sorry=DONE", "atomicity", "'book.2' at van has no row"),
    ],
)
def test_broken_rows_are_found(saga: str, state: str, rows: str, check: str, text: str) -> None:
    report = Case(saga, state, rows).audit()
    assert found(report) == {check: 1}
    assert text in report.examples[0].text


def test_a_lock_row_without_a_transaction_is_found() -> None:
    case = Case("transfer", "aborted", "")
    case.add("north:take=LOCKED", number=2)
    (violation,) = case.audit().examples
    assert violation.check == "orphan_hold"
    assert violation.transaction == id_of(2)


@pytest.mark.parametrize(
    ("saga", "state", "rows"),
    [("transfer", "aborted", "north:take=OLD"), ("ship", "committed", f"south:add=OLD {SHIPPED}")],
)
def test_an_ownerless_lock_row_is_a_violation_once_an_inquiry_should_have_removed_it(
    saga: str, state: str, rows: str
) -> None:
    case = Case(saga, state, rows)
    report = case.audit()
    assert report.ok is True
    assert report.locks == 1
    assert report.stale_locks == 1
    assert "1 lock row of transactions that ended recently" in report.left_out[0]
    case.log.summaries.append(History().summary(STALE_LOCK_MS_MAX + 99, "preparing", flow="send"))
    assert found(case.audit()) == {"orphan_hold": 1}


def test_the_holds_of_a_sleeper_must_exist_beyond_the_retention_period() -> None:
    case = Case("ship", "preparing", "")
    case.log.watermark_ms = BEGAN_MS + 10**9
    assert found(case.audit()) == {"atomicity": 1}
    case.add("van:book.2=PREPARED")
    report = case.audit()
    assert report.ok is True
    assert report.open == 1
    assert report.sleeping == 1
    assert "1 open (1 sleeping)" in str(audit_text(report).renderables[1])


def test_a_vote_logged_after_the_ledgers_were_opened_needs_no_row() -> None:
    case = Case("ship", "preparing", "")
    case.earlier = Case("ship", "preparing", "", stages=2).log
    case.log.last_record = 1
    assert case.audit().ok


def test_a_sleeper_that_was_purged_while_the_audit_started_is_not_a_violation() -> None:
    case = Case("ship", "preparing", "van:book.2=PREPARED")
    case.log = FakeLog(watermark_ms=BEGAN_MS + 10**9)
    assert case.audit().ok
    case.earlier = case.log
    assert found(case.audit()) == {"orphan_hold": 1}


def test_a_flow_is_audited_even_if_its_version_is_not_deployed() -> None:
    case = Case("ship", "committed", "van:book.2=COMMITTED north:add=COMMITTED")
    case.app = App(services=SERVICES, flows=[SEND])
    report = case.audit()
    assert found(report) == {"atomicity": 1}
    assert report.left_out == []


@pytest.mark.parametrize("rows", ["", "post:sorry=DONE"])
def test_an_after_abort_step_that_was_removed_while_the_flow_slept_is_optional(rows: str) -> None:
    case = Case("ship", "aborted", f"van:book.2=ROLLED_BACK {rows}")
    flow = Flow(name="ship", input=Nothing, run=never_run, services=SERVICES)
    case.app = App(services=SERVICES, flows=[flow])
    assert case.audit().ok
