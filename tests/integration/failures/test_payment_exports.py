"""`raytx reconcile --payments` gives the answers that are certain, and no others."""

import json
from collections import Counter
from datetime import timedelta

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from built_commands import build_cli
from integration.billing import Billing, billing, keys, write_export  # noqa: F401 - a fixture
from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    DefiniteError,
    Event,
    Flow,
    RefusedForNowError,
    Schedule,
    SerializableService,
    Service,
    State,
    Turns,
    Tx,
    connect,
)

# ruff: noqa: F811 - the tests take the fixture

pytestmark = pytest.mark.parametrize("billing", ["sqlite"], indirect=True)

DAY = timedelta(days=1)
# The providers' records: by reference, whom a call was for, and its status.
charges: dict[str, list[str]] = {}
mails: dict[str, list[str]] = {}
sold_out: set[str] = set()
broken: set[str] = set()


class Order(BaseModel):
    name: str
    cents: int = 100


class Cards(Service):
    name = "cards"
    keys_kept_ms = 3 * DAY
    commit_charge = None

    async def prepare_charge(self, call: Call, order: Order) -> bool:
        charges.setdefault(call.reference, [order.name, "Paid"])
        return order.name not in sold_out

    async def rollback_charge(self, call: Call, order: Order, result: bool | None) -> None:
        charges[call.reference][1] = "Refunded"


class Mail(Service):
    name = "mail"

    async def perform_send(self, call: Call, name: str) -> None:
        if name in broken:
            raise ConnectionError("the mail server is down")
        mails[f"{call.reference}-{len(mails)}"] = [name, "Delivered"]


class Invoices(SerializableService):
    name = "invoices"

    def transact_settle(self, state: State, name: str) -> bool:
        was_due = name not in state
        state[name] = "paid"
        return was_due


cards = Cards()
mail = Mail()
invoices = Invoices()
turns = Turns()
approved = Event("approved", bool)


@Flow.define(services=[cards])
async def buy(tx: Tx, order: Order) -> None:
    if not await tx.step(cards.prepare_charge, order):
        raise Abort("SOLD_OUT")


@Flow.define(services=[turns, cards], events=[approved])
async def quote(tx: Tx, order: Order) -> None:
    await turns.take(tx, order.name)
    await tx.wait(approved, timeout=DAY / 2)
    await tx.step(cards.prepare_charge, order)


@Flow.define(services=[turns, cards])
async def renew(tx: Tx, order: Order) -> None:
    await turns.take(tx, order.name)
    await tx.step(cards.prepare_charge, order)


@Flow.define(services=[cards])
async def trial(tx: Tx, order: Order) -> None:
    await tx.sleep(DAY / 2)
    await tx.step(cards.prepare_charge, order)


@Flow.define(services=[])
async def tonight(tx: Tx, order: Order) -> None:
    await tx.sleep(DAY / 2)
    tx.start_all(renew, {name: Order(name=name) for name in ("ann", "bob")}, key="renewals")


@Flow.define(services=[cards, invoices])
async def collect(tx: Tx, order: Order) -> None:
    if await tx.step(invoices.transact_settle, order.name):
        await tx.step(cards.prepare_charge, order)


@Flow.define(services=[mail])
async def announce(tx: Tx, order: Order) -> None:
    tx.after_commit(mail.perform_send, order.name)


@Flow.define(services=[])
async def order_later(tx: Tx, order: Order) -> None:
    await tx.sleep(DAY / 2)
    tx.start(buy, order, key=f"buy/{order.name}")


app = App(flows=[buy, quote, renew, trial, tonight, order_later])
with_mail = App(flows=[trial, announce])
daily = Schedule("collect", collect, cron="0 0 * * *", input=lambda _: Order(name="invoice"))
scheduled = App(flows=[collect], schedules=[daily])


@pytest.fixture(autouse=True)
def _empty_records():
    for records in (charges, mails, sold_out, broken):
        records.clear()


def export(billing: Billing, records=charges, service="cards"):
    """Write a provider's records, and return the option that names the file."""
    path = billing._folder / f"{service}.csv"
    rows = (f"{reference},{status}\n" for reference, (_, status) in records.items())
    write_export(path, "".join(("Reference,Status\n", *rows)))
    return "--payments", f"{service}={path}"


def reconcile(billing: Billing, *words, since="30d"):
    complete = ("--complete", "cards", "--since", since) if since else ()
    return billing.ask("reconcile", *export(billing), *complete, *words, "--yes")


def answer_for(billing: Billing, work, service, rows):
    """Return the planned answer for the only work in doubt, whose identity is `{id}` in a row."""
    path = billing._folder / "rows.csv"
    text = "\n".join(("Reference,Status,Amount", *rows, ""))
    write_export(path, text.format(id=work["provider_key"][:32]))
    words = ("--payments", f"{service}={path}", "--complete", service, "--since", "9d")
    found = billing.ask("reconcile", *words, "--caught-up", "--dry-run")
    (item,) = (*found["plan"], *found["questions"])
    return item["answer"]


def paid():
    return Counter(name for name, status in charges.values() if status == "Paid")


def outcome(client, key):
    return client.lookup(key=key).applied().answer(WAIT_S)


def parked(client):
    return keys(client, parked=True)


def sleep_and_back_up(billing: Billing, flow, *names, app=app):
    with billing.start(app) as client:
        for name in names:
            client.submit(flow, Order(name=name), key=name).waiting().answer(WAIT_S)
    return billing.back_up()


def lose_orders(billing: Billing, *names):
    backup = sleep_and_back_up(billing, trial)
    with billing.start(app) as client:
        for name in names:
            client.submit(buy, Order(name=name), key=name).applied().answer(WAIT_S)
    billing.restore(backup)


def lose_trial(billing: Billing, app=app):
    """Restore a sleeper that has woken and paid in the lost window."""
    backup = sleep_and_back_up(billing, trial, "ann", app=app)
    billing.days_ahead = 1
    with billing.start(app) as client:
        until(lambda: keys(client, state="committed"), ["ann"])
    billing.restore(backup)


def test_lost_orders_that_are_submitted_again_end_as_their_payments_did(billing):
    sold_out.add("refunded")
    lose_orders(billing, "paid", "refunded", "changed")
    sold_out.clear()
    with billing.start(app) as client:
        found = reconcile(billing)
        assert [one["mismatch"] for one in found["by_hand"]] == ["lost", "lost"]
        assert client.submit(buy, Order(name="new"), key="new").applied().answer(WAIT_S).committed
        for name, cents in ("paid", 100), ("refunded", 100), ("changed", 200):
            client.submit(buy, Order(name=name, cents=cents), key=name)
        until(lambda: parked(client), ["changed", "paid", "refunded"])
        found = reconcile(billing, "--caught-up")
        assert [one["key"] for one in found["questions"]] == ["changed"]
        assert outcome(client, "paid").committed
        assert outcome(client, "refunded").code == "E_CANCELLED"
    assert paid() == {"paid": 1, "changed": 1, "new": 1}


@pytest.mark.parametrize("since", ["", "now"], ids=["not complete", "too short"])
def test_a_missing_order_needs_an_export_that_is_complete_for_its_period(billing, since):
    billing.restore(sleep_and_back_up(billing, trial, "ann"))
    billing.days_ahead = 1
    with billing.start(app) as client:
        found = reconcile(billing, "--caught-up", since=since)
        assert ([one["key"] for one in found["questions"]], paid()) == (["ann"], {})
        assert "--complete cards --since" in found["next"]
        with pytest.raises(RefusedForNowError):
            client.submit(buy, Order(name="new"), key="new").outcome(WAIT_S)
        assert [one["key"] for one in reconcile(billing)["later"]] == ["ann"]
        found = reconcile(billing, "--caught-up", "--close")
        assert (found["closed"], paid()) == (True, {"ann": 1})
        assert found["next"] == "nothing: the recovery is complete"


def test_a_plan_changes_nothing_unless_it_is_confirmed(billing):
    lose_trial(billing)
    with billing.start(app) as client:
        until(lambda: parked(client), ["ann"])
        words = ["reconcile", *export(billing), "--data", billing.data]
        declined = CliRunner().invoke(build_cli(""), words, input="n\n")
        assert "1  served" in declined.output
        assert "not confirmed" in declined.output
        found = reconcile(billing, "--dry-run")
        assert [one["answer"] for one in found["plan"]] == ["served"]
        assert (parked(client), found["sales_held"]) == (["ann"], True)
        assert CliRunner().invoke(build_cli(""), words, input="y\n").exit_code == 0
        assert outcome(client, "ann").committed


@pytest.mark.parametrize("cause", ["a replacement", "a forgotten key"])
def test_a_payment_that_cannot_be_repeated_stands_and_is_listed(billing, cause):
    lose_trial(billing)
    (reference,) = charges
    if cause == "a replacement":
        charges[reference][1] = "Refunded"
        charges[f"{reference}.r1"] = ["ann", "Paid"]
    else:
        billing.days_ahead = 5
    with billing.start(app) as client:
        found = reconcile(billing)
        assert [(one["mismatch"], one["key"]) for one in found["by_hand"]] == [("resolved", "ann")]
        assert not outcome(client, "ann").committed
    assert paid() == {"ann": 1}


def test_an_unclear_payment_keeps_unpaid_work_waiting_and_the_loss_open(billing):
    backup = sleep_and_back_up(billing, quote, "ann", "bob")
    with billing.start(app) as client:
        client.signal(approved, True, key="ann").answer(WAIT_S)
        outcome(client, "ann")
    billing.restore(backup)
    next(iter(charges.values()))[1] = "Pending"
    with billing.start(app):
        words = (*export(billing), "--complete", "cards", "--since", "1d", "--caught-up", "--close")
        done = billing.run("reconcile", *words, "--yes", "--json")
        found = json.loads(done.stdout)
        assert (done.exit_code, found["closed"]) == (1, False)
        assert [one["key"] for one in (*found["questions"], *found["later"])] == ["ann", "bob"]


def test_no_wait_times_out_before_the_events_are_sent_again(billing):
    backup = sleep_and_back_up(billing, quote, "paid", "approved", "silent")
    with billing.start(app) as client:
        client.signal(approved, True, key="paid").answer(WAIT_S)
        outcome(client, "paid")
    billing.restore(backup)
    billing.days_ahead = 1
    with billing.start(app) as client:
        until(lambda: len(parked(client)), 3)
        assert reconcile(billing)["answered"] == {}
        for key in "paid", "approved":
            client.signal(approved, True, key=key).answer(WAIT_S)
        until(lambda: keys(client, sleeping=True), ["silent"])
        assert reconcile(billing, "--caught-up", "--close")["closed"]
        assert not outcome(client, "silent").committed
    assert paid() == {"paid": 1, "approved": 1}


def test_a_turn_is_no_payment_even_if_the_app_cannot_be_imported(billing):
    billing.restore(sleep_and_back_up(billing, quote, "ann", app=App(flows=[quote])))
    with billing.start(App(flows=[quote])):
        (work,) = billing.ask("reconcile")["sleeping"]
    assert work["if_cancelled"]["sends"] == "nothing"


def test_the_children_of_a_lost_batch_are_started_matched_and_compared(billing):
    backup = sleep_and_back_up(billing, tonight, "night")
    billing.days_ahead = 1
    with billing.start(app):
        until(paid, {"ann": 1, "bob": 1})
    billing.restore(backup)
    with billing.start(app) as client:
        until(lambda: parked(client), ["ann", "bob"])
        found = reconcile(billing, "--same-requests")
        # Nobody had seen these requests when the statement was made.
        assert [one["key"] for one in found["to_compare"]] == ["ann", "bob"]
        assert "'cents': 100" in found["to_compare"][0]["request"]
        assert (found["by_hand"], "--same-requests" in found["next"]) == ([], True)
        assert reconcile(billing, "--caught-up", "--same-requests", "--close")["closed"]
        assert all(outcome(client, key).committed for key in ("ann", "bob"))
    assert paid() == {"ann": 1, "bob": 1}


@pytest.mark.parametrize("status", ["Paid", "Refunded"])
def test_the_loss_stays_open_while_a_sleeper_may_start_a_lost_payment_again(billing, status):
    backup = sleep_and_back_up(billing, trial)
    sleep_and_back_up(billing, order_later, "ann")
    billing.days_ahead = 1
    with billing.start(app) as client:
        until(lambda: keys(client, state="committed"), ["ann", "buy/ann"])
    billing.restore(backup)
    next(iter(charges.values()))[1] = status
    with billing.start(app) as client:
        client.submit(order_later, Order(name="ann"), key="ann").waiting().answer(WAIT_S)
        words = (*export(billing), "--complete", "cards", "--since", "9d", "--caught-up", "--close")
        found = json.loads(billing.run("reconcile", *words, "--yes", "--json").stdout)
        assert (found["closed"], len(found["awaited"]), found["by_hand"]) == (False, 1, [])
        assert "wait until it has started them" in found["next"]
    billing.days_ahead = 2
    with billing.start(app) as client:
        until(lambda: parked(client), ["buy/ann"])
        reconcile(billing)
        assert reconcile(billing, "--caught-up", "--same-requests", "--close")["closed"]
        assert outcome(client, "buy/ann").committed is (status == "Paid")


def test_an_export_lists_the_lost_orders_even_after_the_close(billing):
    lose_orders(billing, "ann")
    with billing.start(app) as client:
        unconfirmed = billing.run("reconcile", "--close")
        assert "may be paid twice" in " ".join(unconfirmed.output.split())
        assert billing.ask("reconcile")["sales_held"]
        assert billing.ask("reconcile", "--close", "--yes")["closed"]
        reconcile(billing)
        with pytest.raises(DefiniteError, match="E_KEY_LOST"):
            client.submit(buy, Order(name="ann", cents=200), key="ann").outcome(WAIT_S)


PAYOUT_ANSWERS = [
    (["{id}-send,Completed,-30.00"], "step_done"),
    (["{id}-SEND,Completed,30.00"], "step_done"),
    (["{id}-send,Failed,-30.00"], "not_served"),
    (["{id}-send,Received,-30.00", "{id}-send,Refused,-30.00"], "not_served"),
    (["{id}-send,Canceled,-30.00"], "unknown"),
    (["{id}-send,Completed,-30.00", "{id}-send,Refunded,30.00"], "unknown"),
    (["{id}-send,Received,-30.00"], "unknown"),
    (["{id}-se,Completed,30.00"], "unknown"),
    (["{id}-send_1042,Completed,30.00"], "step_done"),
]


@pytest.mark.usefixtures("prompt_stops")
def test_a_payout_is_sent_again_or_skipped_only_if_its_rows_are_plain(billing):
    broken.add("ann")
    with billing.start(with_mail) as client:
        client.submit(announce, Order(name="ann"), key="ann").outcome(WAIT_S)
    billing.restore(billing.back_up())
    with billing.start(with_mail) as client:
        until(lambda: parked(client), ["ann"])
        (work,) = billing.ask("reconcile")["parked"]
        for rows, answer in PAYOUT_ANSWERS:
            assert answer_for(billing, work, "mail", rows) == answer, rows


CHARGE_ANSWERS = [
    (["{id}-charge,Completed,30.00", "{id}-charge,Completed,-30.00"], "cancel"),
    (["{id}-charge-rollback,Completed,-30.00"], "cancel"),
    (["{id}-charge,Completed,-30.00"], "unknown"),
    (["{id}-charge,Authorised,30.00"], "unknown"),
]


def test_an_order_is_not_undone_or_repeated_while_its_money_may_have_moved(billing):
    lose_trial(billing)
    with billing.start(app) as client:
        until(lambda: parked(client), ["ann"])
        (work,) = billing.ask("reconcile")["parked"]
        for rows, answer in CHARGE_ANSWERS:
            assert answer_for(billing, work, "cards", rows) == answer, rows


def test_a_scheduled_run_does_not_bill_what_an_earlier_lost_run_has_billed(billing):
    backup = sleep_and_back_up(billing, collect, app=scheduled)
    for billing.days_ahead in 1, 2:
        with billing.start(scheduled) as client:
            until(lambda: len(keys(client, state="committed")), billing.days_ahead)
    billing.restore(backup)
    with billing.start(scheduled) as client:
        until(lambda: len(parked(client)), 2)
        found = reconcile(billing, "--caught-up", "--close")
        assert found["answered"] == {"served": 1, "run_last": 1}
        assert len(keys(client, state="committed")) == 2
    assert paid() == {"invoice": 1}


@pytest.mark.usefixtures("prompt_stops")
def test_each_provider_needs_an_export_unless_its_calls_may_be_repeated(billing):
    broken.update(("sent", "unsent"))
    with billing.start(with_mail) as client:
        for name in broken:
            client.submit(announce, Order(name=name), key=name).outcome(WAIT_S)
    backup = billing.back_up()
    broken.remove("sent")
    with billing.start(with_mail):
        until(lambda: mails)
    billing.restore(backup)
    broken.clear()
    with billing.start(with_mail) as client:
        until(lambda: parked(client), ["sent", "unsent"])
        found = reconcile(billing, "--caught-up")
        assert (len(found["questions"]), found["sales_held"]) == (2, True)
        assert "mail=FILE" in found["next"]
        found = reconcile(billing, "--caught-up", "--may-repeat", "mail", "--dry-run")
        assert [one["answer"] for one in found["plan"]] == ["not_served"] * 2
        of_mail = (*export(billing, mails, "mail"), "--complete", "mail")
        assert reconcile(billing, *of_mail, "--caught-up", "--close")["closed"]
        until(lambda: keys(client, state="committed"), ["sent", "unsent"])
    assert [name for name, _ in mails.values()] == ["sent", "unsent"]


def test_sales_resume_early_on_the_record_and_the_export_then_shows_the_damage(billing):
    sold_out.add("unpaid")
    lose_orders(billing, "unpaid", "surplus")
    sold_out.clear()
    last = list(charges)[-1]
    charges[f"{last}.r1"] = ["surplus", "Paid"]
    with billing.start(app) as client:
        assert "not confirmed" in billing.run("reconcile", "--resume-sales").output
        assert billing.ask("reconcile", "--resume-sales", "--yes")["resumed"]
        assert billing.ask("acts")["acts"][0]["act"] == "resume_sales"
        for name in "unpaid", "surplus":
            assert client.submit(buy, Order(name=name), key=name).applied().answer(WAIT_S).committed
        found = reconcile(billing)["by_hand"]
    assert {one["key"]: one["mismatch"] for one in found} == {name: name for name in paid()} | {
        "unpaid": "unpaid"
    }


@pytest.fixture(scope="module")
def unused_data(tmp_path_factory):
    data = str(tmp_path_factory.mktemp("unused") / "data")
    connect(data, app=f"{__name__}:with_mail", in_process=True).close()
    return data


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--refunded ch_1", "--payments FILE"),
        ("--charged ch_1", "--payments FILE"),
        ("--payments missing.csv", "write SERVICE=FILE"),
        ("--payments cards=missing.csv", "No such file"),
        ("--payments cards=a.csv --complete cards", "--complete and --since together"),
        ("--payments cards=a.csv --complete cards --since 2026-03-01", "2026-03-01T00:00:00Z"),
        ("--payments cards=a.csv --complete cards --since 2026-03-01T09:30", "T09:30:00Z"),
        ("--payments cards=a.csv --complete cards --since yesterday", "has no offset"),
        ("--complete mail --since 1h", "--payments mail=FILE"),
        ("--may-repeat post", "'post' calls no provider"),
        ("--payments cards=a.csv --column price=Total", "'price' is not one of"),
        ("--payments cards=a.csv --status Booked", "WORD=MEANING"),
        ("--payments cards=a.csv --close", "unless you add --caught-up"),
        ("--resume-sales --dry-run", "without another action"),
    ],
)
def test_wrong_options_name_their_remedy(billing, unused_data, words, cause):
    billing.data = unused_data
    done = billing.run("reconcile", *words.split())
    assert done.exit_code == 2
    assert cause in " ".join(done.output.replace("│", "").split())
