"""A flow with SQL steps runs again whenever its database drops its transaction."""

from datetime import timedelta
from typing import override

import pytest
from psycopg import Connection

from raytx import DatabaseService
from raytx.definitions.definition import encode_plain
from raytx.limits import LOCK_MS_MAX
from raytx.wire.messages import A_CONNECTION, Inquiry, Kind, LockWait, Status
from raytx.wire.records import Decision
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, _reply, flow_of, stock, take


class Books(DatabaseService):
    name = "wallet"
    transaction_isolation = "SERIALIZABLE"

    def transact_add(self, db: Connection, request: Number) -> Number: ...


class DroppingBench(FlowBench):
    """Each run of "insert" generates a new id, and "update" loses the transaction.

    Attributes:
        updates_ms: when each attempt of "update" has arrived, counted from the first.
    """

    def __init__(self, code: str, timeout: timedelta | None = None) -> None:
        async def checkout(tx, number):
            inserted = await tx.step("wallet.add", number, name="insert")
            await take(tx, inserted.n, name="charge")
            await tx.step("wallet.add", number, name="update", timeout=timeout)

        self.code = code
        self.updates_ms = []
        super().__init__(flow_of(checkout, services=[Books(), stock]))
        self.began_ms = self.now_ms

    @override
    def _serve(self, command):
        if command.kind is Kind.PREPARE and command.step == "insert":
            result = encode_plain({"n": 1 + len(self.updates_ms)})
            return _reply(command, Status.YES, result=result, ticket=1, has_locks=True)
        if command.kind is Kind.PREPARE and command.step == "update":
            self.updates_ms.append(self.now_ms - self.began_ms)
            if not self.code:
                self.silent = {"insert"}
            return _reply(command, Status.DOUBTED, code=self.code, message="the server is gone")
        return super()._serve(command)


def test_an_outage_pauses_the_reruns_but_leaves_time_for_a_last_try():
    bench = DroppingBench("E_UNAVAILABLE", timedelta(seconds=12))
    caller = bench.submit()
    bench.tick(13_000)
    assert bench.updates_ms == [0, 0, 4_000, 10_000]
    assert bench.said(caller) == ("ABORTED", "E_TIMEOUT")


def test_a_timeout_names_the_cause_of_the_latest_rerun():
    bench = DroppingBench("")
    caller = bench.submit()
    bench.tick(31_000)
    assert bench.said(caller) == ("ABORTED", "E_TIMEOUT")
    assert bench.answers[caller].message.endswith("run again because of: the server is gone")


class QueueBench(FlowBench):
    """The step "queued" waits behind another flow for a connection while `is_queued`."""

    def __init__(self, *steps: str, **fields: int) -> None:
        async def child(tx, number):
            for name in steps:
                await tx.step("stock.take" if name == "charge" else "wallet.add", number, name=name)

        self.is_queued = True
        super().__init__(flow_of(child, services=[Books(), stock], deadline_ms=10 * LOCK_MS_MAX))
        self.caller = self.submit(**{name: self.now_ms + ms for name, ms in fields.items()})
        self.wait(1)

    @property
    def runs(self):
        return sorted({one.execution for one in self.sent if one.kind is Kind.PREPARE} - {0})

    def ask_about(self, execution, **fields):
        inquiry = Inquiry(self.id(), "(seal wallet)", 1, execution, **fields)
        self.run(self.core.wound([inquiry], self.now_ms))

    @override
    def _serve(self, command):
        if command.kind is Kind.PREPARE and command.step == "queued" and self.is_queued:
            return _reply(command, Status.WORKING, ticket=1, lock=LockWait(A_CONNECTION, "a" * 32))
        return super()._serve(command)


@pytest.mark.parametrize("fields", [{}, {"start_ms": 1}])
def test_a_late_inquiry_about_a_lost_run_starts_no_time_limit_on_locks(fields):
    bench = QueueBench("queued", **fields)
    bench.reply(bench.sent[-1], Status.DOUBTED, message="a conflict", is_stale=True)
    bench.ask_about(bench.runs[0])
    bench.tick(3 * LOCK_MS_MAX)
    assert (bench.marks(), bench.stored().decided, len(bench.runs)) == ([], None, 2)


@pytest.mark.parametrize("slow_steps", [set(), {"queued"}])
def test_started_work_that_only_queues_frees_its_locks_at_the_limit_and_is_not_parked(slow_steps):
    bench = QueueBench("insert", "queued", start_ms=1)
    bench.tick(LOCK_MS_MAX - 1_500)
    # On an overloaded machine, a reminder may be unanswered at the limit.
    bench.silent = slow_steps
    bench.tick(2_000)
    bench.silent = set()
    bench.tick(LOCK_MS_MAX + 500)
    assert (bench.marks(), len(bench.runs)) == ([], 3)
    assert [one.execution for one in bench.sent if one.kind is Kind.ROLLBACK][-1] == bench.runs[1]
    bench.is_queued = False
    bench.tick(LOCK_MS_MAX // 2)
    assert bench.stored().decided.decision is Decision.COMMIT


def test_an_order_with_a_caller_still_aborts_at_the_limit_in_a_queue():
    bench = QueueBench("insert", "queued")
    bench.tick(LOCK_MS_MAX + 1_000)
    assert bench.said(bench.caller) == ("ABORTED", "E_TIMEOUT")


def test_a_flow_that_keeps_the_predicate_locks_runs_again_unless_it_has_called():
    bench = QueueBench("insert", "queued")
    bench.ask_about(bench.runs[0], keeps_predicate_locks=True)
    assert len(bench.runs) == 2
    called = QueueBench("insert", "charge", "queued")
    called.ask_about(called.runs[0], keeps_predicate_locks=True)
    assert len(called.runs) == 1
