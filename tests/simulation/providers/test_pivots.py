"""Flows that await a `perform_` handler, in scenarios and in the crash sweep."""

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    DefiniteError,
    Event,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    StepError,
    Subflow,
    Tx,
    WaitTimeout,
)
from raytx.testing import FinalState, Simulator, Workload, given, provider_books, sweep, with_fakes
from simulation.short_forms import sampled_faults

DAY = timedelta(days=1)
SOON = timedelta(seconds=20)
CONFIRMED = Event("confirmed", bool)


class Payout(BaseModel):
    cents: int


class Bank(Service):
    name = "bank"
    call_ms_max = 3_000
    keys_kept_ms = 30 * 24 * 3_600_000

    def perform_pay(self, call: Call, cents: int) -> str | Refused:
        if cents > 500:
            return Refused("OVER_LIMIT")
        provider_books().hold(call.reference, call.idempotency_key, amount=cents)
        provider_books().capture(call.reference)
        return f"po_{cents}"

    def perform_mail(self, call: Call, text: str) -> None:
        provider_books().state[call.idempotency_key] = text


class Books(SerializableService):
    name = "books"

    def transact_debit(self, state: State, cents: int) -> None:
        state["debited"] = state.get("debited", 0) + cents


class Audit(Service):
    name = "audit"

    def perform_note(self, state: State, text: str) -> None: ...


bank = Bank()
books = Books()
audit = Audit()


def balanced(ended: FinalState) -> None:
    assert ended.captured("bank") == ended.stored("books").get("debited", 0)


def app_of(run: Callable, *more: Service, invariants: tuple = ()) -> App:
    services = [bank, books, audit, *more]
    flow = Flow(
        name="pay_out",
        run=run,
        input=Payout,
        services=services,
        events=[CONFIRMED],
        example=lambda number: Payout(cents=100 + number),
    )
    return App(flows=[flow], invariants=invariants)


def paying(run: Callable, cents: int = 300, **options: object):
    return given(app_of(run)).submitted("pay_out", Payout(cents=cents), key="a", **options)


async def pay_and_book(tx: Tx, payout: Payout) -> None:
    await tx.step(bank.perform_pay, payout.cents)
    await tx.step(books.transact_debit, payout.cents)


async def debit_pay_and_wait(tx: Tx, payout: Payout) -> None:
    await tx.step(books.transact_debit, payout.cents)
    await tx.step(bank.perform_pay, payout.cents)
    await tx.wait(CONFIRMED, timeout=DAY)


async def pay_and_receive(tx: Tx, payout: Payout) -> None:
    await pay_and_book(tx, payout)
    await tx.receive(CONFIRMED, timeout=DAY)
    await tx.sleep(DAY)


async def reserve_and_remind(tx: Tx, payout: Payout) -> None:
    await tx.step(books.transact_debit, payout.cents)
    await tx.step(bank.perform_mail, "please pay", may_abort=True)
    await tx.wait(CONFIRMED, timeout=DAY)


@pytest.mark.parametrize("fault", ["lost", "never", "late", "twice", "overlap", "limited"])
def test_the_call_takes_effect_once_although_the_deadline_passes(fault: str) -> None:
    scenario = paying(pay_and_book, deadline_ms=500).provider("bank", fault)
    ended = scenario.expect("COMMITTED", pay="DONE", debit="COMMITTED")
    assert ended.captured("bank") == 300
    assert ended.results()["pay"] == "po_300"


def test_a_refusal_aborts_the_flow_and_undoes_the_reservation() -> None:
    ended = paying(debit_pay_and_wait, 600).expect("ABORTED", "OVER_LIMIT", pay="REFUSED")
    assert ended.stored("books") == {}


def test_an_uncaught_refusal_of_a_later_step_parks_the_flow() -> None:
    scenario = paying(pay_and_book).refused_at("debit")
    assert scenario.expect("PARKED", "E_FLOW_FAILED", pay="DONE").captured("bank") == 300
    with pytest.raises(AssertionError, match=r"step 'pay' cannot be undone.*may_abort=True"):
        scenario.expect("ABORTED")


@pytest.mark.parametrize("code", ["GAVE_UP", "E_WAIT_TIMEOUT"])
def test_the_flows_own_abort_keeps_the_payout_and_reports_its_result(code: str) -> None:
    async def run(tx: Tx, payout: Payout) -> None:
        try:
            await debit_pay_and_wait(tx, payout)
        except WaitTimeout:
            raise Abort(code) from None

    ended = paying(run).expect("ABORTED", code, pay="KEPT", debit="ROLLED_BACK")
    assert ended.results() == {"pay": "po_300"}


@pytest.mark.parametrize("after_ms", [30, 200, 5_000])
def test_no_cancel_undoes_the_debit_of_a_payout(after_ms: int) -> None:
    scenario = paying(debit_pay_and_wait).cancelled("a", after=timedelta(milliseconds=after_ms))
    ended = scenario.signalled(CONFIRMED, True, after=SOON).run()
    assert ended.captured("bank") == ended.stored("books").get("debited", 0)
    assert ended.outcome() == "COMMITTED" or after_ms == 30


@pytest.mark.parametrize("run", [debit_pay_and_wait, pay_and_receive])
def test_a_timeout_parks_the_flow_until_its_late_event(run: Callable) -> None:
    paying(run).expect("PARKED", "E_WAIT_TIMEOUT")
    late = paying(run).signalled(CONFIRMED, True, after=40 * DAY)
    assert late.expect("COMMITTED", debit="COMMITTED").signals == ["ACCEPTED"]


@pytest.mark.parametrize("role", ["shard-0", "*"])
@pytest.mark.parametrize(("when", "nth"), [("at a wake", 1), ("at a stage", 4), ("at a wake", 2)])
def test_a_late_event_survives_a_crash(role: str, when: str, nth: int) -> None:
    late = paying(debit_pay_and_wait).signalled(CONFIRMED, True, after=3 * DAY)
    assert late.crash(role, when, nth=nth).expect("COMMITTED").signals == ["ACCEPTED"]


def test_a_reminder_after_a_reservation_leaves_the_flow_free_to_abort() -> None:
    for scenario, code in [
        (paying(reserve_and_remind), "E_WAIT_TIMEOUT"),
        (paying(reserve_and_remind).cancelled("a", after=SOON), "E_CANCELLED"),
    ]:
        ended = scenario.expect("ABORTED", code, mail="KEPT", debit="ROLLED_BACK")
        assert [*ended.provider_books("bank").state.values()] == ["please pay"]


def test_a_cancel_waits_for_the_answer_of_a_reminder() -> None:
    scenario = paying(reserve_and_remind, cancelled_ms=1_500).provider("bank", "lost")
    assert scenario.expect("ABORTED", "E_CANCELLED").results() == {"mail": None}


@pytest.mark.parametrize("later_cents", [5, 600])
def test_a_later_step_never_ends_the_protection_of_an_earlier_one(later_cents: int) -> None:
    async def run(tx: Tx, payout: Payout) -> None:
        await tx.step(bank.perform_pay, payout.cents)
        with suppress(StepError):
            await tx.step(bank.perform_pay, later_cents, may_abort=True)
        await tx.wait(CONFIRMED, timeout=DAY)

    paying(run).cancelled("a", after=SOON).expect("PARKED", "E_WAIT_TIMEOUT")


def test_a_redrive_pays_again_only_if_that_is_included() -> None:
    async def run(tx: Tx, payout: Payout) -> None:
        await tx.step(bank.perform_pay, payout.cents)
        raise Abort("CHANGED_MIND")

    assert paying(run).redriven(include=["kept"]).run().captured("bank") == 600
    with pytest.raises(AssertionError, match="never happened: a redrive"):
        paying(run).redriven(include=["cancelled", "notified", "signalled", "restored"]).run()
    assert paying(run).refused_at("pay").redriven().run().captured("bank") == 300


def test_a_subflow_may_follow_the_step() -> None:
    async def debit(tx: Tx, payout: Payout) -> None:
        await tx.step(books.transact_debit, payout.cents)

    booking = Subflow(do=Flow(name="book", run=debit, input=Payout, services=[books]), undo=None)

    async def run(tx: Tx, payout: Payout) -> None:
        await tx.step(bank.perform_pay, payout.cents)
        await tx.step(booking.prepare, payout)

    scenario = given(app_of(run, booking)).submitted("pay_out", Payout(cents=300))
    balanced(scenario.expect("COMMITTED"))
    scenario.refused_at("debit").expect("PARKED")


async def in_gather(tx: Tx, payout: Payout) -> None:
    await tx.gather(tx.step(bank.perform_pay, 1), tx.step(bank.perform_pay, 2))


async def in_attempt(tx: Tx, payout: Payout) -> None:
    async with tx.attempt():
        await tx.step(bank.perform_pay, 1)


async def with_timeout(tx: Tx, payout: Payout) -> None:
    await tx.step(bank.perform_pay, 1, timeout=DAY)


async def without_provider(tx: Tx, payout: Payout) -> None:
    await tx.step(audit.perform_note, "paid")


async def harmless_debit(tx: Tx, payout: Payout) -> None:
    await tx.step(books.transact_debit, 1, may_abort=True)


async def unfit_request(tx: Tx, payout: Payout) -> None:
    await tx.step(bank.perform_pay, "all of it")


@pytest.mark.parametrize(
    ("run", "problem"),
    [
        (in_gather, "cannot give it up"),
        (in_attempt, "cannot give it up"),
        (with_timeout, "cannot give it up"),
        (without_provider, "calls no provider"),
        (harmless_debit, "applies only to a perform_ handler"),
        (unfit_request, "does not fit bank.perform_pay"),
    ],
)
def test_a_misuse_fails_before_anything_is_sent(run: Callable, problem: str) -> None:
    with pytest.raises(AssertionError, match=f"(?s)ABORTED E_FLOW_FAILED.*{problem}"):
        paying(run).expect("COMMITTED")
    assert paying(run).run().captured("bank") == 0


class BankInState(Service):
    name = "bank"

    def perform_pay(self, state: State, cents: int) -> str | Refused:
        if cents > 500:
            return Refused("OVER_LIMIT")
        state["paid"] = state.get("paid", 0) + cents
        return "po_1"

    def perform_mail(self, state: State, text: str) -> None: ...


@pytest.mark.parametrize(("cents", "outcome"), [(300, "COMMITTED"), (600, "ABORTED")])
def test_a_fake_with_state_can_replace_the_provider(cents: int, outcome: str) -> None:
    faked = with_fakes(app_of(pay_and_book), BankInState())
    ended = given(faked).submitted("pay_out", Payout(cents=cents)).expect(outcome)
    assert ended.stored("bank").get("paid") == ended.stored("books").get("debited")


def test_a_provider_without_a_rollback_is_pointed_to_this_step() -> None:
    class Transfers(Service):
        name = "transfers"
        commit_pay = rollback_pay = None

        async def prepare_pay(self, call: Call, cents: int) -> None: ...

    with pytest.raises(DefiniteError, match="`perform_pay` instead"):
        app_of(pay_and_book, Transfers())


def swept(run: Callable):
    workload = Workload(app_of(run, invariants=(balanced,)), "pay_out")
    return sweep(workload, Simulator(workload).books, pairs_max=0)


def test_the_sweep_accepts_a_flow_that_a_refusal_parks() -> None:
    with sampled_faults():
        report = swept(pay_and_book)
    assert report.violation is None
    assert report.outcomes["PARKED"]


async def aborts_after_refusal(tx: Tx, payout: Payout) -> None:
    try:
        await pay_and_book(tx, payout)
    except StepError:
        raise Abort("NOT_BOOKED") from None


async def aborts_after_failure(tx: Tx, payout: Payout) -> None:
    await tx.step(bank.perform_pay, payout.cents)
    try:
        await tx.step(books.transact_debit, payout.cents, timeout=SOON)
    except StepError as error:
        if error.code == "E_TIMEOUT":
            raise Abort("TOO_SLOW") from None
        raise


async def pays_with_may_abort(tx: Tx, payout: Payout) -> None:
    await tx.step(bank.perform_pay, payout.cents, may_abort=True)
    await tx.step(books.transact_debit, payout.cents)


@pytest.mark.parametrize(
    ("run", "trial"),
    [
        (aborts_after_refusal, "step debit is refused"),
        (aborts_after_failure, "step debit fails for a while"),
        (pays_with_may_abort, "cancelled at step pay"),
    ],
)
def test_the_sweep_finds_an_abort_that_leaves_a_payout_unbooked(run: Callable, trial: str) -> None:
    found = swept(run).violation
    assert str(found.trial) == trial
    assert "the invariant balanced fails" in found.violation.text
