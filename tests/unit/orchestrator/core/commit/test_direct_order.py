"""A database runs undos newest first, then its seal's commit, then commit handlers oldest first."""

from contextlib import suppress
from typing import override
from unittest.mock import Mock

import pytest

from raytx import Abort, RollbackOrder
from raytx.orchestrator.core.commit import direct_order
from raytx.wire.messages import ActKind, Kind, Status
from unit.orchestrator.core.commit.direct_services import North, South, direct
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, flow_of, stock, take

SEAL = "(seal north)"


class FinishBench(FlowBench):
    """Runs a function as a flow. Only the test answers its commits, rollbacks and performs."""

    def __init__(self, function, order=RollbackOrder.PARALLEL):
        async def run(tx, _):
            await function(tx)

        self._answered = set()
        super().__init__(flow_of(run, services=[North(), South(), stock], rollback_order=order))
        self.submit()

    def waiting(self):
        """The steps whose messages the test has yet to answer."""
        return {one.step for one in self.sent if self._is_silent(one)} - self._answered

    def acknowledge(self, *steps):
        for step in steps:
            self._answer(step, Status.ACK)

    def park(self, step):
        self._answer(step, Status.NO, code="E_VIOLATION", message="it has no record")
        assert (step, "E_VIOLATION") in self.marks()

    def rounds(self):
        """Acknowledge everything, and return the steps that were under way together."""
        found = []
        while steps := self.waiting():
            found.append(steps)
            self.acknowledge(*sorted(steps))
        return found

    def _answer(self, step, status, **fields):
        self._answered.add(step)
        self.reply([one for one in self.sent if one.step == step][-1], status, **fields)

    @override
    def _is_silent(self, command):
        return command.kind is not Kind.PREPARE


def flow(*steps, aborts=False):
    """Each step is its name, optionally followed by its operation and its service."""

    async def function(tx):
        for step in steps:
            await (take(tx) if step == "take" else direct(tx, *step.split()))
        if aborts:
            raise Abort("NO")

    return function


def test_undos_run_newest_first():
    bench = FinishBench(flow("a", "b undone", "c", aborts=True))
    assert bench.rounds() == [{"c"}, {"b"}, {"a"}]
    assert bench.steps(Kind.ROLLBACK) == ["c", "b", "a"]
    assert bench.core.open_count == 0


def test_commit_handlers_run_oldest_first():
    bench = FinishBench(flow("c", "a kept", "b"))
    assert bench.rounds() == [{"c"}, {"a"}, {"b"}]
    assert bench.steps(Kind.COMMIT) == ["c", "a", "b"]
    assert bench.core.open_count == 0


@pytest.mark.parametrize(("aborts", "first", "second"), [(False, "ab", "cd"), (True, "cd", "ab")])
def test_each_database_has_an_order_of_its_own(aborts, first, second):
    bench = FinishBench(flow("a", "b full south", "c", "d full south", aborts=aborts))
    assert bench.waiting() == set(first)
    bench.acknowledge(first[0])
    assert bench.waiting() == {first[1], second[0]}


@pytest.mark.parametrize(("aborts", "rounds"), [(True, ["bc", "a"]), (False, ["a", "b", "c"])])
def test_gathered_steps_are_undone_together_but_committed_in_turn(aborts, rounds):
    async def function(tx):
        await direct(tx, "a")
        await tx.gather(direct(tx, "b"), direct(tx, "c"))
        await flow(aborts=aborts)(tx)

    assert FinishBench(function).rounds() == [set(one) for one in rounds]


def test_a_step_without_an_undo_neither_waits_for_undos_nor_delays_them():
    bench = FinishBench(flow("a kept", "b", "c", "d kept", aborts=True))
    assert bench.waiting() == {"a", "c", "d"}
    bench.acknowledge("c")
    assert bench.waiting() == {"a", "b", "d"}


def test_a_step_without_a_commit_handler_neither_waits_for_those_nor_delays_them():
    bench = FinishBench(flow("a undone", "b", "c", "d undone"))
    assert bench.waiting() == {"a", "b", "d"}
    bench.acknowledge("b")
    assert bench.waiting() == {"a", "c", "d"}


def test_commit_handlers_wait_for_the_seal_of_their_own_database_only():
    bench = FinishBench(flow("a", "b full south", "pay pay"))
    assert bench.rounds() == [{SEAL, "b"}, {"a"}]


async def with_a_failed_attempt(tx):
    await direct(tx, "a")
    await direct(tx, "elsewhere", service="south")
    with suppress(Abort):
        async with tx.attempt():
            await flow("b", "c", aborts=True)(tx)


def test_a_commit_handler_waits_for_the_undos_of_a_failed_attempt():
    bench = FinishBench(with_a_failed_attempt)
    bench.tick(2_000)
    assert bench.stored().decided
    assert bench.rounds() == [{"c", "elsewhere"}, {"b"}, {"a"}]
    assert set(bench.steps(Kind.ROLLBACK)) == {"b", "c"}


def test_a_running_flow_undoes_its_abandoned_steps_newest_first():
    async def function(tx):
        await with_a_failed_attempt(tx)
        await tx.step("north.pay", Number(), name="pay")

    bench = FinishBench(function)
    assert bench.stored().decided is None
    assert bench.rounds()[:2] == [{"c"}, {"b"}]


@pytest.mark.parametrize("order", RollbackOrder)
def test_a_running_flow_does_not_wait_for_a_resolved_undo(order):
    async def function(tx):
        await with_a_failed_attempt(tx)
        await tx.step("north.pay", Number(), name="pay")

    bench = FinishBench(function, order)
    bench.reply(bench.sent[-1], Status.ERROR, code="E_SERVICE_ERROR", message="KeyError")
    assert bench.waiting() == {"c"}
    bench.act(ActKind.RESOLVE, "c")
    assert bench.waiting() == {"b", "c"}
    bench.acknowledge("b")
    assert "pay" in bench.steps(Kind.PREPARE)


@pytest.mark.parametrize(("aborts", "first", "second"), [(True, "b", "a"), (False, "a", "b")])
def test_a_parked_handler_delays_the_next_one_until_an_operator_resolves_it(aborts, first, second):
    bench = FinishBench(flow("a", "b", aborts=aborts))
    bench.park(first)
    assert bench.waiting() == set()
    bench.act(ActKind.RESOLVE, first)
    assert bench.waiting() == {second}


@pytest.mark.parametrize(("aborts", "rounds"), [(True, "ba"), (False, "bc")])
def test_a_new_shard_keeps_the_order(aborts, rounds):
    bench = FinishBench(flow("a", "b", "c", aborts=aborts))
    (first,) = bench.waiting()
    bench.sent.clear()
    bench.restart()
    assert bench.rounds() == [{one} for one in (first, *rounds)]


@pytest.mark.parametrize(
    ("steps", "rounds"),
    [
        (("take", "a", "b"), [{"a"}, {"take"}]),
        (("take", "a full south", "b"), [{"a"}, {"take"}]),
        (("first full south", "a", "take"), [{"a"}, {"first"}]),
    ],
)
def test_in_reverse_order_every_service_waits_for_a_parked_rollback(steps, rounds):
    bench = FinishBench(flow(*steps, aborts=True), RollbackOrder.REVERSED)
    bench.park(steps[-1])
    assert bench.waiting() == set()
    bench.act(ActKind.RESOLVE, steps[-1])
    assert [one - {steps[-1]} for one in bench.rounds()] == rounds


@pytest.mark.parametrize(("operation", "waits"), [("full", True), ("undone", False)])
def test_an_after_commit_step_waits_for_commit_handlers(operation, waits):
    async def function(tx):
        await direct(tx, "a", operation)
        tx.after_commit(stock.perform_mail, Number())

    bench = FinishBench(function)
    assert bench.waiting() == ({"a"} if waits else {"a", "mail"})
    bench.acknowledge("a")
    assert bench.waiting() == {"mail"}


def test_an_after_commit_step_does_not_wait_for_a_resolved_handler():
    async def function(tx):
        await direct(tx, "a")
        tx.after_commit(stock.perform_mail, Number())

    bench = FinishBench(function)
    bench.park("a")
    assert bench.waiting() == set()
    bench.act(ActKind.RESOLVE, "a")
    assert bench.waiting() == {"mail"}


def test_an_after_commit_step_does_not_wait_for_an_undo():
    async def function(tx):
        with suppress(Abort):
            async with tx.attempt():
                await flow("a", aborts=True)(tx)
        tx.after_commit(stock.perform_mail, Number())

    bench = FinishBench(function)
    bench.tick(2_000)
    assert bench.waiting() == {"a", "mail"}


async def pay_and_follow(tx):
    await tx.step("north.pay", Number())
    await take(tx)
    tx.after_commit(stock.perform_mail, Number())


def test_an_after_commit_step_waits_for_a_database_but_not_for_a_provider():
    bench = FinishBench(pay_and_follow)
    assert bench.waiting() == {SEAL, "take"}
    bench.acknowledge(SEAL)
    assert bench.waiting() == {"take", "mail"}


def test_an_after_commit_step_does_not_wait_for_a_resolved_vote():
    bench = FinishBench(pay_and_follow)
    bench.acknowledge("take")
    bench._answer(SEAL, Status.VIOLATION, code="E_VIOLATION", message="it has no such vote")
    assert bench.waiting() == set()
    bench.act(ActKind.RESOLVE, SEAL)
    assert bench.waiting() == {"mail"}


@pytest.mark.parametrize("order", list(RollbackOrder))
@pytest.mark.parametrize("aborts", [False, True])
def test_finishing_looks_at_each_step_a_few_times(aborts, order, monkeypatch):
    async def run(tx):
        for number in range(90):
            await direct(tx, f"s{number}", ("full", "undone", "kept")[number % 3])
        if aborts:
            raise Abort("NO")

    bench = FinishBench(run, order)
    bench.is_checked = False
    looks = Mock(side_effect=direct_order._delays_others)
    monkeypatch.setattr(direct_order, "_delays_others", looks)
    assert len(bench.rounds()) >= 60
    assert bench.stored().ended_ms
    assert 0 < looks.call_count < 5 * 90


@pytest.mark.parametrize("fallback", ["direct", "transact"])
def test_a_database_goes_on_while_its_undo_waits_for_another_service(fallback):
    async def function(tx):
        with suppress(Abort):
            async with tx.attempt():
                await flow("a", "take", aborts=True)(tx)
        await (direct(tx, "b") if fallback == "direct" else tx.step("north.pay", Number()))
        tx.after_commit(stock.perform_mail, Number())

    bench = FinishBench(function, RollbackOrder.REVERSED)
    bench.tick(1_000)
    commit = "b" if fallback == "direct" else SEAL
    assert bench.waiting() == {"take", commit}
    bench.acknowledge(commit)
    assert bench.rounds() == [{"take", "mail"}, {"a"}]


def test_an_undo_that_a_flow_has_passed_does_not_run_into_its_locks():
    async def function(tx):
        with suppress(Abort):
            async with tx.attempt():
                await flow("a", "take", aborts=True)(tx)
        await tx.step("north.pay", Number())
        await tx.step("south.pay", Number(), name="slow")

    class SlowBench(FinishBench):
        @override
        def _is_silent(self, command):
            return command.step == "slow" or super()._is_silent(command)

    bench = SlowBench(function, RollbackOrder.REVERSED)
    bench.tick(1_000)
    bench.acknowledge("take")
    assert bench.waiting() == {"slow"}
    bench.cancel()
    assert "a" in bench.waiting()
