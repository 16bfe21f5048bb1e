"""Each handler of a direct step commits by itself, exactly once and in its turn."""

from datetime import timedelta
from threading import Event

import pytest
from msgspec.structs import replace

from databases.banks import BanksRig, Script, sql
from databases.tills import A_DAY, ONE_FINISH, DirectTill, failing, install_till, journal
from polling import WAIT_S, until
from raytx import Abort, App, DefiniteError, Flow, Refused, Settings, StepError, Subflow
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane
from raytx.actors.runtime.steps import ledger
from raytx.testing.postgres_server import PostgresServer
from raytx.wire.messages import Kind, Status

pytestmark = [pytest.mark.each_dialect, pytest.mark.gate_on_postgres]


async def order(tx):
    await tx.step("east.take", 10)
    return await tx.step("east.take", 20)


async def declined(tx):
    await order(tx)
    await tx.step("cards.charge", "bad")


async def sleeper(tx):
    await order(tx)
    await tx.sleep(A_DAY)


def test_a_commit_runs_the_commit_handlers_oldest_first(rig, till, ops):
    till.hooks["commit 10 (90)"] = failing(2)
    assert rig.run(order).value == 70
    assert journal(rig) == ["take 10", "take 20", "commit 10 (90)", "commit 20 (70)"]
    assert ops.violations() == []


def test_an_abort_undoes_the_steps_newest_first(rig, till, ops):
    till.hooks["undo 20 (70, DECLINED)"] = failing(2)
    assert rig.run(declined).code == "DECLINED"
    assert journal(rig)[2:] == ["undo 20 (70, DECLINED)", "undo 10 (90, DECLINED)"]
    assert rig.balances()[0] == 100
    assert ops.violations() == []


def test_a_sleeping_flow_locks_nothing_and_is_undone_after_a_crash(rig, till, ops):
    rig.submit(sleeper, key="order").waiting().answer(WAIT_S)
    ops.kill()
    assert sql(rig.urls[0], "SELECT balance FROM accounts WHERE id = 0 FOR UPDATE NOWAIT") == 70
    assert ops.violations() == []
    rig.client.cancel(key="order").outcome(WAIT_S)
    until(lambda: journal(rig)[2:], ["undo 20 (70, E_CANCELLED)", "undo 10 (90, E_CANCELLED)"])


def test_a_refusal_has_no_effect_and_no_undo(rig, till):
    async def greedy(tx):
        await tx.step("east.take", 101)

    assert rig.run(greedy).code == "NO_FUNDS"
    assert journal(rig) == []
    assert rig.balances()[0] == 100


def test_an_abandoned_step_is_undone_before_the_flow_sleeps(rig, till, ops):
    async def fallback(tx):
        try:
            async with tx.attempt():
                await declined(tx)
        except StepError:
            await tx.sleep(A_DAY)

    till.hooks["undo 20 (70, E_ABANDONED)"] = failing(2)
    rig.submit(fallback).waiting().answer(WAIT_S)
    assert journal(rig)[2:] == ["undo 20 (70, E_ABANDONED)", "undo 10 (90, E_ABANDONED)"]
    assert ops.violations() == []


def test_a_rollback_defeats_a_prepare_that_is_still_running(rig, till, ops):
    async def hurried(tx):
        try:
            await tx.step("east.take", 10, timeout=timedelta(milliseconds=200))
        except StepError as error:
            return error.message

    released = Event()
    till.hooks["take 10"] = lambda: released.wait(WAIT_S)
    try:
        assert "external system" not in rig.run(hurried).value
    finally:
        released.set()
    assert rig.run(order).value == 70
    assert journal(rig).count("take 10") == 1
    assert ops.violations() == []


@pytest.mark.parametrize("line", ["commit 10 (90)", "undo 10 (90, DECLINED)"])
def test_a_returned_value_discards_the_writes_and_parks_the_step(rig, till, ops, line):
    async def single(tx):
        await tx.step("east.take", 10)
        await tx.step("cards.charge", "bad" if "undo" in line else "card")

    till.hooks[line] = lambda: Refused("TOO_LATE", "it has left")
    handle = rig.submit(single, key="order")
    assert "cannot refuse" in ops.await_parking().message
    assert journal(rig) == ["take 10"]
    assert rig.balances()[0] == 90
    till.hooks.clear()
    ops.operator.retry(["order"], who="me")
    handle.applied().answer(WAIT_S)
    assert journal(rig) == ["take 10", line]


@pytest.mark.postgres_only
def test_a_refusal_parks_its_step_although_it_answers_an_earlier_attempt(
    rig, till, ops, monkeypatch
):
    def answer_late(command, status, *why, **more):
        if status is Status.NO:
            command = replace(command, attempt=command.attempt - 1)
        return answer(command, status, *why, **more)

    answer = ledger.answer
    monkeypatch.setattr(ledger, "answer", answer_late)
    till.hooks["commit 10 (90)"] = lambda: Refused("TOO_LATE")
    rig.submit(order, key="order")
    assert ops.await_parking().code == "TOO_LATE"


def test_later_work_waits_for_a_commit_handler_until_it_is_resolved(rig, till, ops):
    async def paid(tx):
        await tx.step("east.take", 10, finish_retry=ONE_FINISH)
        await tx.step("east.take", 20)
        await tx.step("east.add", (0, 5))
        tx.start("run", Script(name="refund"), key="refund")

    async def refund(tx):
        await tx.step("east.hold", 1)

    rig.functions["refund"] = refund
    till.hooks["commit 10 (90)"] = failing()
    rig.submit(paid, key="order")
    ops.await_parking()
    assert journal(rig) == ["take 10", "take 20", "add 5"]
    assert ops.stored("refund") is None
    assert "step take awaits east.commit_take" in ops.command("show", "order", as_json=False)
    ops.operator.resolve("order", step="take", who="me", reason="entered by hand")
    until(lambda: journal(rig)[3:], ["commit 20 (70)", "hold 1"])
    assert ops.violations() == []


@pytest.mark.parametrize("line", ["commit 10 (90)", "undo 20 (70, DECLINED)"])
@pytest.mark.postgres_only
def test_a_step_that_waits_for_a_parked_one_keeps_no_other_order_out(rig, till, ops, line):
    async def stuck(tx):
        for amount in (10, 20):
            await tx.step("east.take", amount, finish_retry=ONE_FINISH)
        await tx.step("cards.charge", "bad" if "undo" in line else "card")

    async def other(tx):
        await tx.step("east.hold", 1)

    rig.settings = Settings(open_transactions_max=1)
    till.hooks[line] = failing()
    # The client has room for only one request too, so that must have its answer first.
    rig.submit(stuck, key="order").outcome(WAIT_S)
    ops.await_parking()
    assert rig.run(other).committed


@pytest.mark.postgres_only
@pytest.mark.parametrize("order", ["reversed", "parallel"])
def test_only_the_parallel_order_releases_a_card_before_a_parked_undo(order, rig, till, ops):
    async def stuck(tx):
        await tx.step("cards.charge", "card")
        for amount in (10, 20):
            await tx.step("east.hold", amount, finish_retry=ONE_FINISH)
        raise Abort("NO_TRAIN")

    rig.flow_options = {"rollback_order": order}
    till.hooks["release 20"] = failing()
    rig.submit(stuck, key="order")
    ops.await_parking()
    released = ["prepare card", "rollback card"]
    until(lambda: rig.cards.calls, released if order == "parallel" else ["prepare card"])
    assert journal(rig)[2:] == []
    till.hooks.clear()
    ops.operator.retry(["order"], who="me")
    until(lambda: journal(rig)[2:], ["release 20", "release 10"])
    until(lambda: rig.cards.calls, released)


@pytest.mark.postgres_only
def test_a_retry_lifts_the_quarantine_of_a_commit_handler(rig, till, ops, monkeypatch):
    def crash_in_commit(lane, job):
        if job.command.kind is Kind.COMMIT:
            # In-process, an error outside the handler is the only way to end an actor.
            raise MemoryError
        return run(lane, job)

    run = DatabaseLane._run
    with monkeypatch.context() as patch:
        patch.setattr(DatabaseLane, "_run", crash_in_commit)
        rig.submit(order, key="order")
        assert "use `raytx retry`" in ops.await_parking().message
    (retried,) = ops.operator.retry(["order"], who="me")
    assert retried.done == "done", retried
    until(lambda: journal(rig)[2:], ["commit 10 (90)", "commit 20 (70)"])


def test_a_kept_step_stays_delays_no_undo_and_guards_a_redrive(rig, till, ops):
    async def with_fee(tx):
        await tx.step("east.hold", 10)
        await tx.step("east.fee", 1)
        raise Abort("NO_TRAIN")

    txn = rig.run(with_fee, key="order").transaction
    assert journal(rig) == ["hold 10", "fee 1", "release 10"]
    assert ops.violations() == []
    until(lambda: ops.stored().ended_ms > 0)
    (refused,) = ops.operator.redrive([txn], who="me", include=["submitted"])
    assert "--include kept" in refused.message
    ops.operator.redrive([txn], who="me", include=["submitted", "kept"])
    until(lambda: journal(rig)[3:], ["hold 10", "fee 1", "release 10"])


async def gathered(tx):
    await tx.gather(tx.step("east.take", 1), tx.step("east.add", (0, 1)))


async def after_locks(tx):
    await tx.step("east.add", (0, 1))
    await tx.step("east.take", 1)


async def kept_in_attempt(tx):
    async with tx.attempt():
        await tx.step("east.fee", 1)


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (gathered, "cannot follow or accompany"),
        (after_locks, "before the flow's first transact_ step"),
        (kept_in_attempt, "write rollback_fee"),
    ],
)
@pytest.mark.postgres_only
def test_a_step_in_the_wrong_place_is_refused(rig, till, function, words):
    assert words in rig.run(function).message
    assert journal(rig) == []
    assert rig.balances()[0] == 100


@pytest.mark.parametrize("is_locked_first", [False, True])
@pytest.mark.postgres_only
def test_a_fallback_never_sees_the_changes_of_an_abandoned_step(rig, till, is_locked_first):
    async def fallback(tx):
        try:
            async with tx.attempt():
                await tx.step("east.hold", 10)
                if is_locked_first:
                    await tx.step("west.add", (0, 1))
                await tx.step("cards.charge", "bad")
        except StepError:
            return await tx.step("east.add", (0, 2))

    outcome = rig.run(fallback)
    if is_locked_first:
        assert "cannot be undone while" in outcome.message
        assert journal(rig) == ["hold 10", "release 10"]
    else:
        assert outcome.value == 102


@pytest.mark.postgres_only
def test_a_subflow_cannot_make_a_direct_step(rig, till, monkeypatch, caplog):
    async def take_fee(tx, _script: Script) -> None:
        await tx.step("east.fee", 1)

    async def parent(tx, script: Script) -> None:
        await tx.step(subflow.prepare, script)

    only_direct = Flow(name="fee", input=Script, run=take_fee, services=[DirectTill(rig.urls[0])])
    with pytest.raises(DefiniteError, match="need no subflow"):
        Subflow(do=only_direct, undo=None)
    subflow = Subflow(do=Flow(name="fee", input=Script, run=take_fee, services=[till]), undo=None)
    app = App(flows=[Flow(name="run", input=Script, run=parent, services=[subflow])])
    monkeypatch.setattr(BanksRig, "app", app)
    rig.submit(parent, key="order")
    # The parent would try its child again until the deadline.
    until(lambda: "a subflow cannot use it" in caplog.text)
    assert not rig.client.cancel(key="order").applied().answer(WAIT_S).committed
    assert journal(rig) == []


@pytest.mark.postgres_only
def test_a_deferred_constraint_refuses_the_step(rig):
    class Entries(DirectTill):
        def prepare_enter(self, db, account: int) -> None:
            db.execute("INSERT INTO entries (account) VALUES (%s)", [account])

        rollback_enter = None

    async def enter(tx):
        await tx.step("east.hold", 1)
        await tx.step("east.enter", 404)

    install_till(rig, Entries)
    assert "foreign key" in rig.run(enter).message
    assert journal(rig) == ["hold 1", "release 1"]


@pytest.mark.postgres_only
def test_a_server_with_default_settings_will_do(postgres_installed, tmp_path):
    class Notifying(DirectTill):
        def note(self, db, what):
            db.execute("NOTIFY orders")
            return super().note(db, what)

    with PostgresServer() as server, BanksRig(server, tmp_path / "data") as rig:
        install_till(rig, Notifying)
        rig.west = type("West", (DirectTill,), {"name": "west"})(rig.urls[1])
        assert server.sql("SHOW max_prepared_transactions") == "0"
        assert rig.run(order).value == 70
        assert rig.run(declined).code == "DECLINED"
        assert rig.balances()[0] == 70
