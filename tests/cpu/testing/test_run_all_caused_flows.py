"""`raytx test` finds the same bug in a flow of each kind, and never claims to have tried more."""

import sys
from itertools import count

import pytest
from pydantic import BaseModel

from raytx import (
    App,
    BatchResult,
    Call,
    Flow,
    Refused,
    Schedule,
    SerializableService,
    Service,
    State,
    StepError,
    Subflow,
    Tx,
)
from raytx.testing import provider_books
from raytx.testing.run_all import CheckPlan, run_all
from raytx.testing.run_report import last_line, to_json
from raytx.testing.simulation.sweeps import crash_sweep, crowd_runs

NAMES = count()
CENTS = 900


class Due(BaseModel):
    number: int = 0


class Report(BatchResult): ...


class Cards(Service):
    name = "cards"
    call_ms_max = 1_000

    async def prepare_charge(self, call: Call, cents: int) -> Refused | None:
        provider_books().hold(call.reference, call.idempotency_key, amount=cents)

    async def commit_charge(self, call: Call, cents: int, result: None) -> None:
        provider_books().capture(call.reference, call.idempotency_key)

    async def rollback_charge(self, call: Call, cents: int, result: None) -> None:
        provider_books().release(call.reference, call.idempotency_key)


class Members(SerializableService):
    name = "members"

    def transact_enrol(self, state: State, due: Due) -> None:
        state["count"] = state.get("count", 0) + 1

    def transact_count(self, state: State, due: Due) -> int:
        return state.get("count", 0)


def flow(name, run, services=(), model=Due, **options):
    return Flow(name=name, input=model, run=run, services=list(services), **options)


def starting(name):
    async def start(tx: Tx, due: Due) -> None:
        tx.start(name, due, key=f"{name}/{due.number}")

    return start


async def start_batch(tx: Tx, due: Due) -> None:
    tx.start_all("renew", {f"renew/{due.number}": due}, key=f"batch/{due.number}")


async def start_report(tx: Tx, due: Due) -> None:
    children = {f"idle/{due.number}": due}
    tx.start_all("idle", children, key=f"batch/{due.number}", then="renew", input=Report())


def due_on(tick):
    return Due(number=tick.toordinal())


async def idle(tx: Tx, due: Due) -> None: ...


async def enrol(tx: Tx, due: Due) -> None:
    await tx.step("members.enrol", due)


async def collect(tx: Tx, due: Due) -> None:
    if await tx.step("members.count", due):
        await starting("renew")(tx, due)


def billing(kind, *, has_bug):
    cards = Cards()

    async def renew(tx: Tx, _) -> None:
        try:
            await tx.step(cards.prepare_charge, CENTS)
        except StepError:
            # The bug lets a declined renewal commit.
            if not has_bug:
                raise

    async def start_if_declined(tx: Tx, due: Due) -> None:
        try:
            await tx.step(cards.prepare_charge, 0, name="trial")
        except StepError:
            await starting("renew")(tx, due)

    async def call(tx: Tx, due: Due) -> None:
        await tx.step(subflow.prepare, due)

    members = Members()
    collecting = flow("nightly", collect, [members])
    renewal = flow("renew", renew, [cards], Report if kind == "after a batch" else Due)
    subflow = Subflow(do=renewal, undo=None) if kind == "subflow" else None
    run, services, others = {
        "started": (starting("renew"), [], []),
        "started indirectly": (starting("middle"), [], [flow("middle", starting("renew"))]),
        "started after a refusal": (start_if_declined, [cards], []),
        "in a batch": (start_batch, [], []),
        "after a batch": (start_report, [], [flow("idle", idle)]),
        "subflow": (call, [subflow], []),
        "scheduled": (idle, [], []),
        "started for another flow's work": (enrol, [members], [collecting]),
        "started by a scheduled flow": (idle, [], [flow("nightly", starting("renew"))]),
    }[kind]
    first = flow("first", run, services, example=lambda n: Due(number=n))

    def books_balance(ended):
        assert ended.captured("cards") == CENTS * len(ended.committed("renew"))

    has_nightly = any(one.name == "nightly" for one in others)
    scheduled = "renew" if kind == "scheduled" else "nightly" if has_nightly else ""
    daily = Schedule("daily", scheduled, cron="0 3 * * *", input=due_on)
    schedules = [daily] if scheduled else []
    return App(flows=[first, renewal, *others], schedules=schedules, invariants=[books_balance])


@pytest.fixture
def tested(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    for module in crash_sweep, crowd_runs:
        monkeypatch.setattr(module, "EXAMPLES", 2)

    def run(app):
        name = f"app_{next(NAMES)}"
        monkeypatch.setattr(sys.modules[__name__], name, app, raising=False)
        plan = CheckPlan(f"{__name__}:{name}", seconds=1e-9, strict=True, parts=("sweep",))
        results = run_all(plan)
        return to_json(plan, results) | {"last_line": last_line(plan, results)}

    return run


KINDS = [
    "started",
    "started indirectly",
    "started after a refusal",
    "in a batch",
    "after a batch",
    "subflow",
    "scheduled",
    "started by a scheduled flow",
    "started for another flow's work",
]


@pytest.mark.parametrize("kind", KINDS)
def test_a_bug_after_a_refusal_is_found(tested, kind):
    (found,) = tested(billing(kind, has_bug=True))["violations"]
    assert "books_balance fails" in found
    assert "step charge is refused" in found
    assert ("in the first run of renew" in found) is (kind != "scheduled")


@pytest.mark.parametrize("kind", KINDS)
def test_without_the_bug_every_kind_of_fault_passes(tested, kind):
    told = tested(billing(kind, has_bug=False))
    assert told["last_line"] == "passed, with every kind of fault at every service"


def test_the_last_line_names_a_started_flow_that_got_no_paths_of_its_own(tested, monkeypatch):
    monkeypatch.setattr(crash_sweep, "is_emptied", lambda _: True)
    told = tested(billing("started", has_bug=True))
    assert told["last_line"].startswith("passed, but without faults in renew")
    assert "renew: no single example has started it" in str(told["notes"])


def test_a_finding_shows_no_encoded_input_of_a_batch(tested):
    (found,) = tested(billing("in a batch", has_bug=True))["violations"]
    assert "raytx_batch" in found
    assert "inputs" not in found


def test_the_last_line_names_a_flow_with_paths_that_were_not_followed(tested, monkeypatch):
    monkeypatch.setattr(crash_sweep, "CASES_MAX", 1)
    told = tested(billing("started", has_bug=True))
    assert told["last_line"].startswith("passed, but not on every path of first, renew")
