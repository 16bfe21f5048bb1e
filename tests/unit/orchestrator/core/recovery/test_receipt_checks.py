"""An order that the log has lost is submitted again, on real database cores."""

from typing import override

import pytest
from psycopg import Connection

from raytx import Abort, DatabaseService, Flow, StepError
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.steps import ledger
from raytx.actors.runtime.steps.work import Work
from raytx.definitions.definition import encode_plain
from raytx.orchestrator.core.recovery.receipt_checks import ANSWER_MS_MAX, RESEND_MS
from raytx.wire.ids import make_id
from raytx.wire.messages import Kind, Status
from unit.orchestrator.core.chain_bench import ChainBench, Left, Program, Provider
from unit.orchestrator.core.flows.function_bench import SOON, step


class Stock(DatabaseService):
    name = "stock"
    transaction_isolation = "SERIALIZABLE"

    def transact_take(self, db: Connection, request: Program) -> Program: ...


class Wallet(Stock):
    name = "wallet"


class Credit(Stock):
    name = "credit"


class OneRow:
    """A database whose only row stays locked by a prepared transaction."""

    def __init__(self, name):
        self.core = DatabaseCore(name, 4, 100, 0)
        self.prepared = {}
        self.receipt = None
        self.core.outage = ""
        self.core.knows_votes = True

    def serve(self, commands):
        for command in commands:
            self.core.handle(Work(command, "shard"))
        while any(effects := self.core.take_effects()):
            yield from (one.reply for one in effects.replies)
            for _, job, done in effects.jobs:
                if not (isinstance(job, jobs.Run) and self.prepared):
                    done(self._run(job))

    def _run(self, job):
        match job:
            case jobs.Begin():
                return jobs.BeginResult(self.receipt, self.receipt.number if self.receipt else 0)
            case jobs.Run():
                return jobs.Answer(encode_plain({"steps": []}))
            case jobs.Seal(receipt):
                self.prepared[receipt.transaction, receipt.execution] = receipt
            case jobs.FindReceipt():
                return self.receipt
            case jobs.Finish(transaction, rollbacks, commit):
                for execution in rollbacks:
                    self.prepared.pop((transaction, execution), None)
                found = self.receipt = self.prepared.pop((transaction, commit), self.receipt)
                is_its = found and found[1:3] == (transaction, commit)
                return jobs.Finished(found.number if is_its else 0)
        return None


class DatabaseBench(ChainBench):
    def __init__(self, run, databases):
        self.databases = databases
        self.serializable = ("left", *databases)
        services = [Stock(), Wallet(), Credit(), Left(), Provider()]
        super().__init__(Flow(name="it", input=Program, run=run, services=services))

    @override
    def _serve(self, service, commands):
        if service not in self.databases:
            return super()._serve(service, commands)
        replies = self.databases[service].serve([one for one in commands if not self.holds(one)])
        return self.core.receive([*replies], self.now_ms)


async def buy(tx, order):
    await tx.step("stock.take", order, name="stock")
    try:
        await tx.step("wallet.take", order, name="wallet", timeout=SOON)
    except StepError:
        await tx.step("credit.take", order, name="credit")


@pytest.mark.parametrize("is_half_committed", [False, True])
def test_a_resubmitted_order_is_paid_once(is_half_committed):
    databases = {name: OneRow(name) for name in ("stock", "wallet", "credit")}
    lost = DatabaseBench(buy, databases)
    if is_half_committed:
        lost.holds = lambda one: (one.kind, one.step) == (Kind.COMMIT, "(seal wallet)")
    lost.submit("it", it=[])
    assert databases["stock"].receipt
    assert bool(databases["wallet"].prepared) == is_half_committed

    bench = DatabaseBench(buy, databases)
    bench.core.receipts.loss_ms = bench.now_ms + 500
    bench.wait(1_000)
    bench.submit("it", it=[])
    bench.wait(1_000)
    assert ("parked" in bench.events) == is_half_committed
    if is_half_committed:
        bench.retry("it")
    assert bench.outcomes["it"].status.name == "COMMITTED"
    assert [name for name, one in databases.items() if one.receipt] == ["stock", "wallet"]


@pytest.mark.parametrize("calls_provider", [False, True])
def test_an_abort_that_waits_for_a_database_keeps_no_locks(calls_provider):
    async def run(tx, _):
        await step(tx, "left: put a 1")
        if calls_provider:
            await step(tx, "provider: pay")
        raise Abort("DECLINED")

    bench = DatabaseBench(run, {name: OneRow(name) for name in ("stock", "wallet", "credit")})
    bench.core.receipts.loss_ms = bench.now_ms - 1
    bench.databases["credit"].core.outage = "it is down"
    bench.submit("it", it=[])
    bench.wait(70_000)
    bench.submit(other=["left: put a 2"])
    bench.wait(2_000)
    assert bench.state("left") == {"a": 2}


@pytest.mark.parametrize(("answers", "problem"), [(True, ""), (False, "credit does not answer")])
def test_a_check_waits_for_a_database_that_is_slow(answers, problem):
    bench = DatabaseBench(buy, {name: OneRow(name) for name in ("stock", "wallet", "credit")})
    checks = []
    receipts = bench.core.receipts
    bench.holds = lambda _: True
    bench.core.tick(bench.now_ms)
    receipts.check_key(make_id(bench.now_ms, 0, 1, 1), "it", checks.append)
    working = [ledger.answer(one, Status.WORKING) for _, _, one in receipts.asked.values()]
    bench.core.receive(working, bench.now_ms)
    assert checks == []
    bench.holds = lambda _: not answers
    bench.wait(ANSWER_MS_MAX + RESEND_MS)
    assert [one.problem for one in checks] == [problem]


def test_a_commit_waits_for_a_database_that_it_has_not_used():
    async def run(tx, order):
        await tx.step("stock.take", order, name="stock")

    bench = DatabaseBench(run, {name: OneRow(name) for name in ("stock", "wallet", "credit")})
    bench.core.receipts.loss_ms = bench.now_ms - 1
    bench.databases["credit"].core.outage = "it is down"
    bench.submit("it", it=[])
    bench.wait(70_000)
    assert bench.events == ["parked"]
    assert bench.outcomes == {}
    bench.databases["credit"].core.outage = ""
    bench.wait(3_000)
    assert bench.outcomes["it"].code == ""


def test_an_order_with_a_receipt_is_parked_instead_of_aborted():
    async def give_up(tx, _):
        raise Abort("DECLINED")

    databases = {name: OneRow(name) for name in ("stock", "wallet", "credit")}
    DatabaseBench(buy, databases).submit("it", it=[])
    bench = DatabaseBench(give_up, databases)
    bench.core.receipts.loss_ms = bench.now_ms + 500
    bench.wait(1_000)
    bench.submit("it", it=[])
    bench.wait(1_000)
    assert bench.events == ["parked"]
    assert bench.outcomes == {}
