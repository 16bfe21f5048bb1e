"""A repeat that leaves the path of its lost run is stopped before it pays, and no other is."""

from contextlib import suppress
from datetime import timedelta
from itertools import cycle, product

import pytest
from pydantic import BaseModel

from integration.billing import billing, write_export  # noqa: F401 - a fixture
from integration.recovery_rig import await_committed, await_parked
from polling import WAIT_S, until
from raytx import Abort, App, Call, Event, Flow, Operator, Refused, Service, StepError, Tx
from samples import sample

# ruff: noqa: F811 - the tests take the fixture

pytestmark = pytest.mark.parametrize("billing", ["sqlite"], indirect=True)

DAY = timedelta(days=1)
# The providers' records: the service and status of each reference.
records: dict[str, tuple[str, str]] = {}


class Order(BaseModel):
    cents: int = 100


class Choice(BaseModel):
    is_main: bool = True
    card: str = "main"


class Card(BaseModel):
    token: str
    is_valid: bool


class Saved(BaseModel):
    card: Card
    count: int


class Cards(Service):
    name = "cards"
    keys_kept_ms = DAY
    commit_charge = None
    commit_debit = None
    commit_save = None

    async def prepare_charge(self, call: Call, cents: int) -> str | Refused:
        records[call.reference] = self.name, "Paid" if cents else "Declined"
        return call.reference if cents else Refused("DECLINED")

    async def rollback_charge(self, call: Call, cents: int, result: str | None) -> None: ...

    async def prepare_debit(self, call: Call, cents: int) -> str:
        return await self.prepare_charge(call, cents)

    async def rollback_debit(self, call: Call, cents: int, result: str | None) -> None: ...

    async def prepare_save(self, call: Call, cents: int) -> Saved:
        """An export of payments does not list this call."""
        return Saved(card=Card(token="t1", is_valid=True), count=1)

    async def rollback_save(self, call: Call, cents: int, result: Saved | None) -> None: ...


class Wallets(Cards):
    name = "wallets"


cards = Cards()
wallets = Wallets()
chosen = Event("chosen", Choice)
shipped = Event("shipped", bool)


async def by_name(tx, choice):
    paid = await tx.step(cards.prepare_charge, 100, name="charge" if choice.is_main else "other")
    return paid.upper()


async def by_name_then_wait(tx, choice):
    await by_name(tx, choice)
    await tx.wait(shipped, timeout=DAY)


async def by_operation(tx, choice):
    paid = await tx.step(cards.prepare_charge if choice.is_main else cards.prepare_debit, 100)
    return paid.upper()


async def by_provider(tx, choice):
    await tx.step(cards.prepare_charge if choice.is_main else wallets.prepare_debit, 100)


async def by_longer_name(tx, choice):
    await tx.step(cards.prepare_charge, 100, name="charge" if choice.is_main else "charge_other")


async def by_text(tx, choice):
    name = "charge_other" if choice.card == "other" else "charge"
    await tx.step(cards.prepare_charge, 100, name=name)


async def after_saving(tx, choice):
    if not (choice.is_main or (await tx.step(cards.prepare_save, 100)).card.is_valid):
        raise Abort("INVALID")
    await tx.step(cards.prepare_charge, 100, name="other")


async def after_another_provider(tx, choice):
    if not choice.is_main and (await tx.step(wallets.prepare_save, 100)).card.token != "t1":
        raise Abort("FRAUD")
    await tx.step(cards.prepare_charge, 100, name="other")


async def after_a_decline(tx, _choice):
    try:
        return await tx.step(cards.prepare_charge, 0)
    except StepError as error:
        if error.code != "DECLINED":
            raise
    return await tx.step(cards.prepare_charge, 100, name="other")


async def after_an_unlisted_refusal(tx, _choice):
    with suppress(StepError):
        return await tx.step(cards.prepare_debit, 0)
    return await tx.step(cards.prepare_charge, 100, name="other")


BRANCHING = [by_name, by_name_then_wait, by_operation, by_provider, by_longer_name, by_text]
DETOURS = [after_saving, after_another_provider, after_a_decline, after_an_unlisted_refusal]
PAYMENTS = [*BRANCHING, *DETOURS]
# What an export may append to a reference.
TEXTS = ["_1042", ""]
OTHER = Choice(is_main=False, card="other")


def flow_of(pay, services):
    async def run(tx: Tx, _order: Order) -> None:
        await pay(tx, await tx.wait(chosen, timeout=DAY))

    name = f"{pay.__name__}_{len(services)}"
    return Flow(name=name, input=Order, run=run, services=services, events=[chosen, shipped])


flows = [flow_of(pay, [cards, wallets]) for pay in PAYMENTS]
app = App(flows=[*flows, flow_of(by_name, [cards])])


def lose_payment(billing, flow):
    records.clear()
    with billing.start(app) as client:
        client.submit(flow, Order(), key="o").waiting().answer(WAIT_S)
        backup = billing.back_up()
        finish(client, OTHER)
        await_committed(client, "o")
    billing.restore(backup)


def finish(client, choice):
    client.signal(shipped, True, key="o").answer(WAIT_S)
    client.signal(chosen, choice, key="o").answer(WAIT_S)


def reconcile(billing, folder, text=""):
    words = ["--since", "1d", "--caught-up", "--yes"]
    for service in "cards", "wallets":
        rows = (
            f"{reference}{text},{status}\n"
            for reference, (provider, status) in records.items()
            if provider == service and not (reference.endswith("debit") and status != "Paid")
        )
        write_export(folder / service, "".join(("Reference,Status\n", *rows)))
        words += ["--payments", f"{service}={folder / service}", "--complete", service]
    found = billing.ask("reconcile", *words)
    return billing.ask("reconcile", *words, "--same-requests") if found["to_compare"] else found


@pytest.mark.parametrize("pay", BRANCHING)
def test_another_branch_is_stopped_before_it_pays(billing, tmp_path, pay):
    lose_payment(billing, f"{pay.__name__}_2")
    with billing.start(app) as client:
        finish(client, Choice())
        await_parked(client, "o")
        found = reconcile(billing, tmp_path)
    assert len(records) == 1
    assert [one["key"] for one in found["questions"]] == ["o"]


def test_an_answer_by_hand_stops_it_too(billing):
    lose_payment(billing, "by_name_1")
    with billing.start(app) as client:
        finish(client, Choice())
        await_parked(client, "o")
        Operator(client).retry(["o"], who="ann", served=["other"])
        until(lambda: "served step" in " ".join(billing.run("show", "o").output.split()))
    assert len(records) == 1


@pytest.mark.parametrize(
    ("pay", "text"), sample([*zip(PAYMENTS, cycle(TEXTS))], long=[*product(PAYMENTS, TEXTS)])
)
def test_the_path_of_the_lost_run_raises_no_question(billing, tmp_path, pay, text):
    lose_payment(billing, f"{pay.__name__}_2")
    before = records.copy()
    with billing.start(app) as client:
        finish(client, OTHER)
        await_parked(client, "o")
        assert reconcile(billing, tmp_path, text)["questions"] == []
        await_committed(client, "o")
    assert records == before
