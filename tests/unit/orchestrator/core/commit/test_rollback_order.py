"""By default, a step is undone only after the steps that began after its answer."""

import dataclasses
from contextlib import suppress
from datetime import timedelta

import pytest
from msgspec.structs import replace

from raytx import Abort, RollbackOrder, Saga, Step, StepFailed
from raytx.orchestrator.core.commit.inquiries import answer_open
from raytx.orchestrator.core.intake import Intake
from raytx.wire.messages import ActKind, Inquiry, Kind, Status
from raytx.wire.records import UNANSWERED, TransactionState
from unit.orchestrator.core.flows.flow_bench import Number, add, flow_of, ship, take
from unit.orchestrator.core.flows.undo_bench import UndoBench

SORRY = Step(
    name="sorry", service="stock", operation="mail", request=lambda c: c.input, after_abort=True
)


async def three_stages(tx, _):
    await take(tx, name="gpu")
    await tx.gather(take(tx, name="card"), ship(tx, name="disk"))
    await ship(tx, name="machine")
    raise Abort("BOOT_FAILED")


def chain(**options):
    def step(name, service, *after):
        return Step(
            name=name, service=service, operation="take", request=lambda c: c.input, after=after
        )

    steps = [
        step("gpu", "stock"),
        step("card", "stock", "gpu"),
        step("disk", "post", "gpu"),
        step("machine", "post", "card", "disk"),
    ]
    return Saga(name="order", input=Number, steps=[*steps, SORRY], **options)


def aborted(kind, apply_wait_ms=0, **options):
    """Return a bench whose order has aborted after all four steps had begun."""
    if kind == "flow":
        bench = UndoBench(
            flow_of(three_stages, steps=[SORRY], **options), apply_wait_ms=apply_wait_ms
        )
    else:
        bench = UndoBench(chain(**options), apply_wait_ms=apply_wait_ms)
        bench.silent = {"machine"}
    bench.caller = bench.submit()
    bench.cancel()
    bench.silent = set()
    return bench


KINDS = pytest.mark.parametrize("kind", ["flow", "saga"])


@KINDS
@pytest.mark.parametrize("is_restarted", [False, True])
def test_later_steps_are_undone_first_and_parallel_ones_together(kind, is_restarted):
    bench = aborted(kind)
    if is_restarted:
        bench.crash()
    assert bench.rounds() == [{"machine"}, {"card", "disk"}, {"gpu"}]
    assert bench.stored().state is TransactionState.ABORTED


@KINDS
def test_the_parallel_order_sends_all_rollbacks_at_once(kind):
    bench = aborted(kind, rollback_order=RollbackOrder.PARALLEL)
    assert bench.rounds() == [{"machine", "card", "disk", "gpu"}]


@KINDS
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("is_resolved", [False, True])
def test_a_parked_rollback_delays_earlier_ones_but_not_the_caller_or_after_abort_steps(
    kind, is_restarted, is_resolved
):
    bench = aborted(kind, apply_wait_ms=600_000)
    assert bench.said(bench.caller) is None
    bench.tick(300_000)
    assert bench.said(bench.caller)[0] == "ABORTED"
    if is_restarted:
        bench.crash()
    assert bench.marks() == [("machine", "E_SERVICE_UNAVAILABLE")]
    assert bench.steps(Kind.PERFORM) == ["sorry"]
    assert bench.undoing() == {"machine"}
    assert bench.core.open_count == 1
    assert bench.inquire("gpu") == "PREPARE"
    if is_resolved:
        bench.act(ActKind.RESOLVE, "machine")
    else:
        bench.acknowledge("machine")
    assert bench.undoing() - {"machine"} == {"card", "disk"}


@KINDS
def test_a_shard_that_has_yet_to_load_a_transaction_lets_no_inquiry_skip_the_order(kind):
    bench = aborted(kind)
    stored = bench.stored()
    bench.core._open.by_id.clear()
    inquiry = Inquiry(bench.id(), "gpu", epoch=1)
    assert bench.core.answer_loaded(inquiry, stored, 0).kind is Kind.PREPARE
    late_rollback = replace(inquiry, is_finished=True)
    assert bench.core.answer_loaded(late_rollback, stored, 0).kind is Kind.ROLLBACK


@KINDS
def test_an_unanswered_prepare_delays_until_its_second_rollback(kind):
    bench = aborted(kind)
    bench.answer("machine", Status.WORKING, code=UNANSWERED, calls=1)
    assert bench.undoing() == {"machine"}


@KINDS
def test_a_step_delays_nothing_once_its_service_reports_that_no_call_was_sent(kind):
    bench = aborted(kind)
    bench.answer("machine", Status.WORKING, is_unsent=True)
    assert bench.undoing() == {"machine", "card", "disk"}


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("is_caught", [False, True])
def test_a_step_that_its_handler_has_refused_delays_nothing(is_restarted, is_caught):
    async def refused(tx, _):
        await take(tx, name="gpu")
        with suppress(*[StepFailed] * is_caught):
            await ship(tx, -1, name="machine")
        await take(tx, name="card")
        raise Abort("NO")

    bench = UndoBench(refused)
    bench.submit()
    if is_restarted:
        bench.crash()
    if is_caught:
        bench.acknowledge("card")
    assert bench.undoing() == {"machine", "gpu"}


@pytest.mark.parametrize(("is_restarted", "undoing"), [(False, {"gpu"}), (True, set())])
def test_a_step_that_the_shard_has_never_sent_delays_nothing(is_restarted, undoing):
    async def held_back(tx, _):
        await take(tx, name="gpu")
        bench.core._delivery.paused = frozenset({"post"})
        await ship(tx, name="machine", timeout=timedelta(seconds=2))

    bench = UndoBench(held_back)
    bench.submit()
    bench.tick(2_100)
    assert bench.steps(Kind.PREPARE) == ["gpu"]
    if is_restarted:
        # A successor cannot know that.
        bench.crash()
    assert bench.undoing() == {"machine", *undoing}


def test_a_locking_step_is_rolled_back_at_once():
    async def locks_first(tx, _):
        await add(tx)
        await ship(tx, name="machine")
        raise Abort("NO")

    bench = UndoBench(locks_first)
    bench.submit()
    assert {"add", "machine"} <= set(bench.steps(Kind.ROLLBACK))


def test_a_commit_undoes_a_failed_block_in_order_and_waits_for_no_step_that_stays():
    async def gives_up(tx, _):
        with suppress(Abort):
            async with tx.attempt():
                await three_stages(tx, None)
        await ship(tx, name="stays")

    bench = UndoBench(gives_up)
    bench.submit()
    assert bench.rounds() == [{"machine"}, {"card", "disk"}, {"gpu"}]
    assert bench.stored().state is TransactionState.COMMITTED


@KINDS
@pytest.mark.parametrize("first", list(RollbackOrder))
def test_a_transaction_keeps_the_order_with_which_it_began(kind, first):
    (second,) = set(RollbackOrder) - {first}
    bench = aborted(kind, rollback_order=first)
    bench.crash(aborted(kind, rollback_order=second).flow)
    assert len(bench.rounds()) == (1 if first is RollbackOrder.PARALLEL else 3)


@KINDS
@pytest.mark.parametrize(("options", "rounds"), [({}, 1), ({"rollback_order": "reversed"}, 3)])
def test_a_transaction_without_a_stored_order_keeps_the_former_default(
    kind, options, rounds, monkeypatch
):
    new_begun = Intake._new_begun
    monkeypatch.setattr(
        Intake, "_new_begun", lambda *given: replace(new_begun(*given), reversed_rollback=None)
    )
    assert len(aborted(kind, **options).rounds()) == rounds


@pytest.mark.parametrize("order", [None, *RollbackOrder])
def test_a_copy_of_a_definition_has_the_same_former_order(order):
    saga = chain(**({"rollback_order": order} if order else {}))
    assert dataclasses.replace(saga, version=2).unstored_order is (order or RollbackOrder.PARALLEL)
    copy = dataclasses.replace(saga, rollback_order=RollbackOrder.REVERSED)
    assert copy.unstored_order is RollbackOrder.REVERSED


def test_the_steps_behind_a_refusal_delay_nothing_after_a_wake():
    gpu, card, _, machine, _ = chain().steps
    card = dataclasses.replace(card, request=lambda _: Number(n=-1))
    machine = dataclasses.replace(machine, after=("card",))
    bench = UndoBench(Saga(name="order", input=Number, steps=[gpu, card, machine]))
    bench.submit(start_ms=bench.now_ms + 5_000)
    bench.wait(6_000)
    assert bench.steps(Kind.PREPARE) == ["gpu", "card"]
    assert "gpu" in bench.undoing()


def test_a_late_rollback_waits_for_no_other_rollback_after_a_restart():
    async def function(tx, _):
        with suppress(Abort):
            async with tx.attempt():
                await take(tx, name="room")
                raise Abort("NO_ROOM")
        await ship(tx, name="pay")
        raise Abort("NO")

    bench = UndoBench(function)
    bench.submit()
    bench.cancel()
    bench.crash()
    late_rollback = Inquiry(bench.id(), "room", 1, is_finished=True)
    txn = bench.core._open.by_id[bench.id()]
    assert answer_open(txn, late_rollback, bench.now_ms).kind is Kind.ROLLBACK
