"""A failover loses a sleeper's wake and its decision, after services have committed."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import StepError
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.log_tables import MemoryLogTables
from raytx.wire.messages import ActKind, Inquiry, Kind
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench, approval, ship, take

PARKED = [("", "E_FAILOVER")]


async def approved(tx, _) -> None:
    await take(tx, name="pay")
    await tx.wait(approval, timeout=timedelta(days=3))


async def delayed(tx, _) -> None:
    await take(tx, name="pay")
    await tx.sleep_until(tx.now + timedelta(days=3))


async def delayed_and_approved(tx, _) -> None:
    await take(tx, name="pay")
    await tx.sleep_until(tx.now + timedelta(days=1))
    answer = await tx.wait(approval, timeout=timedelta(days=3))
    await take(tx, answer.n, name="ship")


def after_lost_commit(flow, wake) -> FlowBench:
    """The flow has woken and committed, but on the new primary it is still asleep."""
    bench = FlowBench(flow, external={("stock", "take")})
    bench.submit()
    standby = Journal("log", bench.log.tables._journal.entries)
    wake(bench)
    assert "pay" in bench.steps(Kind.COMMIT)
    bench.sent.clear()
    bench.now_ms += 1_000
    tables = MemoryLogTables(standby, "run")
    tables.loss_ms = bench.now_ms
    tables.loss_epoch = 2
    bench.log = LogStore(tables, "run", 7 * DAY_MS)
    bench.log.keys_kept_ms = DAY_MS
    bench.restart()
    return bench


def test_a_flow_whose_event_was_lost_is_held_instead_of_rolled_back() -> None:
    bench = after_lost_commit(approved, FlowBench.signal)
    bench.wait(3 * DAY_MS)
    assert bench.steps(Kind.ROLLBACK) == []
    assert bench.log.parked_codes() == [["E_FAILOVER"]]
    bench.restart()
    bench.act(ActKind.RETRY)
    bench.wait(1)
    assert bench.steps(Kind.ROLLBACK) == []
    assert bench.log.parked_codes() == [["E_FAILOVER"]]
    bench.act(ActKind.CANCEL)
    assert bench.steps(Kind.ROLLBACK) == ["pay"]


def test_a_flow_that_was_due_at_the_failover_waits_for_an_operator() -> None:
    bench = after_lost_commit(delayed, lambda bench: bench.wait(3 * DAY_MS))
    bench.wait(1)
    assert bench.sent == []
    assert bench.marks() == PARKED
    bench.act(ActKind.RETRY)
    assert bench.steps(Kind.COMMIT) == ["pay"]
    assert bench.marks() == []


def test_a_resent_event_waits_for_an_operator() -> None:
    bench = after_lost_commit(approved, FlowBench.signal)
    bench.signal()
    assert bench.sent == []
    assert bench.marks() == PARKED
    bench.act(ActKind.RETRY)
    assert bench.steps(Kind.COMMIT) == ["pay"]
    assert bench.marks() == []


def test_a_sleeper_that_an_operator_has_checked_commits_without_being_parked() -> None:
    bench = after_lost_commit(approved, FlowBench.signal)
    bench.act(ActKind.RETRY)
    bench.restart()
    bench.signal()
    assert bench.steps(Kind.COMMIT) == ["pay"]
    assert bench.marks() == []


def test_a_sleeper_that_is_confirmed_as_not_served_may_abort() -> None:
    bench = after_lost_commit(approved, FlowBench.signal)
    bench.act(ActKind.RETRY)
    bench.wait(3 * DAY_MS)
    assert bench.steps(Kind.ROLLBACK) == ["pay"]
    assert bench.marks() == []


def test_only_a_parked_flow_is_resolved_and_its_rollback_then_spares_the_provider() -> None:
    bench = after_lost_commit(approved, FlowBench.signal)
    bench.act(ActKind.RESOLVE)
    assert bench.stored().decided is None
    bench.wait(3 * DAY_MS)
    # The shard parks the held flow, and has the client send the request again.
    assert bench.said(bench.act(ActKind.RESOLVE)) == ("RETRY", "E_NOT_READY")
    bench.act(ActKind.RESOLVE)
    assert [(one.kind, one.resolved) for one in bench.sent] == [(Kind.ROLLBACK, True)]
    assert bench.core.answer_loaded(Inquiry(bench.id(), "pay", 1), bench.stored(), 0).resolved


def retried_and_asleep_again() -> FlowBench:

    def wait_and_signal(it):
        it.wait(DAY_MS)
        it.signal()

    bench = after_lost_commit(delayed_and_approved, wait_and_signal)
    bench.wait(1)
    assert bench.marks() == PARKED
    bench.act(ActKind.RETRY)
    assert bench.sent == []
    assert bench.marks() == []
    return bench


@pytest.mark.parametrize(
    "wake",
    [lambda bench: bench.wait(3 * DAY_MS), lambda bench: bench.signal(-1)],
    ids=["timeout", "refusal"],
)
def test_a_retried_flow_that_sleeps_and_then_fails_is_parked_again(wake) -> None:
    bench = retried_and_asleep_again()
    wake(bench)
    assert bench.steps(Kind.ROLLBACK) == []
    assert bench.marks() == PARKED
    bench.act(ActKind.CANCEL)
    assert "pay" in bench.steps(Kind.ROLLBACK)


def test_a_retried_flow_that_sleeps_commits_without_a_second_retry() -> None:
    bench = retried_and_asleep_again()
    bench.signal()
    assert bench.steps(Kind.COMMIT) == ["pay", "ship"]
    assert bench.marks() == []


def test_an_operator_can_cancel_a_retried_flow_while_it_sleeps() -> None:
    bench = retried_and_asleep_again()
    bench.act(ActKind.CANCEL)
    assert bench.steps(Kind.ROLLBACK) == ["pay"]
    assert bench.marks() == []


@pytest.mark.parametrize("has_fallback", [False, True])
@pytest.mark.parametrize("trouble", ["timeout", "refused sibling"])
def test_a_retried_flow_gives_up_no_step_that_may_be_captured(trouble, has_fallback) -> None:
    async def flow(tx, _) -> None:
        answer = await tx.wait(approval)
        try:
            await tx.gather(take(tx, name="pay", timeout=timedelta(seconds=2)), ship(tx, answer.n))
        except StepError:
            if has_fallback:
                await take(tx, name="other_card")

    bench = after_lost_commit(flow, FlowBench.signal)
    bench.silent = {"pay"} if trouble == "timeout" else set()
    bench.signal(1 if trouble == "timeout" else -1)
    bench.act(ActKind.RETRY)
    bench.tick(5_000)
    assert bench.steps(Kind.ROLLBACK) == []
    assert bench.marks() == PARKED
    bench.silent.clear()
    bench.act(ActKind.RETRY if trouble == "timeout" else ActKind.RESOLVE)
    assert bench.stored().ended_ms
    assert all(one.resolved for one in bench.sent if one.kind is Kind.ROLLBACK)
    assert "other_card" not in bench.steps(Kind.PREPARE)


def test_a_retried_flow_gives_up_refused_and_local_steps() -> None:
    async def flow(tx, _) -> None:
        await tx.wait(approval)
        with suppress(StepError):
            await tx.gather(take(tx, -1), ship(tx))
        await take(tx, name="pay")

    bench = after_lost_commit(flow, FlowBench.signal)
    bench.signal()
    bench.act(ActKind.RETRY)
    assert bench.steps(Kind.COMMIT) == ["pay"]
    assert bench.marks() == []
