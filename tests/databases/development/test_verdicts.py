"""The verdict of `raytx test` on SQL: it fails what cannot work, and blames nothing else."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from psycopg import Connection

from databases.errands import Courier, Depot, Errand, errands_app, report_of
from raytx import App, Flow, Tx
from raytx.project.settings import parse_now
from raytx.testing.simulation.databases import rival_examples
from raytx.testing.simulation.sweeps import crash_sweep, crowd_runs, faultless_runs, last_ones

SCHEMA = """
CREATE TABLE stock (sku int PRIMARY KEY, count int NOT NULL CHECK (count > -99), version int);
INSERT INTO stock SELECT sku, CASE sku WHEN 0 THEN 5 ELSE 99 END, 0 FROM generate_series(0, 5) sku;
CREATE TABLE orders (id int PRIMARY KEY, sku int REFERENCES stock, state text, day date
    CHECK (day > '2130-01-01'));"""
TAKE = "UPDATE stock SET count = count - 1 WHERE sku = 1"
NO_COUNT = "INSERT INTO stock (sku) VALUES (9)"
REFUSE_IF_NONE = "SELECT 'NO' WHERE NOT EXISTS (TABLE c)"
BOOK = ("book", "")
SWEEP = {"parts": ("sweep",)}


@pytest.fixture
def tested(server, tmp_path, monkeypatch):
    def run(app, more="", *, examples=4, **options):
        for module in (crash_sweep, crowd_runs, last_ones, rival_examples):
            monkeypatch.setattr(module, "EXAMPLES", examples)
        (tmp_path / "schema.sql").write_text(SCHEMA + more)
        return report_of(app, tmp_path / "schema.sql", server.url, monkeypatch, **options)

    return run


@pytest.mark.parametrize(
    ("step", "options"),
    [
        (("run", NO_COUNT), {}),
        (("apply", "UPDATE stock SET count = -100"), {}),
        (("apply", f"{TAKE}|{NO_COUNT}"), {}),
        (("run", NO_COUNT), SWEEP),
        (("look", TAKE), {"parts": ("contract", "sweep"), "seconds": 1e-9}),
    ],
)
def test_a_handler_that_always_raises_fails_a_strict_test(tested, step, options):
    told = tested(errands_app(buy=[step]), examples=1, **options)
    (warning,) = told["warnings"]
    assert not told["ok"]
    assert 'add "depot.failing_handler"' in warning


def test_a_step_that_always_raises_is_found_although_its_handler_works_elsewhere(tested):
    told = tested(errands_app(buy=[("run", TAKE), ("run", NO_COUNT)]))
    (warning,) = told["warnings"]
    assert "no order of buy has committed, and its step run.2 raised NotNullViolation" in warning


def test_a_query_without_a_request_may_be_a_helper_that_locks(tested):
    class Counting(Depot):
        def query_first(self, db: Connection) -> int:
            return db.execute("SELECT count FROM stock FOR UPDATE").fetchone()[0]

    told = tested(errands_app(depot=Counting, buy=[("run", TAKE)]))
    assert told["ok"]
    assert "query_first" not in told["all_notes"]


@pytest.mark.parametrize(
    ("statement", "allow", "error"),
    [
        (NO_COUNT, ["depot.failing_handler"], "NotNullViolation"),
        ("INSERT INTO orders VALUES (1, 404)", [], "ForeignKeyViolation"),
        ("INSERT INTO stock VALUES (1, 1)", [], "UniqueViolation"),
    ],
)
def test_a_key_or_an_allowed_error_gives_only_a_note(tested, statement, allow, error):
    told = tested(errands_app(buy=[("run", statement)], allow=allow))
    assert told["ok"]
    assert error in told["all_notes"]
    assert told["last_line"].startswith(
        "passed, but no order of buy has committed, and no fault was injected"
    )


def test_a_handler_may_raise_for_some_examples(tested):
    assert tested(errands_app(buy=lambda n: [("run", TAKE if n else NO_COUNT)]))["ok"]


def test_a_strict_test_injects_faults_even_without_time(tested):
    told = tested(errands_app(buy=[("run", TAKE)]), examples=1, seconds=1e-9, **SWEEP)
    assert (
        told["last_line"]
        == "passed, with every kind of fault at every service; never reached: courier"
    )


def test_the_date_can_be_set_and_is_replayed(tested):
    def is_empty(ended):
        assert not ended.database("depot").execute("TABLE orders").fetchall()

    steps = [("run", "INSERT INTO orders VALUES (1, 1, '', '$now') ON CONFLICT DO NOTHING")]
    app = errands_app(buy=steps, invariants=[is_empty])
    assert "give it with --now" in tested(app)["all_notes"]
    told = tested(app, now=datetime(2131, 5, 6, tzinfo=UTC), parts=("contract", "sweep"))
    assert told["warnings"] == []
    assert " --now 2131-05-06 " in told["violations"][0].splitlines()[-1]


def test_the_clock_begins_at_the_present_time_and_a_failure_is_replayed_with_it(tested):
    def is_empty(ended):
        rows = ended.database("depot").execute("SELECT state FROM orders ORDER BY id").fetchall()
        assert not rows, rows

    steps = [("run", "INSERT INTO orders VALUES (1, 1, '$now') ON CONFLICT DO NOTHING")]
    app = errands_app(buy=steps, invariants=[is_empty])
    before = datetime.now(UTC).replace(microsecond=0)
    (violation,) = tested(app, **SWEEP)["violations"]
    (start,) = re.findall(r"--now (\S+)", violation)
    assert before <= parse_now(start) <= datetime.now(UTC)
    assert tested(app, now=parse_now(start), **SWEEP)["violations"] == [violation]


def test_a_deferred_trigger_is_no_escaped_write(tested):
    trigger = """CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER audit AFTER UPDATE ON stock INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION audit()"""
    assert tested(errands_app(buy=[("run", TAKE)]), trigger)["ok"]


@pytest.mark.parametrize(
    ("step", "undo", "allow", "passes"),
    [
        ("count - 7, version = version + 3", "count + 7, version = version + 3", [], True),
        ("count - 7, version = version + 3", "count - 7, version = version + 3", [], False),
        ("count - 7, version = version + 7", "count + 7, version = version + 7", [], False),
        ("count - 7", "count - 7", ["depot.unreversed_step"], True),
        ("count - 7", "count", ["depot.unreversed_step"], True),
    ],
)
def test_a_version_is_not_taken_for_an_amount(tested, step, undo, allow, passes):
    both = "|".join(f"UPDATE stock SET count = {change} WHERE sku = 1" for change in (step, undo))
    told = tested(errands_app(buy=[("apply", both)], allow=allow))
    assert told["ok"] is passes
    assert all("depot.unreversed_step" in text for text in told["violations"])


@pytest.mark.parametrize(
    ("steps", "is_noted"),
    [
        ([("run", TAKE), BOOK], True),
        ([("run", "SELECT count FROM stock WHERE sku = 1 FOR UPDATE"), BOOK], True),
        ([BOOK, ("run", TAKE)], False),
        ([("apply", f"{TAKE}|{TAKE.replace('-', '+')}"), ("run", "SELECT"), BOOK], False),
        (lambda n: [("run", f"{TAKE} + {n}"), BOOK], False),
        (lambda n: [("run", f"INSERT INTO orders VALUES ({n}, 1)"), BOOK], False),
    ],
)
def test_a_shared_row_that_stays_locked_during_a_call_is_noted(tested, steps, is_noted):
    told = tested(errands_app(buy=steps))
    assert told["warnings"] == told["violations"] == []
    assert ("(stock 1), and it stays locked" in told["all_notes"]) is is_noted
    assert is_noted or "locked" not in told["all_notes"]


def test_a_commit_of_the_sweep_is_not_denied(tested):
    def leaving(state):
        change = f"UPDATE orders SET state = '{state}' WHERE state IS NULL AND id = "
        return lambda n: [("run", f"WITH c AS ({change}{n} RETURNING 1) {REFUSE_IF_NONE}")]

    def place(number):
        return [("run", f"INSERT INTO orders VALUES ({number}) ON CONFLICT DO NOTHING")]

    app = errands_app(place=place, ship=leaving("shipped"), cancel=leaving("cancelled"))
    assert "no run has reached its commit" not in tested(app)["all_notes"]
    told = tested(app, examples=1, seconds=1e-9, parts=("contract", "sweep"))
    assert "its commit" not in told["all_notes"]
    assert "--now" not in told["all_notes"]


def test_an_overlap_is_not_blamed_for_what_happens_in_a_row(tested):
    def one_at_most(ended):
        assert len(ended.committed("buy")) <= 1

    app = errands_app(buy=[("run", TAKE)], invariants=[one_at_most])
    (found,) = tested(app, examples=1, **SWEEP)["violations"]
    assert "buy examples 0, 1 in a row" in found


def test_the_rivals_for_a_scarce_row_come_from_later_examples(tested, monkeypatch):
    def buy(number):
        row = f"sku = {min(number % 4, 1)}"
        check = f"SELECT 'NO' FROM stock WHERE {row} AND count < 2"
        return [("look", check), ("run", f"UPDATE stock SET count = count - 2 WHERE {row}")]

    monkeypatch.setattr(rival_examples, "_EXAMPLES_MAX", 9)
    (found,) = tested(errands_app(buy=buy, invariants=[is_not_oversold]), **SWEEP)["violations"]
    assert "buy examples 0, 4, 8 at once" in found


def is_not_oversold(ended):
    assert ended.database("depot").execute("SELECT min(count) FROM stock").fetchone()[0] >= 0


def checked_purchase(lock="", *, has_id):
    """Five of product 0 are in stock."""

    def buy(number):
        steps = [("run", f"INSERT INTO orders VALUES ({number})")] if has_id else []
        check = f"SELECT CASE count WHEN 0 THEN 'NO' END FROM stock WHERE sku = 0 {lock}"
        return [*steps, ("run", check), ("run", TAKE.replace("sku = 1", "sku = 0"))]

    return buy


@pytest.mark.parametrize("has_id", [False, True])
def test_two_orders_race_for_the_last_one(tested, monkeypatch, has_id):
    monkeypatch.setattr(faultless_runs, "first_crowds", lambda *_: ())
    app = errands_app(buy=checked_purchase(has_id=has_id), invariants=[is_not_oversold])
    (found,) = tested(app, examples=6, **SWEEP)["violations"]
    assert "at once" in found.splitlines()[1]


@pytest.mark.parametrize("has_id", [False, True])
def test_a_voucher_that_runs_out_first_does_not_hide_the_race(tested, monkeypatch, has_id):
    """The first five examples use a voucher, of which there is one, and which is locked."""

    def buy(number):
        check = "SELECT CASE count WHEN 98 THEN 'USED' END FROM stock WHERE sku = 1 FOR UPDATE"
        voucher = [("run", f"SELECT {number}"), ("run", check), ("run", TAKE)]
        return checked_purchase(has_id=has_id)(number) + (voucher if number < 5 else [])

    monkeypatch.setattr(faultless_runs, "first_crowds", lambda *_: ())
    app = errands_app(buy=buy, invariants=[is_not_oversold])
    (found,) = tested(app, examples=10, **SWEEP)["violations"]
    assert "at once" in found.splitlines()[1]


@pytest.mark.parametrize(("lock", "is_noted"), [("", True), ("FOR UPDATE", False)])
def test_without_an_invariant_a_double_win_is_only_a_note(tested, lock, is_noted):
    app = errands_app(buy=checked_purchase(lock, has_id=False))
    told = tested(app, examples=6, strict=False, **SWEEP)
    assert told["ok"]
    assert ("two orders at once both commit" in told["all_notes"]) is is_noted


@pytest.mark.parametrize(("lock", "passes"), [("", False), ("FOR UPDATE", True)])
def test_an_expiry_does_not_hide_the_race_for_the_last_one(tested, lock, passes):
    depot = Depot()
    courier = Courier()
    steps_of = checked_purchase(lock, has_id=True)

    @Flow.define(services=[depot])
    async def expire(tx: Tx, errand: Errand) -> None:
        await tx.step(depot.transact_run, "UPDATE stock SET count = count + 1 WHERE sku = 0")

    @Flow.define(services=[depot, courier], example=lambda n: Errand(steps=steps_of(n)))
    async def buy(tx: Tx, errand: Errand) -> None:
        # These steps let the two orders drift apart.
        await tx.step(depot.query_look, "SELECT 1")
        await tx.step(courier.prepare_book, "")
        for _, statement in errand.steps:
            await tx.step(depot.transact_run, statement)
        tx.start(expire, errand, key=tx.transaction, at=tx.now + timedelta(days=1))

    app = App(flows=[buy, expire], invariants=[is_not_oversold])
    told = tested(app, examples=6, strict=False, parts=("contract", "sweep"))
    assert told["ok"] is passes
    assert passes or "and checked then" in told["violations"][0]
    assert "expire" in [report["service"] for report in told["contracts"]]
