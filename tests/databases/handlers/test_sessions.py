"""Settings, locks and deferred constraints mean in a step what they mean without raytx."""

from fractions import Fraction
from uuid import uuid4

import psycopg
import pytest
from django.db import connections, transaction
from django.db.backends.postgresql.base import DatabaseWrapper
from psycopg.conninfo import make_conninfo
from psycopg.types.numeric import FloatDumper
from pydantic import PostgresDsn, SecretStr
from sqlalchemy import make_url

from databases.banks import sql
from databases.stacks import Plain
from django_setup import set_up_django
from polling import until
from postgres_storage.pgbouncer import pgbouncer
from raytx import DjangoService
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
from raytx.actors.runtime.databases.protocol.jobs import FailureCause
from raytx.lending.link import PsycopgLink
from raytx.lending.savepoints.constraints import checks_by_name

pytestmark = pytest.mark.gate_on_postgres

LEDGER = """CREATE TABLE ledger (tenant text, amount int);
CREATE FUNCTION check_sum() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    ASSERT (SELECT coalesce(sum(amount), 0) = 0 FROM ledger
        WHERE tenant = current_setting('my.' || 'tenant')), 'out of balance';
    INSERT INTO notes VALUES (current_setting('my.' || 'tenant') || NEW.amount);
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER sums AFTER INSERT ON ledger INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION check_sum()"""
EMPTY_BODY = "LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'"


def running(*statements):
    def work(db):
        cursors = list(map(db.execute, statements))
        return cursors[-1].fetchone()[0] if cursors[-1].description else None

    return work


@pytest.mark.parametrize(
    ("bookings", "notes"),
    [
        ([("a", 0), ("b", 0)], ["a0", "b0"]),
        ([("a", 1), ("a", -1)], ["a-1", "a1"]),
        ([("a", 1)], None),
        ([("a", 1), ("b", 0)], None),
        ([("a", 0), ("b", 1)], None),
    ],
)
def test_deferred_triggers_see_the_settings_of_their_steps(url, steps_of, bookings, notes):
    sql(url, LEDGER)
    steps = steps_of(Plain(url))
    for booking in bookings:
        steps.run(
            running(f"SET LOCAL my.tenant = {booking[0]}", f"INSERT INTO ledger VALUES {booking}")
        )
    assert steps.run(running("SHOW my.tenant")) == ""
    assert steps.commit() == notes if notes else "out of balance" in steps.seal().message


TOTALS = """CREATE TABLE orders (id text); CREATE TABLE lines (id text, cents int);
CREATE FUNCTION total() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO notes SELECT concat_ws(' ', NEW.id, current_setting('my.tenant', true), sum(cents))
    FROM lines WHERE id = NEW.id;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER total AFTER INSERT ON orders INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION total()"""


def book(steps, bookings):
    """A booking such as "ax" opens order x for tenant a, and "ax5" adds a line. "-" is nobody."""
    for tenant, order, *cents in bookings.split():
        row = f"lines VALUES ('{order}', {cents[0]})" if cents else f"orders VALUES ('{order}')"
        setting = "SELECT 1" if tenant == "-" else f"SET LOCAL my.tenant = {tenant}"
        steps.attempt(running(setting, f"INSERT INTO {row}"))


@pytest.mark.parametrize(
    ("bookings", "notes"),
    [
        ("ax ax4 ax5", ["x a 9"]),
        ("ax -x4", ["x a 4"]),
        ("-x ax4", ["x a 4"]),
        ("ax by ax4 by5 cx1", ["x a 5", "y b 5"]),
        ("ax bx? cy -z", ["x a", "y c", "z c"]),
    ],
)
def test_deferred_triggers_see_the_rows_of_all_steps(url, steps_of, bookings, notes):
    sql(url, TOTALS)
    steps = steps_of(Plain(url))
    book(steps, bookings)
    assert steps.commit() == notes
    assert sql(url, "SELECT count(*) FROM raytx_marks") == 0


def test_a_trigger_keeps_the_role_and_the_search_path_of_its_step(url, steps_of):
    role = f"role_{uuid4().hex}"
    sql(url, f"{TOTALS}; CREATE ROLE {role}; CREATE SCHEMA {role} AUTHORIZATION {role}")
    sql(url, f"CREATE TABLE {role}.notes (name text, author text DEFAULT current_user)")
    sql(url, f"GRANT ALL ON SCHEMA public TO {role}")
    sql(url, f"GRANT ALL ON orders, lines, {role}.notes TO {role}")
    steps = steps_of(Plain(url))
    tenant = f"SET ROLE {role}; SET search_path = {role}, public"
    for order, setting in (("x", tenant), ("y", "SELECT 1"), ("z", tenant)):
        steps.run(running(setting, f"INSERT INTO orders VALUES ('{order}')"))
    assert steps.commit() == ["y"]
    assert sql(url, f"SELECT array_agg(name) FROM {role}.notes WHERE author = '{role}'") == list(
        "xz"
    )


def test_marks_cause_no_conflict_between_flows(url, steps_of):
    sql(url, f"{TOTALS}; CREATE OR REPLACE FUNCTION total() RETURNS trigger {EMPTY_BODY}")
    kind = type("Strict", (Plain,), {"transaction_isolation": "SERIALIZABLE"})
    flows = [steps_of(kind(url)) for _ in range(3)]
    flows[0].run(running("SELECT 1"))
    sql(url, "ANALYZE raytx_marks")
    for steps in flows:
        book(steps, "ax by")
    assert [steps.seal() for steps in flows] == [None] * 3
    for steps in flows:
        steps.abort()


@pytest.fixture
def unmarked(url, steps_of):
    """Steps whose role cannot create the table of marks."""
    role = f"role_{uuid4().hex}"
    steps_of(Plain(url))
    sql(url, f"{TOTALS}; {LEDGER}; CREATE ROLE {role} LOGIN")
    sql(url, f"GRANT USAGE ON SCHEMA public TO {role}")
    sql(url, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    return steps_of(Plain(make_conninfo(url, user=role)))


def test_without_marks_triggers_wait_for_the_seal_if_they_can(url, unmarked):
    book(unmarked, "ax ax4")
    assert unmarked.commit() == ["x a 4"]
    sql(url, f"CREATE OR REPLACE FUNCTION total() RETURNS trigger {EMPTY_BODY}")
    book(unmarked, "ax by")
    assert unmarked.commit() == []
    assert unmarked.shared.warnings == []


def test_without_marks_a_flow_whose_triggers_write_for_two_tenants_is_refused(unmarked):
    book(unmarked, "ax by by5")
    failure = unmarked.seal()
    assert failure.cause is FailureCause.MISFIT
    assert "need the table raytx_marks" in failure.message
    assert unmarked.abort() == []
    # Other flows are not affected.
    book(unmarked, "ax ax4")
    assert unmarked.commit() == ["x a 4"]


@pytest.mark.parametrize("last", ["COMMIT", "SET CONSTRAINTS ALL IMMEDIATE"])
def test_without_marks_no_trigger_commits_under_another_steps_tenant(url, unmarked, last):
    def book_for(tenant):
        def work(db):
            db.execute(f"SET my.tenant = {tenant}; INSERT INTO orders VALUES ('{tenant}')")
            db.commit() if last == "COMMIT" or tenant == "a" else db.execute(last)
            db.execute("SELECT 1")

        return unmarked.attempt(work)

    guard = "IF NEW.id <> current_setting('my.tenant') THEN RAISE 'foreign %', NEW.id; END IF"
    body = f"LANGUAGE plpgsql AS $$ BEGIN {guard}; RETURN NULL; END $$"
    sql(url, f"CREATE OR REPLACE FUNCTION total() RETURNS trigger {body}")
    _, second = map(book_for, "ab")
    failure = unmarked.seal() if last == "COMMIT" else second
    assert "need the table raytx_marks" in failure.message or "foreign" in failure.message
    unmarked.abort()
    assert sql(url, "SELECT count(*) FROM orders") == 0


def test_a_step_cannot_fire_the_triggers_of_another_tenant_by_name(url, steps_of):
    def last_step():
        book(steps, "ax -y")
        fire = "INSERT INTO orders VALUES ('z'); SET CONSTRAINTS total IMMEDIATE"
        return steps.attempt(running("SET LOCAL my.tenant = b", fire))

    sql(url, TOTALS)
    steps = steps_of(Plain(make_conninfo(url, options="-c my.tenant=usual")))
    assert "would run for the rows of an earlier step" in last_step().message
    assert steps.abort() == []


def test_without_marks_no_trigger_writes_under_the_wrong_tenant(unmarked):
    def seal():
        for booking in [("a", 1), ("b", 0), ("a", -1)]:
            insert = f"INSERT INTO ledger VALUES {booking}"
            unmarked.run(running(f"SET LOCAL my.tenant = {booking[0]}", insert))
        return unmarked.seal()

    failure = seal()
    assert failure.cause is FailureCause.MISFIT
    assert "need the table raytx_marks" in failure.message


@pytest.mark.parametrize("key", ["-5000000000", "-1, 2"])
@pytest.mark.parametrize("then", ["1", "pg_advisory_unlock({})", "pg_advisory_unlock_all()"])
def test_an_advisory_lock_lasts_until_the_decision(url, steps_of, key, then):
    steps = steps_of(Plain(url))
    is_free = f"SELECT pg_try_advisory_xact_lock({key})"
    steps.run(running(f"SELECT pg_advisory_lock({key})", f"SELECT {then.format(key)}"))
    steps.run(running("SELECT 1"))
    found = [sql(url, is_free), steps.seal(), sql(url, is_free), steps.abort(), sql(url, is_free)]
    assert found == [False, None, False, [], True]


def test_the_timing_of_constraints_ends_with_its_step(url, steps_of):
    def duplicate(db):
        with pytest.raises(psycopg.IntegrityError), db.transaction():
            db.execute(twice)

    sql(url, "CREATE TABLE seats (number int UNIQUE DEFERRABLE)")
    steps = steps_of(Plain(url))
    twice = "INSERT INTO seats VALUES (1), (1)"
    defer = "SET CONSTRAINTS ALL DEFERRED"
    assert steps.attempt(running(defer, twice)).cause is FailureCause.CONSTRAINT
    steps.run(running(defer))
    steps.run(duplicate)
    steps.run(running("SET CONSTRAINTS ALL IMMEDIATE"))
    steps.run(running("INSERT INTO notes VALUES ('a', 'b')", "INSERT INTO notes VALUES ('b')"))
    assert steps.commit() == ["a", "b"]


def test_only_the_constraints_of_written_tables_are_named(url):
    sql(url, "CREATE TABLE seats (number int UNIQUE INITIALLY DEFERRED)")
    with psycopg.connect(url) as db:
        db.execute("INSERT INTO seats VALUES (1)")
        checks = checks_by_name(PsycopgLink(db))
    assert checks[0] == "SET CONSTRAINTS public.seats_number_key IMMEDIATE"


def test_a_reset_keeps_what_a_pooler_has_set(server, url, steps_of, monkeypatch):
    with pgbouncer(server, url, pool_mode="transaction") as pooled:
        monkeypatch.setenv("PGTZ", "Pacific/Fiji")
        steps = steps_of(Plain(pooled))
        for _ in range(2):
            steps.run(running("SET TimeZone = 'UTC'"))
            assert steps.run(running("SHOW TimeZone")) == "Pacific/Fiji"
            steps.commit()


def test_an_open_connection_obeys_a_switch_to_read_only(server, url, steps_of):
    def mode():
        steps.abort()
        return steps.run(running("SHOW transaction_read_only"))

    steps = steps_of(Plain(url))
    steps.run(running("SELECT 1"))
    steps.other.execute("SET default_transaction_read_only = off")
    for value in ("on", "off"):
        steps.other.execute(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
        steps.other.execute("SELECT pg_reload_conf()")
        until(lambda: mode() == value)  # noqa: B023 - called at once


def test_a_login_that_assumes_a_role_can_end_its_own_sessions(url, steps_of):
    role = f"role_{uuid4().hex}"
    sql(url, f"CREATE ROLE {role}; CREATE ROLE {role}_1 LOGIN IN ROLE {role}")
    sql(url, f"ALTER ROLE {role}_1 SET role = {role}; GRANT ALL ON SCHEMA public TO {role}")
    steps = steps_of(Plain(make_conninfo(url, user=f"{role}_1")))
    steps.run(running("SELECT 1"))
    watcher = DatabaseConnection(steps.service.connection_options(), steps.shared.store)
    steps.callback(watcher.close)
    assert watcher.tickets() == [1]
    watcher.interrupt([1], ends=True)
    until(lambda: not watcher.tickets())


@pytest.mark.parametrize(
    "given",
    [
        SecretStr("postgresql://a:1,b:2/shop"),
        PostgresDsn("postgresql+asyncpg://a:1,b:2/shop"),
        make_url("postgresql+psycopg:///shop?host=a:1&host=b:2"),
        "dbname=postgresql://a:1,b:2/shop",
    ],
)
def test_the_forms_of_a_url(given):
    assert Plain(given).connection_options() == {"host": "a,b", "port": "1,2", "dbname": "shop"}


def test_django_sets_its_connection_up_and_calls_back_with_the_tenant(url, steps_of, monkeypatch):
    def with_adapter(wrapper, parameters):
        opened = own(wrapper, parameters)
        opened.adapters.register_dumper(Fraction, FloatDumper)
        return opened

    def note(number):
        insert = "INSERT INTO notes VALUES (concat(%s, current_setting('my.shop'), %s))"
        connections["east"].cursor().execute(insert, [connections["east"].tenant, Fraction(number)])

    def work(db):
        connections["east"].tenant = "a"
        db.execute("SELECT set_config(%s, 'b', false)", ["my.shop"])
        note(1)
        transaction.on_commit(lambda: note(2), "east")

    set_up_django()
    own = DatabaseWrapper.get_new_connection
    monkeypatch.setattr(DatabaseWrapper, "get_new_connection", with_adapter)
    monkeypatch.setitem(connections.settings["east"], "OPTIONS", {"host": "/missing"})
    monkeypatch.setenv("RAYTX_EAST_URL", url)
    steps = steps_of(type("Site", (Plain, DjangoService), {"alias": "east"})())
    steps.run(work)
    assert not steps.run(lambda _: hasattr(connections["east"], "tenant"))
    assert steps.commit() == ["ab1.0", "ab2.0"]


@pytest.mark.parametrize("body", ["RETURN {}", "LANGUAGE sql AS 'SELECT {}'"])
def test_the_advisory_lock_of_a_stored_function_lasts_too(url, steps_of, body):
    sql(url, f"CREATE FUNCTION take() RETURNS bool {body.format('pg_try_advisory_lock(7)')}")
    steps = steps_of(Plain(url))
    steps.run(running("SELECT take()", "SELECT pg_advisory_unlock(7)"))
    found = [steps.seal(), sql(url, "SELECT pg_try_advisory_xact_lock(7)"), steps.abort()]
    assert found == [None, False, []]


def test_a_callback_keeps_a_tenant_that_the_handler_has_left_since(url, steps_of):
    def choose(db, tenant):
        connections["east"].tenant = tenant
        db.execute("SELECT set_config('my.shop', %s, false)", [tenant])

    def note():
        insert = "INSERT INTO notes VALUES (concat(%s, current_setting('my.shop')))"
        connections["east"].cursor().execute(insert, [connections["east"].tenant])

    def work(db):
        choose(db, "a")
        transaction.on_commit(note, "east")
        for tenant in ("b", "undone"):
            with transaction.atomic("east"):
                transaction.on_commit(note, "east")
                choose(db, tenant)
                transaction.set_rollback(tenant == "undone", "east")
        choose(db, "public")

    set_up_django()
    steps = steps_of(type("Site", (Plain, DjangoService), {"alias": "east"})(url))
    steps.run(work)
    assert steps.commit() == ["aa", "bb"]
