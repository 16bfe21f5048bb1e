"""After a restore, a decision that waits for a check of receipts still rests on its votes."""

from typing import override

from msgspec.structs import replace
from psycopg import Connection

from raytx import Abort, DatabaseService, Flow
from raytx.actors.runtime.steps import ledger
from raytx.definitions.definition import encode_plain
from raytx.errors import ErrorCode
from raytx.orchestrator.core.recovery.receipt_checks import CHECK_STEP, RESEND_MS
from raytx.wire.messages import Kind, OutcomeStatus, Status
from unit.orchestrator.core.chain_bench import ChainBench, Left, Program, script_of


class Seats(DatabaseService):
    name = "seats"

    def prepare_book(self, db: Connection, request: Program) -> Program: ...

    def commit_book(self, db: Connection, request: Program, result: Program) -> None: ...

    def rollback_book(self, db: Connection, request: Program, result: Program) -> None: ...


async def book(tx, order):
    await tx.step("seats.book", order, name="seats")
    seen = await tx.step("left.run", script_of("left: get a; add a 1", []), name="left")
    if seen.values[0]:
        raise Abort("TAKEN")


class RestoredBench(ChainBench):
    """Its database accepts every direct step, and has no receipts."""

    def __init__(self):
        super().__init__(Flow(name="book", input=Program, run=book, services=[Seats(), Left()]))
        self.core.receipts.loss_ms = self.now_ms + 1

    @override
    def _serve(self, service, commands):
        if service != "seats":
            return super()._serve(service, commands)
        replies = [answer_of(one) for one in commands if not self.holds(one)]
        return self.core.receive(replies, self.now_ms)


def is_check(command):
    return command.step.startswith(CHECK_STEP)


def answer_of(command):
    if command.kind is not Kind.PREPARE:
        return ledger.answer(command, Status.ACK)
    result = None if is_check(command) else {"steps": []}
    return replace(ledger.answer(command, Status.YES), result=encode_plain(result))


def test_a_service_that_restarts_after_the_decision_redoes_the_commit():
    bench = RestoredBench()
    bench.holds = lambda command: command.kind is Kind.COMMIT
    bench.submit("book", order=[])
    bench.restart("left")
    assert bench.state("left") == {"a": 1}


def test_a_step_runs_again_if_its_service_restarts_during_the_check():
    bench = RestoredBench()
    bench.holds = is_check
    bench.submit("book", order=[])
    assert bench.core.receipts.asked
    bench.restart("left")
    bench.release()
    bench.wait(2 * RESEND_MS)
    assert bench.state("left") == {"a": 1}
    assert bench.outcomes["order"].status is OutcomeStatus.COMMITTED


def test_an_abort_does_not_rest_on_a_write_whose_commit_the_log_refuses():
    bench = RestoredBench()
    bench.holds = lambda command: command.step == "left"
    bench.submit("book", first=[], second=[])
    bench.is_log_slow = True
    bench.release()
    assert [one.code for one in bench.unappended] == ["", "TAKEN"]
    bench.restart("left")
    bench.hold("first", "left")
    bench.let_log_catch_up()
    bench.cancel("first")
    bench.wait(2 * RESEND_MS)
    assert bench.outcomes["first"].code == ErrorCode.CANCELLED
    assert bench.outcomes["second"].status is OutcomeStatus.COMMITTED
    assert bench.state("left") == {"a": 1}
