"""The contract check, the bench and scenarios work with fallbacks, holds and quantities."""

from dataclasses import replace

import pytest

from raytx import App, Flow, NotYet, State, StepError, StepFailed, Tx
from raytx.actors.shop.serializable import app as serializable_app
from raytx.testing import ServiceBench, check_app, given
from stored_data import theatre
from stored_data.theatre import DAY, Done, Order, cards, paid


class Hall(theatre.Hall):
    def transact_count_down(self, state: State, order: Order) -> Done:
        state["tea"] -= order.teas
        return Done()

    def transact_look(self, state: State, order: Order) -> Done:
        return Done(text=str(state["tea"]))

    def query_held(self, state: State, order: Order) -> Done:
        return Done(text=f"{state.held(order.seat)} {state.held('tea')}")


hall = Hall()


def app_of(run) -> App:
    stock = Flow(name="restock", input=Order, run=theatre.restock, services=[hall])
    flow = Flow(name="sale", input=Order, run=run, services=[hall, cards], events=[paid])
    flow = replace(flow, example=lambda n: Order(seat=f"A{n // 2}", guest=f"guest {n}"))
    return App([hall, cards], [stock, flow], opening=[("restock", {"teas": 1_000})])


async def undone_after_a_wait(tx: Tx, order: Order) -> None:
    await tx.step(hall.transact_sell, order)
    await tx.step(cards.prepare_charge, order)
    await tx.wait(paid, timeout=DAY)
    try:
        await tx.gather(tx.step(hall.transact_sell, order), tx.step(hall.transact_book, order))
    except StepError:
        await tx.step(hall.transact_restock, Order(teas=1))


async def forgets_take(tx: Tx, order: Order) -> None:
    await tx.step(hall.transact_count_down, order)
    await tx.wait(paid, timeout=DAY)


async def reads_the_quantity(tx: Tx, order: Order) -> None:
    await tx.step(hall.transact_sell, order)
    await tx.step(hall.transact_look, order)


async def book(tx: Tx, order: Order) -> None:
    await tx.step(hall.transact_book, order)


async def catches_too_little(tx: Tx, order: Order) -> None:
    try:
        await book(tx, order)
    except StepFailed:
        await tx.step(hall.transact_sell, order)


async def catches_exceptions(tx: Tx, order: Order) -> None:
    try:
        await book(tx, order)
    except Exception:  # noqa: BLE001
        await tx.step(hall.transact_sell, order)


async def breaks_in_its_fallback(tx: Tx, order: Order) -> None:
    try:
        await tx.step(hall.transact_sell, order)
    except StepError:
        raise KeyError(order.seat) from None


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        (theatre.reserve, ""),
        (undone_after_a_wait, ""),
        (forgets_take, "sale rewrites the int under key 'tea' in transact_count_down and then"),
        (reads_the_quantity, "transact_look reads the quantity 'tea', which many"),
        (catches_too_little, "`except StepFailed` in line"),
        (catches_exceptions, "`except Exception` in line"),
    ],
)
def test_the_check_passes_with_a_note_for_each_trap(run, expected) -> None:
    reports = check_app(app_of(run), examples=4, cases=2)
    assert all(report.ok for report in reports), "\n".join(map(str, reports))
    notes = [note for one in reports for note in one.notes if "example" not in note]
    notes = [note for note in notes if "hash seeds" not in note]
    assert [note[: len(expected)] for note in notes] == ([expected] if expected else []), notes


def test_the_check_takes_the_fallback_of_a_locking_step() -> None:
    *_, report = check_app(app_of(breaks_in_its_fallback), examples=4, cases=2)
    assert "KeyError" in report.findings[0].told


def test_a_scenario_shows_undone_steps_but_no_built_in_ones() -> None:
    scenario = given(app_of(theatre.reserve)).submitted("sale", {}).signalled(paid, {})
    ended = scenario.refused_at("seat").expect("COMMITTED")
    assert ended.steps() == {"seat": "REFUSED", "tea": "ROLLED_BACK", "standing": "COMMITTED"}
    assert ended.stored("hall") == {"tea": 1_000, "Standing ann": "ann"}


@pytest.mark.parametrize("ending", ["commit", "rollback"])
@pytest.mark.parametrize("parts", [1, 2])
def test_a_held_transaction_refuses_others_until_it_ends(ending, parts) -> None:
    bench = ServiceBench(Hall())
    bench.state["tea"] = 5
    bench.prepare("ann", "book", {})
    assert isinstance(bench.prepare("bob", "book", {}), NotYet)
    if parts == 2:
        bench.hold("ann")
    bench.prepare("ann", "sell", {})
    bench.hold("ann")
    assert bench.prepare("bob", "book", {}).code == "E_HELD"
    assert bench.prepare("bob", "sell", {}).code == "E_TOO_LITTLE"
    assert bench.query("held", {}).text == "1 3"
    assert dict(bench.state) == {"tea": 5}
    assert bench.audit().violations == []
    getattr(bench, ending)("ann", "book")
    assert dict(bench.state) == ({"A1": "ann", "tea": 2} if ending == "commit" else {"tea": 5})
    assert bench.query("held", {}).text == "0 0"
    assert bench.audit().violations == []
    assert "PREPARED" not in {row.state for row in bench.rows.values()}
    with pytest.raises(KeyError, match="no prepared transact_ operation"):
        bench.hold("ann")


def test_the_serializable_shop_keeps_the_contract() -> None:
    reports = check_app(serializable_app, examples=4, cases=2, flows=[])
    assert all(report.ok for report in reports), "\n".join(map(str, reports))
    assert [note for one in reports for note in one.notes if "state.take" in note] == []
