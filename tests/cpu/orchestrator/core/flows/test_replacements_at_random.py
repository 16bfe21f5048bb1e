"""Random flows whose locking steps answer differently after a crash commit what they last saw."""

import random
from contextlib import suppress
from datetime import timedelta
from typing import override

import pytest

from raytx import Abort, DatabaseService, RollbackOrder, StepError
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.wire.messages import Kind, Status
from raytx.wire.step_names import BUILT_IN
from unit.orchestrator.core.flows.flow_bench import (
    FlowBench,
    Number,
    _reply,
    add,
    flow_of,
    post,
    ship,
    stock,
    take,
    wallet,
)

SEEDS = 100
CRASHES = 6
KINDS = ("lock",) * 4 + ("call",) * 4 + ("both", "sleep", "if", "attempt", "attempt", "attempt")


class SqlWallet(DatabaseService):
    name = "wallet"
    transaction_isolation = "SERIALIZABLE"

    def transact_add(self, db, request: Number) -> Number: ...


def plan_of(draw, depth=0):
    kinds = draw.choices(KINDS[: None if depth < 2 else -4], k=draw.randint(2, 4))
    return [
        (kind, plan_of(draw, depth + 1) if kind in ("if", "attempt") else draw.randrange(4))
        for kind in kinds
    ]


def may_sleep(tx):
    return tx._asked.key != "sql" or not any(step.locking for step in tx._asked.steps)


async def follow(tx, plan, seen, kept):
    """Add what the flow reads to `seen`, and the results of the calls that it keeps to `kept`."""
    for kind, detail in plan:
        if kind == "lock":
            seen.append((await add(tx)).n)
        elif kind == "call":
            kept.append((await (take, ship)[detail % 2](tx, sum(seen) if detail > 1 else 0)).n)
        elif kind == "both":
            read, called = await tx.gather(add(tx), take(tx, sum(seen)))
            seen.append(read.n)
            kept.append(called.n)
        elif kind == "sleep":
            if may_sleep(tx):
                await tx.sleep(timedelta(milliseconds=1))
        elif kind == "attempt":
            with suppress(Abort, StepError):
                async with tx.attempt():
                    tried = []
                    await follow(tx, detail, seen, tried)
                kept += tried
        elif sum(seen) % 2:
            await follow(tx, detail, seen, kept)


class FickleBench(FlowBench):
    """Each call gets a number of its own. Some calls get no answer until the next crash."""

    def __init__(self, flow, draw):
        self.draw = draw
        self.crashes = 0
        self.is_stuck = False
        self.numbers = {}
        super().__init__(flow, quarantine_after=CRASHES + 1)

    @override
    def _serve(self, command):
        if command.kind is not Kind.PREPARE or command.step_kind in BUILT_IN:
            return super()._serve(command)
        if command.execution:
            if not (number := self.draw.choice((0, 1, 1, 2))):
                return _reply(command, Status.NO, code="SOLD_OUT", has_locks=True)
        else:
            assert command.step not in self.steps(Kind.ROLLBACK)
            number = self.numbers.setdefault(command.step, len(self.numbers))
            if self.crashes < CRASHES and self.draw.random() < 0.6:
                self.is_stuck = True
                return _reply(command, Status.WORKING)
        return _reply(command, Status.YES, result=encode_plain({"n": number}), has_locks=True)


def run_to_the_end(seed, key):
    async def function(tx, _):
        await follow(tx, plan, [], kept := [])
        return sorted(kept)

    draw = random.Random(seed)
    plan = [("attempt", plan_of(draw, 1)), *plan_of(draw)]
    services = [stock, post, SqlWallet() if key == "sql" else wallet]
    flow = flow_of(function, services=services, rollback_order=draw.choice([*RollbackOrder]))
    bench = FickleBench(flow, draw)
    bench.submit(key)
    while bench.stored(key).decided is None:
        assert bench.stored(key).parked == [], seed
        if bench.is_stuck:
            bench.crashes = bench.crashes + 1
            bench.is_stuck = False
            bench.restart()
        else:
            bench.wait(1_000)
    return bench


@pytest.mark.parametrize("key", ["state", "sql"])
def test_exactly_the_calls_of_the_last_run_commit(key):
    replaced = 0
    for seed in range(SEEDS):
        bench = run_to_the_end(seed, key)
        decided = bench.stored(key).decided
        numbers = bench.numbers
        assert decided.code in ("", "SOLD_OUT"), (seed, decided.message)
        commits = numbers.keys() & bench.steps(Kind.COMMIT)
        kept = [] if decided.code else decode_plain(decided.flow.value)
        assert sorted(map(numbers.get, commits)) == kept, seed
        assert numbers.keys() & bench.steps(Kind.ROLLBACK) == numbers.keys() - commits, seed
        prepares = (sent for sent in bench.sent if sent.kind is Kind.PREPARE and not sent.execution)
        assert len({(sent.step, sent.request) for sent in prepares}) == len(numbers), seed
        replaced += bool(bench.stored(key).flow.replaced())
    assert replaced > SEEDS / 5
