"""Direct steps run the same kinds of handler as `transact_` steps do."""

from decimal import Decimal
from enum import Enum

import pytest
from django.db import transaction
from django.db.models import F
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from databases.banks import Cards, sql
from databases.django_banks import accounts, use_in_django
from databases.stacks import DRIVERS, new_engine
from databases.tills import DirectTill, failing, install_till, journal
from polling import WAIT_S
from raytx import Abort, AbortReason, Call, DatabaseService, DjangoService, Refused, StepError

ADD = text("UPDATE accounts SET balance = balance + :amount WHERE id = :account")
BALANCE = text("SELECT balance FROM accounts WHERE id = 0")


class OverdrawnError(Exception): ...


class Currency(Enum):
    EURO = "EUR"


class Payment(BaseModel):
    amount: Decimal
    currency: Currency = Currency.EURO
    note: str | None = None


class Paid(BaseModel):
    left: Decimal
    currency: Currency


def take(db, payment):
    db.execute(ADD, {"amount": -int(payment.amount), "account": 0})
    left = db.scalar(BALANCE)
    db.commit()
    if left < 0:
        raise OverdrawnError
    return Paid(left=left, currency=payment.currency)


def book(db, account, amount):
    db.execute(ADD, {"amount": int(amount), "account": account})


class OnSession(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"
    refusals = {OverdrawnError: "NO_FUNDS"}

    def prepare_pay(self, db: Session, payment: Payment) -> Paid:
        return take(db, payment)

    def commit_pay(self, db: Session, payment: Payment, result: Paid) -> None:
        assert result.currency is payment.currency is Currency.EURO
        book(db, 1, result.left)

    def rollback_pay(self, db: Session, payment: Payment, result: Paid) -> None:
        book(db, 0, payment.amount)


class OnOwnEngine(OnSession):
    def rollback_pay(self, db: Session, payment: Payment, result: Paid) -> None:
        with self.engine.begin() as own:
            book(own, 0, payment.amount)


class OnAsyncSession(OnSession):
    async def prepare_pay(self, db: AsyncSession, payment: Payment) -> Paid:
        return await db.run_sync(take, payment)

    async def commit_pay(self, db: AsyncSession, payment: Payment, result: Paid) -> None:
        await db.run_sync(book, 1, result.left)

    async def rollback_pay(self, db: AsyncSession, payment: Payment, result: Paid) -> None:
        await db.run_sync(book, 0, payment.amount)


async def pay(tx, amount, is_declined=False):
    paid = await tx.step("east.pay", Payment(amount=amount))
    if is_declined:
        raise Abort("DECLINED")
    return int(paid.left)


def check_payments(rig):
    assert rig.run(pay, 10).value == 90
    assert rig.run(pay, 20, True).code == "DECLINED"
    assert rig.run(pay, 91).code == "NO_FUNDS"
    assert rig.balances(0)[0] == 90
    assert rig.balances(1)[0] == 190


@pytest.mark.each_dialect
def test_handlers_take_a_session_and_models_and_refuse_by_raising(rig):
    rig.east = OnSession(rig.urls[0])
    check_payments(rig)


@pytest.mark.parametrize("driver", DRIVERS)
def test_handlers_run_on_the_engine_of_their_service(rig, driver):
    engine = new_engine(rig.urls[0], driver)
    kind = OnAsyncSession if engine.dialect.is_async else OnOwnEngine
    rig.east = type("Shop", (kind,), {"engine": engine})()
    check_payments(rig)


@pytest.mark.parametrize("kind", [DatabaseService, DjangoService])
def test_every_handler_may_take_several_arguments(rig, monkeypatch, kind):
    lent = Session if kind is DatabaseService else object

    def add(db, account, amount):
        if kind is DatabaseService:
            return book(db, account, amount)
        return accounts().filter(id=account).update(balance=F("balance") + amount)

    class Shop(kind):
        name = "east"
        transaction_isolation = "READ COMMITTED"

        def query_fee(self, db: lent, amount: int, percent: int = 10) -> int:
            return amount * percent // 100

        def prepare_take(self, db: lent, account: int, amount: int) -> None:
            add(db, account, -amount)

        def rollback_take(
            self, db: lent, account: int, amount: int, result: None, reason: AbortReason
        ) -> None:
            add(db, account, amount - len(reason.code))

        def transact_give(self, db: lent, account: int, amount: Decimal) -> None:
            add(db, account, int(amount))

        def transact_tip(self, db: lent) -> None:
            add(db, 1, 1)

    async def order(tx, amount):
        fee = await tx.step(rig.east.query_fee, amount)
        await tx.step(rig.east.prepare_take, 0, amount)
        await tx.step(rig.east.transact_give, 1, Decimal(amount - fee))
        await tx.step(rig.east.transact_tip)
        if amount == 20:
            raise Abort("NO")

    use_in_django(rig, monkeypatch)
    is_django = kind is DjangoService
    rig.east = type("Shop", (Shop,), {"alias": "east"})() if is_django else Shop(rig.urls[0])
    assert [rig.run(order, amount).code for amount in (10, 20)] == ["", "NO"]
    assert (rig.balances(0)[0], rig.balances(1)[0]) == (88, 110)


@pytest.mark.each_dialect
def test_on_commit_runs_once_after_the_commit_of_each_handler(rig, monkeypatch):
    def change(handler, amount):
        accounts().filter(id=0).update(balance=F("balance") + amount)
        transaction.on_commit(lambda: seen.append((handler, rig.balances()[0])), "east")
        hooks[handler]()

    class Shop(DjangoService):
        name = "east"
        alias = "east"
        transaction_isolation = "READ COMMITTED"

        def prepare_take(self, db, amount: int) -> Refused | None:
            change("prepare", -amount)
            return Refused("NO_FUNDS") if accounts().get(id=0).balance < 0 else None

        def commit_take(self, db, amount: int, result: None) -> None:
            change("commit", -1)

        def rollback_take(self, db, amount: int, result: None) -> None:
            change("rollback", amount)

    async def order(tx, amount):
        await tx.step("east.take", amount)
        await tx.step("cards.charge", "bad" if amount == 20 else "card")

    seen = []
    hooks = {handler: failing(1) for handler in ("prepare", "commit", "rollback")}
    use_in_django(rig, monkeypatch)
    rig.east = Shop()
    assert [rig.run(order, amount).code for amount in (10, 500, 20)] == ["", "NO_FUNDS", "DECLINED"]
    assert seen == [("prepare", 90), ("commit", 89), ("prepare", 69), ("rollback", 89)]


@pytest.mark.each_dialect
def test_serializable_handlers_that_read_and_then_write_lose_no_update(rig, ops):
    class Careless(DirectTill):
        def add(self, db, amount):
            cursor = db.cursor()
            cursor.execute("SELECT balance FROM accounts WHERE id = 0")
            balance = cursor.fetchone()[0] + amount
            cursor.execute("UPDATE accounts SET balance = %s WHERE id = 0", [balance])
            return balance

    async def order(tx, number):
        await tx.step("east.take", 1)
        await tx.step("cards.charge", "bad" if number % 2 else "card")

    install_till(rig, Careless).transaction_isolation = "SERIALIZABLE"
    handles = [rig.submit(order, number).applied() for number in range(12)]
    assert [one.answer(WAIT_S).code for one in handles] == ["", "DECLINED"] * 6
    assert rig.balances()[0] == 94
    assert len(journal(rig)) == 24
    assert ops.violations() == []


class Explaining(Cards):
    async def rollback_charge(
        self, call: Call, request: str, result: str | None, reason: AbortReason
    ) -> None:
        self.calls.append(f"rollback {request} ({reason.code})")


def test_the_rollback_of_a_provider_may_take_the_reason(rig, till):
    async def order(tx):
        try:
            async with tx.attempt():
                await tx.step("cards.charge", "first")
                await tx.step("east.take", 101)
        except StepError:
            await tx.step("cards.charge", "second")
        raise Abort("NO_TRAIN")

    rig.cards = Explaining()
    rig.run(order)
    assert rig.cards.calls[1::2] == ["rollback first (E_ABANDONED)", "rollback second (NO_TRAIN)"]


def test_the_reversed_order_includes_providers(rig, till):
    class Noting(Cards):
        async def rollback_charge(self, call: Call, request: str, result: str | None) -> None:
            hooks[request]()
            sql(rig.urls[0], f"INSERT INTO journal (what) VALUES ('void {request}')")

    async def order(tx):
        await tx.step("cards.charge", "first")
        await tx.step("east.hold", 1)
        await tx.step("east.fee", 2)
        await tx.step("cards.charge", "second")
        await tx.step("east.hold", 3)
        raise Abort("NO_TRAIN")

    hooks = {"first": failing(0), "second": failing(1)}
    till.hooks["release 3"] = failing(1)
    till.hooks["release 1"] = failing(1)
    rig.cards = Noting()
    rig.flow_options = {"rollback_order": "reversed"}
    rig.run(order)
    assert journal(rig)[3:] == ["release 3", "void second", "release 1", "void first"]


@pytest.mark.parametrize("line", ["take 10", "commit 10 (90)"])
def test_a_failing_handler_is_logged_once(rig, till, caplog, line):
    async def order(tx):
        await tx.step("east.take", 10)

    till.hooks[line] = failing(1)
    assert rig.run(order).committed
    assert sum("planted" in message for message in caplog.messages) == 1
