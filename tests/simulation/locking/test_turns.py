"""`Turns` runs one transaction at a time for each key, in any shard and through any crash."""

from __future__ import annotations

from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    Flow,
    NotYet,
    RateLimit,
    RollbackOrder,
    SerializableService,
    Service,
    State,
    Subflow,
    Turns,
    Tx,
)
from raytx.actors.runtime.turns.turns_runner import KeyQueues
from raytx.orchestrator.core.commit import finishing
from raytx.testing import given
from samples import sample

SECOND = timedelta(seconds=1)


class Job(BaseModel):
    name: str = "job"
    keys: tuple[str, ...] = ("account",)
    sleep_s: int = 0
    aborts: bool = False


class Notes(Service):
    name = "notes"

    def prepare_write(self, state: State, name: str) -> None:
        state["lines"] = [*state.get("lines", ()), name]

    def commit_write(self, state: State, name: str, result: None) -> None:
        state["lines"] = [*state["lines"], f"{name} committed"]

    def rollback_write(self, state: State, name: str, result: None) -> None:
        state["lines"] = [*state["lines"], f"{name} rolled back"]


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, name: str) -> None: ...

    commit_charge = None

    async def rollback_charge(self, call: Call, name: str, result: None) -> None: ...


class Counter(SerializableService):
    name = "counter"

    def transact_add(self, state: State, amount: int) -> None:
        state["sum"] = state.get("sum", 0) + amount


turns = Turns()
notes = Notes()
cards = Cards()
counter = Counter()


@Flow.define(services=[turns, notes, cards])
async def work(tx: Tx, job: Job) -> None:
    await turns.take(tx, *job.keys)
    await tx.step(notes.prepare_write, job.name)
    await tx.step(cards.prepare_charge, job.name)
    if job.sleep_s:
        await tx.sleep(job.sleep_s * SECOND)
    if job.aborts:
        raise Abort("NO")


@Flow.define(services=[turns, notes, cards], rollback_order=RollbackOrder.REVERSED)
async def reversed_work(tx: Tx, job: Job) -> None:
    await work(tx, job)


@Flow.define(services=[])
async def start(tx: Tx, job: Job) -> None:
    tx.start(work, job, key=job.name)


APP = App(flows=[work, reversed_work, start])
IN_ORDER = ["a", "a committed", "b", "b rolled back", "c", "c rolled back", "d", "d committed"]


def four_jobs(shards: int = 1):
    return (
        given(APP, shards=shards)
        .submitted(work, Job(name="a", sleep_s=4), key="a")
        .submitted(work, Job(name="b", aborts=True), key="b", after=1 * SECOND)
        .submitted(reversed_work, Job(name="c", aborts=True), key="c", after=2 * SECOND)
        .submitted(work, Job(name="d"), key="d", after=3 * SECOND)
    )


def lines(ended) -> list[str]:
    return ended.stored("notes")["lines"]


@pytest.mark.parametrize("shards", [1, 3])
def test_transactions_take_their_turns_in_order_of_arrival(shards) -> None:
    ended = four_jobs(shards).run()
    assert lines(ended) == IN_ORDER
    assert ended.stored(turns.name) == {}


@pytest.mark.parametrize("role", ["*", "shard-0", turns.name])
def test_a_crash_keeps_the_holder_and_the_order(role) -> None:
    assert lines(four_jobs().crash(role, "at a wake", power=True).run()) == IN_ORDER


def test_another_key_goes_ahead_and_several_keys_are_taken_together() -> None:
    ended = (
        given(APP)
        .submitted(work, Job(name="a", keys=("x",), sleep_s=6))
        .submitted(work, Job(name="both", keys=("y", "x")), after=1 * SECOND)
        .submitted(work, Job(name="y", keys=("y",)), after=2 * SECOND)
        .submitted(work, Job(name="z", keys=("z",)), after=3 * SECOND)
        .run()
    )
    assert [line for line in lines(ended) if " " not in line] == ["a", "z", "both", "y"]


def test_a_caller_times_out_or_cancels_and_background_work_keeps_waiting() -> None:
    ended = (
        given(APP)
        .submitted(work, Job(name="a", sleep_s=200), key="a")
        .submitted(work, Job(name="late"), key="late", after=1 * SECOND)
        .submitted(work, Job(name="gone"), key="gone", after=2 * SECOND, cancelled_ms=1_000)
        .submitted(start, Job(name="patient"), after=3 * SECOND)
        .run()
    )
    ended.expect("late", "ABORTED", "E_TIMEOUT")
    ended.expect("gone", "ABORTED", "E_CANCELLED")
    holder = ended._outcome("a").transaction
    assert f"{holder} has the turn at 'account'" in ended._outcome("late").message
    assert lines(ended) == ["a", "a committed", "patient", "patient committed"]
    assert not ended._cluster.parked


def test_a_redrive_queues_afresh() -> None:
    ended = (
        given(APP)
        .submitted(work, Job(name="a"), key="a")
        .refused_at("charge")
        .redriven("a", after=3 * SECOND)
        .run()
    )
    assert lines(ended) == ["a", "a rolled back", "a", "a committed"]


class Slow(Cards):
    name = "slow"
    rate_limit = RateLimit(1)

    async def perform_mail(self, call: Call, name: str) -> NotYet | None:
        return NotYet("the mail server is down", retry_after_ms=3_600_000)


slow = Slow()


@Flow.define(services=[slow])
async def pay(tx: Tx, job: Job) -> None:
    await tx.step(slow.prepare_charge, job.name)


payment = Subflow(do=pay, undo=None)


@Flow.define(services=[turns, slow, payment])
async def renew(tx: Tx, job: Job) -> None:
    await turns.take(tx, *job.keys)
    await (tx.step(payment.prepare, job) if job.name == "subflow" else pay(tx, job))


@Flow.define(services=[])
async def renew_all(tx: Tx, job: Job) -> None:
    jobs = {f"{number}": Job(name=job.name, keys=(f"{number}",)) for number in range(40)}
    tx.start_all(renew, jobs, key="all")


@pytest.mark.parametrize(
    ("name", "shards"), [("step", 1), ("subflow", 3), *sample([], long=[("step", 3)])]
)
def test_the_holder_gets_the_priority_of_a_caller_that_waits_for_it(name, shards) -> None:
    scenario = given(App(flows=[renew_all, renew]), shards=shards)
    scenario = scenario.submitted(renew_all, Job(name=name))
    for key in "37", "38", "39":
        job = Job(name="step", keys=(key,))
        scenario = scenario.submitted(
            renew, job, key=f"caller {key}", after=4 * SECOND, deadline_ms=14_000
        )
    ended = scenario.run()
    assert {ended.outcome(f"caller {key}") for key in ("37", "38", "39")} == {"COMMITTED"}


class Sluggish(Cards):
    name = "sluggish"
    call_ms_max = 20_000

    async def commit_charge(self, call: Call, name: str, result: None) -> None: ...


def booking_first(**options):
    """A flow that charges before it takes its turn, and whose commit or rollback hangs once."""
    sluggish = Sluggish()

    @Flow.define(services=[turns, sluggish], **options)
    async def book(tx: Tx, job: Job) -> None:
        await tx.step(sluggish.prepare_charge, job.name)
        if job.sleep_s:
            await tx.sleep(job.sleep_s * SECOND)
        await turns.take(tx, *job.keys)
        if job.aborts:
            raise Abort("NO")

    return given(App(flows=[book, work])).provider("sluggish", "never", nth=2), book


@pytest.mark.parametrize("order", list(RollbackOrder))
@pytest.mark.parametrize("sleep_s", [0, 2])
@pytest.mark.parametrize("aborts", [False, True])
def test_a_turn_lasts_until_the_steps_before_it_are_finished(aborts, sleep_s, order) -> None:
    scenario, book = booking_first(rollback_order=order)
    ended = (
        scenario.submitted(book, Job(sleep_s=sleep_s, aborts=aborts))
        .submitted(work, Job(name="early"), key="early", after=5 * SECOND, deadline_ms=5_000)
        .submitted(work, Job(name="late"), key="late", after=90 * SECOND)
        .run()
    )
    ended.expect("early", "ABORTED", "E_TIMEOUT")
    ended.expect("late", "COMMITTED")


def test_a_flow_that_aborts_in_the_queue_leaves_it_before_its_rollbacks_end() -> None:
    scenario, book = booking_first()
    ended = (
        scenario.submitted(work, Job(name="holder", sleep_s=5))
        .submitted(book, Job(), key="gone", after=SECOND, cancelled_ms=1_000)
        .submitted(work, Job(name="next"), key="next", after=3 * SECOND, deadline_ms=9_000)
        .run()
    )
    ended.expect("gone", "ABORTED", "E_CANCELLED")
    ended.expect("next", "COMMITTED")


def test_the_simulator_skips_the_sleep_of_a_holder_for_which_others_wait() -> None:
    ended = (
        given(APP)
        .submitted(work, Job(name="a", sleep_s=7_200))
        .submitted(start, Job(name="patient"), after=SECOND)
        .run()
    )
    assert lines(ended) == ["a", "a committed", "patient", "patient committed"]


def test_the_simulator_finds_a_turn_that_ends_before_an_earlier_commit(monkeypatch) -> None:
    monkeypatch.setattr(finishing, "is_turn_over", lambda *_: True)
    scenario, book = booking_first()
    with pytest.raises(AssertionError, match="got the turn at 'account' before the COMMIT"):
        scenario.submitted(book, Job()).submitted(work, Job(), after=5 * SECOND).run()


def test_an_after_commit_step_does_not_keep_the_turn() -> None:
    @Flow.define(services=[turns, slow])
    async def notify(tx: Tx, job: Job) -> None:
        await turns.take(tx, *job.keys)
        tx.after_commit(slow.perform_mail, job.name)

    scenario = given(App(flows=[notify, work])).submitted(notify, Job())
    ended = scenario.submitted(work, Job(), key="next", after=SECOND).lasting(60 * SECOND).run()
    assert ended.outcome("next") == "COMMITTED"


async def twice(tx: Tx) -> None:
    await turns.take(tx, "a")
    await turns.take(tx, "b")


async def after_a_lock(tx: Tx) -> None:
    await tx.step(counter.transact_add, 1)
    await turns.take(tx, "a")


async def in_an_attempt(tx: Tx) -> None:
    async with tx.attempt():
        await turns.take(tx, "a")


async def with_an_empty_key(tx: Tx) -> None:
    await turns.take(tx, "")


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (twice, "cannot follow step 'turn'"),
        (after_a_lock, "cannot follow step 'add'"),
        (in_an_attempt, "outside of any tx.attempt"),
        (with_an_empty_key, "turns.take: "),
    ],
)
def test_a_call_that_could_deadlock_is_refused(body, problem) -> None:
    @Flow.define(services=[turns, counter])
    async def wrong(tx: Tx, _: Job) -> None:
        await body(tx)

    ended = given(App(flows=[wrong])).submitted(wrong, Job(), key="k").expect("ABORTED")
    assert problem in ended._outcome("k").message


def test_an_app_that_lists_its_services_need_not_list_turns() -> None:
    app = App(services=[notes, cards], flows=[work])
    given(app).submitted(work, Job()).expect("COMMITTED")


def test_the_simulator_finds_two_holders(monkeypatch) -> None:
    monkeypatch.setattr(KeyQueues, "obstacle", lambda *_: None)
    with pytest.raises(AssertionError, match=r"got the turn at 'account' while \w+ had it"):
        four_jobs().run()


def test_the_simulator_finds_a_turn_that_ends_before_a_rollback(monkeypatch) -> None:
    monkeypatch.setattr(finishing, "is_turn_over", lambda *_: True)
    with pytest.raises(AssertionError, match="got the turn at 'account' before the ROLLBACK"):
        four_jobs().run()
