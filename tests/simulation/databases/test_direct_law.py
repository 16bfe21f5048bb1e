"""The tables of `docs/reference/rules.md`, with a direct step in place of each other kind.

Every difference is listed here with its reason. `databases/direct/test_direct_restores.py` does the
same for the stories of restores.
"""

import math
from contextlib import nullcontext
from unittest.mock import patch

import pytest

from raytx import App, DatabaseService, DefiniteError, Flow, NotYet, RateLimit, Refused
from raytx.actors.runtime.databases.attributes import ignored_attributes
from raytx.actors.runtime.databases.protocol import jobs
from raytx.errors import ErrorCode
from raytx.testing.simulation.sweeps.scripted_cluster import ProviderFault
from rules_page import kind_and_options, table
from simulation import box_office
from simulation.box_office import (
    ABORT,
    BUG,
    CALL_IN_OUTAGE,
    DECLINED_CALL,
    INSERT,
    KINDS,
    PAY,
    POLLED_CALL,
    RAISING_CALL,
    SHIP,
    VIOLATING_CALL,
    Bank,
    Courier,
    Script,
    Seats,
    opened,
    sleep_s,
    take_seat,
    with_timeout,
)
from simulation.databases.lanes import ConstraintError, SimulatedDatabase
from simulation.databases.server import OpenTransaction, Savepoint
from simulation.generated_sql import Tables
from simulation.short_forms import combinations

Request = tuple[str, str, int]


def pay(_service, db: OpenTransaction, what: Request) -> Refused | None:
    db.lock("account")
    if what[1] == "raise":
        raise DefiniteError(ErrorCode.SERVICE_ERROR, "broken")
    if what[1] == "violate":
        raise ConstraintError
    return Refused("DECLINED") if what[1] == "decline" else None


class Provider(Bank):
    call_ms_max = 60_000


class Locking(DatabaseService):
    name = "bank"
    transaction_isolation = "READ COMMITTED"
    transact_call = pay


class Direct(DatabaseService):
    name = "bank"
    transaction_isolation = "READ COMMITTED"
    prepare_call = pay

    def rollback_call(self, db: OpenTransaction, what: Request, result: None) -> None:
        db.lock("account")


def office_with(*services, **options):
    services = [*services, Courier(), Seats()]
    order = Flow(name="order", input=Script, run=box_office.order, services=services, **options)
    start = Flow(
        name="start", input=Script, run=box_office.start, services=[], example=lambda _: Script()
    )
    return opened(App(flows=[order, start]))


def silence(office):
    """The provider or the database receives each request, and never answers it."""
    if "bank" not in office.databases:
        office.pending[ProviderFault("bank", "never", nth=1, after_ms=70_000)] = 1
        return nullcontext()
    attempt = SimulatedDatabase._attempt

    def ignore_steps(database, lane, job, done):
        if not isinstance(job, jobs.Begin):
            attempt(database, lane, job, done)

    return patch.object(SimulatedDatabase, "_attempt", ignore_steps)


def outage(office):
    if "bank" in office.databases:
        office.databases["bank"].crash(office.now_ms + 10**9)
    return nullcontext()


def locked_row(office):
    other = office.databases["bank"].begin("another program")
    other.savepoints.append(Savepoint())
    other.lock("account")
    return nullcontext()


ASLEEP = [take_seat("A"), sleep_s(900_000)]
PARKED = [take_seat("A"), sleep_s(1), BUG]
RUNNING = [take_seat("A"), sleep_s(1), SHIP]
# For each row: the order's actions, a rival's actions, and the trouble at the bank.
CAUSES = {
    "refusal": ([DECLINED_CALL], [], nullcontext),
    "abort": ([PAY, ABORT], [], nullcontext),
    "step_timeout": ([with_timeout(PAY)], [], silence),
    "step_timeout_in_outage": ([with_timeout(CALL_IN_OUTAGE)], [], outage),
    "step_timeout_after_bug": ([with_timeout(RAISING_CALL)], [], nullcontext),
    "flow_raises": ([PAY, BUG], [], nullcontext),
    "handler_raises": ([RAISING_CALL], [], nullcontext),
    "silence": ([PAY], [], silence),
    "silence_with_locks": ([take_seat("A"), PAY], [], silence),
    "sleeping_holder": ([PAY, take_seat("A")], ASLEEP, nullcontext),
    "parked_holder": ([PAY, take_seat("A")], PARKED, nullcontext),
    "running_holder": ([PAY, take_seat("A")], RUNNING, nullcontext),
    # The page has no rows for these.
    "outage": ([CALL_IN_OUTAGE], [], outage),
    "constraint": ([VIOLATING_CALL], [], nullcontext),
    "locked_row": ([PAY], [], locked_row),
}
ONLY_DATABASES = ("constraint", "locked_row")
# No step at a database can meet these, as the two tests of `NotYet` and `rate_limit` show.
ONLY_PROVIDERS = ("not_yet", "not_yet_with_deadline", "rate_limit")
COLUMNS = {"submitted": 0, "woken": 1, "late": 1, "started": 2}
# By cause, kinds of order, and the step that the direct one replaces: that step's end, and its own.
DIFFERENCES = {
    # A direct step has no rows that raytx must free after 60 s, so it waits like a provider's.
    ("silence", "woken late", Locking): ("E_TIMEOUT after 62 s", "waits"),
    # A direct step cannot follow a transact_ step, so the flow fails like any other with a bug.
    **{
        ("silence_with_locks", kinds, other): ends
        for other in (Provider, Locking)
        for kinds, ends in {
            "submitted": ("E_TIMEOUT after 30 s", "E_FLOW_FAILED after 0 s"),
            "woken late": ("E_TIMEOUT after 60 s", "parked after 0 s"),
            "started": ("parked after 30 s", "parked after 0 s"),
        }.items()
    },
    # An unreachable database counts as silent, whereas a provider's handler has raised.
    ("outage", "woken late", Provider): ("parked after 8 s", "waits"),
    ("outage", "started", Provider): ("parked after 7 s", "parked after 30 s"),
    # A lock timeout counts as `NotYet`, because the order holds no rows while it waits.
    ("locked_row", "started", Locking): ("parked after 30 s", "waits"),
}


def ending(bank, cause, kind):
    actions, rival, trouble = CAUSES[cause]
    with office_with(bank()) as office:
        if rival:
            office.disturb_courier("never")
            office.rival(rival)
        with trouble(office):
            office.order(actions, kind, in_subflow=False)
            # The simulated provider is silent only for its first call, which ends after 60 s.
            is_answered_later = bank is Provider and cause == "silence"
            return office.watch(65 if trouble is silence and not is_answered_later else 35)


def is_same(one, other):
    """Times may differ by one random backoff, or by the eight that precede a parking."""
    margin_s = {"parked": 8, "waits": math.inf}.get(one[0], 2)
    return one[0] == other[0] and abs(one[1] - other[1]) <= margin_s


def parsed(text):
    state, _, seconds = text.partition(" after ")
    return state, int(seconds.removesuffix(" s") or 0)


DIFFERING = [(cause, kinds.split()[0]) for cause, kinds, _ in DIFFERENCES]


@pytest.mark.parametrize(("cause", "kind"), sorted({*combinations([*CAUSES], KINDS), *DIFFERING}))
def test_when_an_order_aborts(cause, kind):
    direct = ending(Direct, cause, kind)
    listed = {
        other: ends
        for (row, kinds, other), ends in DIFFERENCES.items()
        if row == cause and kind in kinds.split()
    }
    others = (Locking,) if cause in ONLY_DATABASES else (Provider, Locking)
    for other in others:
        usual = ending(other, cause, kind)
        assert is_same(usual, direct) == (other not in listed), (other, usual, direct)
        for found, text in zip((usual, direct), listed.get(other, ()), strict=False):
            assert is_same(found, parsed(text)), (other, found)
    if cause in table("causes") and Provider not in listed:
        state = direct[0].replace("DECLINED", "aborts").replace("NO", "aborts")
        assert state in table("causes")[cause][COLUMNS[kind]]


def test_every_cause_on_the_page_is_compared():
    assert table("causes").keys() - CAUSES.keys() == set(ONLY_PROVIDERS)


def test_a_direct_step_cannot_answer_not_yet():
    class Polling(Direct):
        def prepare_call(self, db, what: Request) -> NotYet | None: ...

    with pytest.raises(DefiniteError, match="must not return NotYet"):
        App([Polling()], [])


def test_a_rate_limit_of_a_database_is_ignored_with_a_warning():
    class Limited(Direct):
        rate_limit = RateLimit(calls_per_s=1)

    assert "`rate_limit` is ignored" in " ".join(ignored_attributes(Limited()))


@pytest.mark.parametrize("order", [order for order in table("locks") if "client" not in order])
def test_how_long_rows_stay_locked(order):
    """A direct step has committed before the next call hangs, so it differs in every row."""
    kind, options = kind_and_options(order)

    def locked_s(bank):
        with office_with(bank(), **options) as office:
            office.disturb_courier("never")
            office.order([PAY, SHIP], kind, in_subflow=False)
            assert office.state() == "waits"
            began_ms = office.now_ms
            while office.databases["bank"].holder_of("account"):
                office.run_for(500)
            return f"{round((office.now_ms - began_ms) / 1_000)} s"

    assert (locked_s(Locking), locked_s(Direct)) == (table("locks")[order][0], "0 s")


@pytest.mark.parametrize(("kind", "holder"), combinations(KINDS, [ASLEEP, PARKED, RUNNING]))
def test_when_a_fallback_is_offered(holder, kind):
    def run(bank):
        with office_with(bank()) as office:
            office.disturb_courier("never")
            office.rival(holder)
            office.order([PAY, take_seat("A", otherwise="B")], kind, in_subflow=False)
            return office.watch(20)

    direct = run(Direct)
    assert direct[0] == "booked"
    assert is_same(direct, run(Provider))
    assert is_same(direct, run(Locking))


class Numbers(DatabaseService):
    name = "tables"
    transaction_isolation = "READ COMMITTED"
    prepare_run = Tables.transact_run
    rollback_run = None


def test_how_often_a_provider_is_called():
    """A direct step never runs again, so no crash can change the request that follows it."""

    def run(tables):
        with office_with(Bank(), tables, deadline_ms=600_000) as office:
            office.order([INSERT, PAY, POLLED_CALL], in_subflow=False)
            for _ in range(12):
                if office.watch(4).state == "waits":
                    office.restart()
            return office.state(), office.keys()

    assert run(Tables("tables")) == ("E_FINGERPRINT", 11)
    assert run(Numbers()) == ("waits", 1)
