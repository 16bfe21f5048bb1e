"""The contract check reaches started flows, and handlers that need another order of the flows."""

import asyncio
from datetime import timedelta
from itertools import permutations
from unittest.mock import patch
from uuid import uuid4

import pytest
from pydantic import BaseModel, RootModel

from raytx import (
    Abort,
    App,
    Call,
    Event,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    StepError,
    Subflow,
    Tx,
)
from raytx.testing import check_app, provider_books
from raytx.testing.contract import flows
from raytx.testing.contract.branch import Branch
from raytx.testing.contract.clean_run import CleanRun
from samples import sample


class Sale(BaseModel):
    id: str


class Orders(SerializableService):
    name = "orders"

    def transact_place(self, state: State, sale: tuple[str, str]) -> None:
        order, payment = sale
        state[order] = ["OPEN", payment]

    def transact_move(self, state: State, move: tuple[str, str, str]) -> str | Refused:
        order, old, new = move
        status, payment = state.get(order, ["", ""])
        if status != old:
            return Refused("WRONG_STATUS")
        state[order] = [new, payment]
        return payment

    def transact_forget(self, state: State, order: str) -> None:
        """Raises unless the order exists, as it does when its expiry runs."""
        assert state[order]
        del state[order]


class Cards(Service):
    """Its provider numbers the payments, and raises for any other number."""

    name = "cards"
    call_ms_max = 1_000
    careless = ""

    async def prepare_hold(self, call: Call, order: str) -> str:
        holds = provider_books().holds
        own = (name for name, hold in holds.items() if hold.transaction == call.transaction)
        payment = next(own, f"pay_{len(holds)}")
        provider_books().hold(payment, call.idempotency_key)
        provider_books().state[payment] = order
        return payment

    commit_hold = None

    async def rollback_hold(self, call: Call, order: str, result: str | None) -> None:
        for name, hold in provider_books().holds.items():
            if hold.transaction == call.transaction:
                provider_books().release(name, call.idempotency_key)

    async def perform_void(self, call: Call, payment: str) -> None:
        await self.release("void", call, payment)

    async def perform_refund(self, call: Call, payment: str) -> None:
        await self.release("refund", call, payment)

    async def release(self, handler, call, payment):
        await asyncio.sleep(0)
        assert payment in provider_books().holds
        assert payment in provider_books().state
        try:
            provider_books().release(payment, call.idempotency_key)
        except ConnectionError:
            if handler != self.careless:
                raise


async def place(tx: Tx, sale: Sale) -> None:
    await tx.step("orders.place", (sale.id, await tx.step("cards.hold", sale.id)))


async def pay(tx: Tx, sale: Sale) -> None:
    await tx.step("orders.move", (sale.id, "OPEN", "PAID"))


async def cancel(tx: Tx, sale: Sale) -> None:
    tx.after_commit("cards.void", await tx.step("orders.move", (sale.id, "OPEN", "CANCELLED")))


async def refund(tx: Tx, sale: Sale) -> None:
    tx.after_commit("cards.refund", await tx.step("orders.move", (sale.id, "PAID", "REFUNDED")))


async def place_and_start(tx: Tx, sale: Sale) -> None:
    await place(tx, sale)
    tx.start("child", sale, key=f"child/{sale.id}", at=tx.now + timedelta(days=6))


async def start_if_declined(tx: Tx, sale: Sale) -> None:
    await place(tx, sale)
    try:
        await pay(tx, sale)
    except StepError:
        tx.start("child", sale, key=f"child/{sale.id}")


async def start_through_another(tx: Tx, sale: Sale) -> None:
    await place(tx, sale)
    tx.start("relay", sale, key=f"relay/{sale.id}")


async def relay(tx: Tx, sale: Sale) -> None:
    tx.start("child", sale, key=f"child/{sale.id}")


def reports_of(*examples, careless="", events=(), options=None, **started):
    services = [Orders(), type("Cards", (Cards,), {"careless": careless})()]

    def flow(name, run, example=None):
        own = events if name == "child" else ()
        return Flow(name=name, input=Sale, run=run, services=services, example=example, events=own)

    defined = [flow(run.__name__, run, lambda n: Sale(id=f"o{n}")) for run in examples]
    defined += [flow(name, run) for name, run in started.items()]
    app = App(flows=defined)
    reports = check_app(app, examples=2, cases=3, **(options or {}))
    return {report.service: report for report in reports}


def problems_in(reports):
    return [str(one) for report in reports.values() for one in report.findings]


@pytest.fixture(autouse=True)
def no_other_processes(monkeypatch):
    monkeypatch.setattr(flows, "HASH_SEEDS", ())


@pytest.mark.parametrize("careless", ["void", "refund"])
def test_the_order_of_the_flows_does_not_decide_which_handlers_are_checked(careless):
    for order in list(permutations([place, pay, cancel, refund]))[:: sample(23, long=5)]:
        reports = reports_of(*order, careless=careless)
        (problem,) = problems_in(reports)
        assert "swallowed_error" in problem, order
        assert not any(flows.NO_COMMIT in report.notes for report in reports.values())


def test_remembered_probes_give_the_same_reports_with_fewer_runs(monkeypatch):
    def search():
        real = CleanRun.try_out
        with patch.object(CleanRun, "try_out", autospec=True, side_effect=real) as probes:
            return reports_of(place, pay, cancel, refund, careless="refund"), probes.call_count

    reports, count = search()
    monkeypatch.setattr(Branch, "probe", Branch._try_out)
    expected, repeated_count = search()
    assert reports == expected
    assert count < repeated_count


def test_a_fake_meets_only_the_ids_that_it_has_issued():
    assert problems_in(reports_of(place, cancel, pay, refund)) == []


def test_a_flow_that_raises_in_the_only_state_that_it_accepts_is_found():
    async def broken(tx: Tx, sale: Sale) -> None:
        await cancel(tx, sale)
        raise KeyError(sale.id)

    (problem,) = problems_in(reports_of(place, pay, broken))
    assert "KeyError" in problem


def test_a_flow_may_raise_in_a_state_that_only_the_search_gives_it():
    async def close(tx: Tx, sale: Sale) -> None:
        try:
            await tx.step("orders.move", (sale.id, "OPEN", "OPEN"))
        except StepError as error:
            if error.code.endswith("WRONG_STATUS"):
                return
            raise
        raise KeyError(sale.id)

    assert problems_in(reports_of(place, pay, close)) == []


@pytest.mark.parametrize("parent", [place_and_start, start_if_declined, start_through_another])
def test_a_started_flow_gets_the_inputs_and_the_state_of_its_parent(parent):
    (problem,) = problems_in(reports_of(parent, child=cancel, relay=relay, careless="void"))
    assert "swallowed_error" in problem


def test_a_started_flow_must_be_deterministic():
    async def child(tx: Tx, sale: Sale) -> None:
        await tx.step("orders.place", (sale.id, str(uuid4())))

    assert not reports_of(place_and_start, child=child)["child"].ok


def test_a_started_flow_may_rely_on_its_parent_and_on_its_time():
    async def parent(tx: Tx, sale: Sale) -> None:
        await place_and_start(tx, sale)
        tx.start("child", sale, key=f"child/{sale.id}", at=tx.now + timedelta(days=6))

    async def child(tx: Tx, sale: Sale) -> None:
        assert tx.now.day == 20
        await tx.step("orders.forget", sale.id)

    reports = reports_of(parent, child=child)
    assert problems_in(reports) == []
    assert list(reports) == ["orders", "cards", "parent"]
    assert not any("forget" in note for note in reports["orders"].notes)


def test_a_flow_that_starts_itself_is_checked_a_limited_number_of_times():
    async def child(tx: Tx, sale: Sale) -> None:
        tx.start("child", Sale(id=f"{sale.id}+"), key=f"child/{sale.id}+")

    reports = reports_of(place_and_start, child=child, options={"reports_started": True})
    assert reports["child"].ok
    assert reports["child"].cases == 8


def test_a_started_flow_without_sample_events_gets_a_note():
    class Code(BaseModel):
        text: str

        def model_post_init(self, _context):
            raise ValueError("no such code")

    events = [Event("code", Code)]
    options = {"reports_started": True}
    report = reports_of(place_and_start, child=pay, events=events, options=options)["child"]
    assert report.ok
    assert "it was not checked completely" in report.notes[-1]


@pytest.mark.parametrize("is_empty", [True, False])
def test_an_empty_undo_in_a_started_flow_gets_a_note_and_a_partial_one_a_warning(is_empty):
    services = [Orders(), Cards()]

    async def do(tx: Tx, sale: Sale) -> Sale:
        await tx.step("orders.place", (f"{sale.id}+", ""))
        return sale

    async def undo(tx: Tx, sale: Sale) -> None:
        if not is_empty:
            await tx.step("cards.hold", sale.id)

    def flow(run, *others, **options):
        return Flow(
            name=run.__name__, input=Sale, run=run, services=[*services, *others], **options
        )

    paying = Subflow(do=flow(do), undo=flow(undo))

    async def child(tx: Tx, sale: Sale) -> None:
        await tx.step(paying.prepare, sale)

    parent = flow(place_and_start, example=lambda n: Sale(id=f"o{n}"))
    reports = check_app(App(flows=[parent, flow(child, paying)]), examples=2, cases=0)
    assert any("changes nothing at orders" in note for one in reports for note in one.notes)
    assert any(report.warnings for report in reports) is not is_empty


def test_a_flow_that_made_up_events_keep_from_committing_is_told_so():
    verdict = Event("verdict", str)

    async def review(tx, _):
        if await tx.wait(verdict, timeout=timedelta(days=1)) != "a clerk's secret word":
            raise Abort("UNKNOWN_CLERK")

    flow = Flow(
        name="review",
        input=RootModel[int],
        run=review,
        services=[],
        events=[verdict],
        example=RootModel[int],
    )
    (report,) = check_app(App(flows=[flow]))
    assert flows.MADE_UP_EVENTS in report.notes
