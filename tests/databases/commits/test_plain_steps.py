"""Queries as steps, holds without a commit, and waits after refusals."""

import asyncio
import threading
from contextlib import suppress
from datetime import timedelta

import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from databases.banks import ONCE, Bank, Cards, Points, Script, sql, transfer
from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    DatabaseService,
    DefiniteError,
    Event,
    Flow,
    Refused,
    Service,
    State,
    StepError,
)
from raytx.actors.runtime.queries.query_steps import FAKES_DATABASE
from raytx.values.codec import codec_of

pytestmark = pytest.mark.gate_on_postgres

BALANCE = "SELECT balance FROM accounts WHERE id = 0"
GO = Event("go", None)
A_DAY = timedelta(days=1)


class Rating(Cards):
    async def query_score(self, call: Call, card: str) -> int | Refused:
        self.calls.append(f"score {card}")
        self.during()
        return Refused("FRAUD") if card == "bad" else len(card)


class Holding(Cards):
    commit_charge = None


def wake(rig):
    rig.client.signal(GO, key="order").answer(WAIT_S)


async def quoted(tx):
    price = await tx.step("east.query_run", BALANCE)
    await tx.wait(GO)
    await tx.step("cards.charge", price)
    await tx.step("east.add", (1, 1))
    return price


@pytest.mark.each_dialect
def test_a_query_holds_nothing_and_its_result_outlasts_a_restart(rig, ops):
    rig.events = [GO]
    rig.submit(quoted, key="order").waiting().answer(WAIT_S)
    rig.stop()
    sql(rig.urls[0], "UPDATE accounts SET balance = 900 WHERE id = 0")
    wake(rig)
    outcome = rig.client.lookup(key="order").applied().answer(WAIT_S)
    assert outcome.value == "100"
    assert "run" not in outcome.results
    assert rig.cards.calls == ["prepare 100", "commit 100"]
    assert ops.command("show", "order")["steps"][0]["state"] == "DONE"
    assert ops.violations() == []


@pytest.mark.each_dialect
def test_a_query_that_writes_fails_and_changes_nothing(rig):
    async def order(tx):
        await tx.step("east.query_run", "UPDATE accounts SET balance = 0")

    assert "query_run may only read" in rig.run(order).message
    assert rig.balances() == [100, 100]


def test_a_query_that_raises_names_its_line(rig):
    async def order(tx):
        await tx.step("east.query_run", "SELECT 1 / 0", prepare_retry=ONCE)

    message = rig.run(order).message
    assert "DivisionByZero" in message
    assert "banks.py" in message


def test_a_query_may_take_no_request_and_may_refuse(rig):
    class Counting(Bank):
        def query_count(self, db) -> int:
            return db.execute("SELECT count(*) FROM accounts WHERE id = 0").fetchone()[0]

        def query_none(self, db, request: int) -> int | Refused:
            return Refused("UNKNOWN")

    async def order(tx):
        with suppress(StepError):
            return await tx.step(rig.east.query_none, 1)
        return await tx.step(rig.east.query_count)

    rig.east = Counting("east", rig.urls[0])
    assert rig.run(order).value == 1


@pytest.mark.parametrize("is_gathered", [False, True])
def test_a_database_query_cannot_follow_the_flows_own_writes(rig, is_gathered):
    async def order(tx):
        steps = tx.step("east.add", (0, 1)), tx.step("west.query_run", BALANCE)
        return await tx.gather(*steps) if is_gathered else [await step for step in steps]

    assert "before the flow's first transact_ step" in rig.run(order).message
    assert rig.balances() == [100, 100]


def test_a_providers_query_may_follow_them_and_is_never_undone(rig, ops):
    async def order(tx, is_bad):
        await transfer(tx, 1)
        score = await tx.step("cards.query_score", "bad" if is_bad else "visa")
        raise Abort("TOO_LOW", str(score))

    rig.cards = Rating()
    assert rig.run(order, 0).message == "4"
    assert rig.run(order, 1).code == "FRAUD"
    assert rig.cards.calls == ["score visa", "score bad"]
    assert ops.violations() == []


def test_a_provider_that_forwards_unknown_attributes_has_queries_too(rig):
    class Forwarding(Rating):
        def __getattr__(self, name):
            if name != FAKES_DATABASE:
                raise AttributeError(name)

    async def order(tx):
        return await tx.step("cards.query_score", "visa")

    rig.cards = Forwarding()
    assert rig.run(order).value == 4


def test_a_providers_query_is_retried(rig):
    def fail_once():
        rig.cards.during = lambda: None
        raise ConnectionError

    async def order(tx):
        return await tx.step("cards.query_score", "visa")

    rig.cards = Rating()
    rig.cards.during = fail_once
    assert rig.run(order).value == 4
    assert rig.cards.calls == ["score visa"] * 2


def test_a_hanging_query_is_sent_again_although_its_provider_has_nothing_else(rig):
    class Scores(Service):
        name = "cards"
        call_ms_max = 1_000

        async def query_score(self, call: Call, card: str) -> int:
            keys.append(call.idempotency_key)
            if len(keys) == 1:
                await asyncio.Event().wait()
            return len(card)

    async def order(tx):
        return await tx.step("cards.query_score", "visa", timeout=timedelta(seconds=20))

    keys = []
    rig.cards = Scores()
    assert rig.run(order).value == 4
    assert len(set(keys)) == 1


def test_methods_that_are_no_queries_fail_only_when_awaited(rig, ops):
    class Helped(Cards):
        async def query_api(self, path, *, retries: "Missing" = 3):  # noqa: F821
            return path

        def query_state(self, state, request: int) -> int:
            return request

    async def order(tx, number):
        handlers = rig.cards.query_api, rig.cards.query_state, rig.points.query_total
        await tx.step(handlers[number], None)

    async def charge(tx):
        await tx.step("cards.charge", "visa")

    rig.cards = Helped()
    assert rig.run(charge).committed
    assert list(rig.cards.operations()) == ["charge"]
    for number, words in enumerate(("call: Call", "a prepare_ handler", "a transact_ h")):
        assert words in rig.run(order, number).message
    assert ops.violations() == []


def test_a_databases_helper_whose_types_cannot_be_stored_fails_only_when_awaited(rig):
    class Helped(Bank):
        def query_row(self, db, number: int) -> BaseModel: ...

    async def order(tx):
        await tx.step(rig.east.query_row, 1)

    rig.east = Helped("east", rig.urls[0])
    assert rig.run(transfer, 1).committed
    assert "an annotation that pydantic cannot use" in rig.run(order).message


@pytest.mark.parametrize("is_provider", [False, True])
def test_a_flow_does_not_spoil_the_model_of_a_query_that_is_completed_later(
    monkeypatch, is_provider
):
    class Page(BaseModel):
        rows: "list[LaterRow]"  # noqa: F821

    class Paged(Bank):
        def query_page(self, db, number: int) -> Page: ...

        def query_pages(self, db, number: int) -> list[Page]: ...

    class PagedCards(Cards):
        async def query_page(self, call: Call, number: int) -> Page: ...

    async def order(tx, script): ...

    service = PagedCards() if is_provider else Paged("east", pytest.fail)
    Flow(name="order", input=Script, run=order, services=[service])
    monkeypatch.setitem(globals(), "LaterRow", Script)
    assert codec_of(Page).classes == [Page, Script]
    assert is_provider or "pages" in service.bound_queries


def test_an_operation_that_is_named_like_a_query_keeps_its_name(rig):
    class Named(Bank):
        def transact_query_run(self, db, statement: str) -> str:
            return "the operation"

    async def order(tx):
        return await tx.step("east.query_run", BALANCE)

    rig.east = Named("east", rig.urls[0])
    assert rig.run(order).value == "the operation"


def test_query_steps_and_clients_have_connections_of_their_own(rig):
    class Slow(Bank):
        connections_max = 1

        def query_slowly(self, db, number: int) -> int:
            entered.append(number)
            assert may_end.wait(WAIT_S)
            return number

    async def order(tx, number):
        return await tx.step("east.query_slowly", number, prepare_retry=ONCE)

    entered = []
    may_end = threading.Event()
    rig.east = Slow("east", rig.urls[0])
    first = rig.submit(order, 0)
    until(lambda: entered)
    second = rig.submit(order, 1)
    try:
        second.accepted().answer(WAIT_S)
        assert rig.client.query(rig.east.query_run, BALANCE).answer() == "100"
        assert entered == [0]
    finally:
        may_end.set()
    assert [one.outcome(WAIT_S).value for one in (first, second)] == [0, 1]


def test_after_a_restore_a_served_call_does_not_get_a_new_price(rig, ops):
    class BackingUp(Bank):
        def query_run(self, db, statement: str) -> str:
            if not rig.cards.calls:
                ops.back_up()
            return super().query_run(db, statement)

    async def order(tx):
        price = await tx.step("east.query_run", BALANCE, prepare_retry=ONCE)
        await tx.step("east.add", (1, 1))
        await tx.step("cards.charge", price)

    rig.east = BackingUp("east", rig.urls[0])
    rig.run(order, key="order")
    ops.restore()
    sql(rig.urls[0], "UPDATE accounts SET balance = 900 WHERE id = 0")
    parked = ops.await_parking()
    ops.operator.retry(["order"], who="me", served=["charge"])
    until(lambda: parked not in ops.stored().parked)
    until(lambda: ops.stored().parked or ops.stored().decided)
    assert rig.cards.calls == ["prepare 100", "commit 100"]


def test_a_flow_that_only_reads_is_not_parked_after_a_restore(rig, ops):
    async def order(tx):
        return await tx.step("east.query_run", BALANCE)

    assert rig.client
    ops.back_up()
    rig.run(order, key="order")
    ops.restore()
    assert rig.run(order, key="order").value == "100"


def test_a_hold_without_a_commit_stays_open_and_an_abort_voids_it(rig, ops):
    async def order(tx, amount):
        await tx.step("cards.charge", str(amount))
        await transfer(tx, amount)

    rig.cards = Holding()
    assert rig.run(order, 1).committed
    assert rig.run(order, 500).code == "NO_FUNDS"
    assert rig.cards.calls == ["prepare 1", "prepare 500", "rollback 500"]
    assert ops.violations() == []


def test_a_provider_cannot_do_without_its_rollback():
    class Careless(Holding):
        rollback_charge = None

    with pytest.raises(DefiniteError, match="a call that has timed out may have taken effect"):
        App([Careless()], [])


def test_a_provider_without_a_commit_is_told_how_to_say_so():
    with pytest.raises(DefiniteError, match="write `commit_charge = None`"):

        class Forgetful(Service):
            name = "cards"
            prepare_charge = Cards.prepare_charge
            rollback_charge = Cards.rollback_charge


def test_a_deploy_cannot_drop_the_commit_of_an_open_hold(rig):
    async def order(tx):
        await tx.step("cards.charge", "visa")
        await tx.sleep(A_DAY)

    rig.submit(order).waiting().answer(WAIT_S)
    rig.stop()
    rig.cards = Holding()
    with pytest.raises(DefiniteError, match="without commit"):
        assert rig.client


async def patient(tx):
    while True:
        seen = await tx.step("east.query_run", BALANCE)
        try:
            return [seen, await tx.step("east.add", (0, -150))]
        except StepError:
            await tx.wait(GO, item=seen)


@pytest.mark.each_dialect
def test_a_flow_may_wait_after_a_refusal_and_keeps_no_connection(rig, ops):
    async def refill(tx):
        await tx.step("east.add", (0, 100))

    rig.events = [GO]
    rig.east.connections_max = 1
    rig.submit(patient, key="order").waiting().answer(WAIT_S)
    assert rig.run(refill).committed
    rig.stop()
    rig.client.signal(GO, key="order", item="100").answer(WAIT_S)
    assert rig.client.lookup(key="order").applied().answer(WAIT_S).value == ["200", 50]
    assert rig.prepared() == [0, 0]
    assert ops.violations() == []


def test_an_event_that_has_arrived_early_also_ends_the_refused_steps(rig):
    early = Event("early", None)

    async def order(tx):
        await tx.wait(GO)
        with suppress(StepError):
            await tx.step("east.add", (0, -150))
        await tx.receive(early)
        return await tx.step("east.query_run", BALANCE)

    rig.events = [GO, early]
    rig.east.connections_max = 1
    handle = rig.submit(order, key="order")
    handle.waiting().answer(WAIT_S)
    rig.client.signal(early, key="order").answer(WAIT_S)
    wake(rig)
    assert handle.outcome(WAIT_S).value == "100"


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize(("points", "following"), [(1, "east.query_run"), (-1, "east.note")])
def test_what_may_follow_a_receive_does_not_depend_on_when_its_event_arrives(
    rig, ops, is_early, points, following
):
    class Noting(Bank):
        rollback_note = None

        def prepare_note(self, db, statement: str) -> str:
            return self.query_run(db, statement)

    class Picky(Points):
        def transact_earn(self, state: State, count: int) -> int | Refused:
            return super().transact_earn(state, count) if count > 0 else Refused("NO_POINTS")

    async def order(tx):
        await tx.wait(GO, item="first")
        with suppress(StepError):
            await tx.step("points.earn", points)
        await tx.receive(paid)
        seen = await tx.step(following, BALANCE)
        await tx.wait(GO, item="last")
        return [seen, await tx.step("points.earn", 1)]

    def send(event, **options):
        rig.client.signal(event, key="order", **options).answer(WAIT_S)

    def sleeps_in(item):
        records = ops.stored().sleeper
        return ops.stored().parked or (records and records.stages[-1].wait.item == item)

    paid = Event("paid", None)
    rig.events = [GO, paid]
    rig.east = Noting("east", rig.urls[0])
    rig.points = Picky()
    rig.submit(order, key="order").waiting().answer(WAIT_S)
    if is_early:
        send(paid)
    send(GO, item="first")
    if not is_early:
        until(lambda: sleeps_in(""))
        send(paid)
    until(lambda: sleeps_in("last"))
    assert not ops.stored().parked
    rig.stop()
    send(GO, item="last")
    outcome = rig.client.lookup(key="order").applied().answer(WAIT_S)
    assert outcome.value == ["100", max(points, 0) + 1]
    assert ops.violations() == []


def test_a_flow_cannot_wait_if_only_some_of_its_steps_were_refused(rig):
    async def order(tx):
        with suppress(StepError):
            await transfer(tx, 500)
        await tx.sleep(A_DAY)

    assert "cannot wait after" in rig.run(order).message
    assert rig.balances() == [100, 100]


class WithSession(DatabaseService):
    name = "east"

    def query_run(self, db: Session, statement: str) -> str:
        return str(db.execute(text(statement)).scalar())


class WithAsyncSession(DatabaseService):
    name = "east"

    async def query_run(self, db: AsyncSession, statement: str) -> str:
        return str((await db.execute(text(statement))).scalar())


@pytest.mark.parametrize("kind", [WithSession, WithAsyncSession])
def test_each_query_step_of_a_session_reads_afresh_and_cannot_write(rig, kind):
    async def order(tx):
        first = await tx.step("east.query_run", BALANCE)
        await tx.step("cards.charge", first)
        second = await tx.step("east.query_run", BALANCE)
        try:
            await tx.step("east.query_run", "UPDATE accounts SET balance = 0 RETURNING id")
        except StepError as error:
            return [first, second, "may only read" in error.message]

    rig.east = kind(rig.urls[0])
    rig.app_options = {"allow": ["caught_mistake"]}
    rig.cards.during = lambda: sql(rig.urls[0], "UPDATE accounts SET balance = 900")
    assert rig.run(order).value == ["100", "900", True]


class WithoutQuery(Bank):
    query_run = None


class WithOtherResult(Bank):
    def query_run(self, db, statement: str) -> list[int]: ...


@pytest.mark.parametrize("kind", [WithoutQuery, WithOtherResult])
def test_a_deploy_cannot_take_a_sleeping_flows_query_away(rig, kind):
    rig.events = [GO]
    rig.submit(quoted).waiting().answer(WAIT_S)
    rig.stop()
    rig.east = kind("east", rig.urls[0])
    with pytest.raises(DefiniteError, match="run"):
        assert rig.client


def test_a_result_that_is_too_large_fails_the_step(rig):
    async def order(tx):
        await tx.step("east.query_run", "SELECT repeat('x', 20000000)")

    assert rig.run(order).code == "E_TOO_LARGE"
