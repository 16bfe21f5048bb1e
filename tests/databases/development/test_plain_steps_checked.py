"""`raytx test` and `with_fakes` understand query steps, and holds that a later flow captures."""

import sys
from contextlib import suppress
from datetime import timedelta
from types import ModuleType

import pytest
from psycopg import Connection
from pydantic import BaseModel

from raytx import (
    App,
    Call,
    DatabaseService,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    StepError,
    Tx,
)
from raytx.hazards.rules import hazard_in
from raytx.storage.postgres.url import find_url
from raytx.testing import given, provider_books, with_fakes
from raytx.testing.contract import flows
from raytx.testing.run_all import CheckPlan, run_all

SCHEMA = """
CREATE TABLE shows (id int PRIMARY KEY, free int, cents int);
INSERT INTO shows VALUES (0, 2, 500);
CREATE TABLE tickets (id int PRIMARY KEY, hold text, is_paid bool DEFAULT false)"""


class Ticket(BaseModel):
    id: int


class Box(DatabaseService):
    name = "box"
    commits_last = True
    transaction_isolation = "READ COMMITTED"

    def query_free(self, db: Connection, show: int) -> int:
        return db.execute("SELECT free FROM shows WHERE id = %s", [show]).fetchone()[0]

    def query_price(self, db: Connection, show: int) -> int:
        return db.execute("SELECT cents FROM shows WHERE id = %s", [show]).fetchone()[0]

    def transact_set(self, db: Connection, free: int) -> None:
        db.execute("UPDATE shows SET free = %s", [free])

    def transact_take(self, db: Connection, seen: int) -> Refused | None:
        taken = db.execute("UPDATE shows SET free = free - 1 WHERE free > 0").rowcount
        return None if taken else Refused("SOLD_OUT")


class Acquirer(Service):
    name = "acquirer"
    call_ms_max = 2_000
    commit_hold = commit_capture = None

    async def prepare_hold(self, call: Call, cents: int) -> str:
        provider_books().hold(call.reference, call.idempotency_key)
        return call.reference

    async def rollback_hold(self, call: Call, cents: int, result: str | None) -> None:
        provider_books().release(call.reference, call.idempotency_key)

    async def prepare_capture(self, call: Call, hold: str) -> None:
        provider_books().capture(hold, call.idempotency_key)

    async def rollback_capture(self, call: Call, hold: str, result: None) -> None:
        provider_books().release(hold, call.idempotency_key)


box = Box(pytest.fail)
acquirer = Acquirer()


async def overwriting(tx: Tx, ticket: Ticket) -> None:
    await tx.step(box.transact_set, await tx.step(box.query_free, 0) - 1)


async def checking_again(tx: Tx, ticket: Ticket) -> None:
    await tx.step(box.transact_take, await tx.step(box.query_free, 0))


async def holding(tx: Tx, ticket: Ticket) -> int:
    cents = await tx.step(box.query_price, 0)
    await tx.step(acquirer.prepare_hold, cents)
    with suppress(StepError):
        await tx.step(box.transact_take, 0)
        return cents
    await tx.sleep(timedelta(seconds=2))
    await tx.step(box.transact_take, 0)
    return cents


def app_of(function):
    flow = Flow(
        name="book",
        input=Ticket,
        run=function,
        services=[box, acquirer],
        example=lambda number: Ticket(id=number),
    )
    return App(flows=[flow])


@pytest.mark.parametrize(
    ("function", "hazards"),
    [(overwriting, {"unlocked_read"}), (checking_again, set()), (holding, set())],
)
def test_only_a_query_that_is_written_back_is_a_warning(
    server, tmp_path, monkeypatch, function, hazards
):
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    monkeypatch.setitem(sys.modules, "box_app", module := ModuleType("box_app"))
    module.app = app_of(function)
    (tmp_path / "box.sql").write_text(SCHEMA)
    plan = CheckPlan(
        "box_app:app", parts=("contract",), postgres=find_url(server.url), schema=tmp_path
    )
    reports = run_all(plan).contracts
    warnings = [text for report in reports for text in report.warnings]
    assert all(report.ok for report in reports), "\n".join(map(str, reports))
    assert set(map(hazard_in, warnings)) == hazards
    assert all("check its answer again" in text for text in warnings)


class FakeBox(SerializableService):
    name = "box"

    def query_free(self, state: State, show: int) -> int:
        return 0

    def query_price(self, state: State, show: int) -> int:
        return 700

    def transact_set(self, state: State, free: int) -> None: ...

    def transact_take(self, state: State, seen: int) -> Refused | None: ...


def test_a_fake_answers_with_its_own_query_and_a_hold_may_stay_open():
    scenario = given(with_fakes(app_of(holding), FakeBox())).submitted("book", Ticket(id=1))
    assert scenario.expect("COMMITTED").value() == 700


def test_a_fake_may_refuse_a_step_that_follows_a_query():
    class SoldOut(FakeBox):
        def transact_take(self, state: State, seen: int) -> Refused | None:
            return Refused("SOLD_OUT")

    scenario = given(with_fakes(app_of(checking_again), SoldOut())).submitted("book", Ticket(id=1))
    scenario.expect("ABORTED", "SOLD_OUT")


def test_a_fake_keeps_the_order_of_queries_and_writes():
    async def late(tx: Tx, ticket: Ticket) -> None:
        await tx.step(box.transact_take, 0)
        await tx.step(box.query_free, 0)

    scenario = given(with_fakes(app_of(late), FakeBox())).submitted("book", Ticket(id=1))
    assert (
        "before the flow's first transact_ step" in scenario.expect("ABORTED")._outcome("").message
    )
