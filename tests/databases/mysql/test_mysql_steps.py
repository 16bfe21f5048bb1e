"""What a handler may do on MySQL, and the errors for what it may not. Each test drives one lane."""

import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pymysql
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from databases.dialects import OnMysql, new_database, sql
from databases.stacks import Note
from polling import until
from raytx import DatabaseService, Refused
from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId, FailureCause, Receipt
from raytx.actors.runtime.steps.ledger import Retention
from raytx.hazards.rules import HazardRules
from raytx.storage.app_sql import Timeouts
from raytx.wire.ids import oldest_id
from raytx.wire.receipt_names import ChildName
from raytx_web import after_commit

NOTES = "CREATE TABLE notes (name varchar(20) PRIMARY KEY, parent varchar(20))"
MYSQL = OnMysql()


class PlainMysql(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_work(self, db: pymysql.Connection, request: int) -> Refused | None:
        self.found = self.work(db)
        return self.found if isinstance(self.found, Refused) else None


class OrmMysql(PlainMysql):
    def transact_work(self, db: Session, request: int) -> None:
        self.found = self.work(db)


@pytest.fixture
def url(mysql):
    yield (url := new_database(mysql, NOTES))
    MYSQL.drop(mysql, url)


@pytest.fixture
def steps(url, steps_of):
    return steps_of(PlainMysql(url))


def send(*statements):
    def work(db):
        cursor = db.cursor()
        for statement in statements:
            cursor.execute(statement)
        return (cursor.fetchone() or [None])[0]

    return work


def all_results(statement, kind=pymysql.cursors.Cursor):
    def work(db):
        with db.cursor(kind) as cursor:
            cursor.execute(statement)

    return work


def lock(name):
    return f"SELECT 1 INTO @found FROM notes WHERE name = '{name}' FOR UPDATE"


def add(name):
    return f"INSERT INTO notes (name) VALUES ('{name}')"


def caught(work):
    def carry_on(db):
        with suppress(Exception):
            work(db)

    return carry_on


def test_commits_and_rollbacks_act_within_the_step(steps):
    def work(db):
        send(add("committed"))(db)
        db.commit()
        send(add("undone"))(db)
        db.rollback()
        caught(send(add("committed")))(db)
        send(add("open"))(db)

    for end, names in ((steps.abort, []), (steps.commit, ["committed", "first", "open"])):
        steps.run(send(add("first")))
        steps.run(work)
        assert end() == names


@pytest.mark.parametrize(
    ("work", "words"),
    [
        (send("COMMIT"), "must not end the transaction"),
        (send("TRUNCATE notes"), "must not end the transaction"),
        (send("CALL commits()"), "even in a procedure"),
        (all_results("CALL commits_late()"), "even in a procedure"),
        (send("CREATE TEMPORARY TABLE scratch (id int)"), "use WITH"),
        (send("SELECT get_lock ('mine', 0)"), "lock a row instead"),
        (send("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"), "transaction_isolation"),
        (send("SET @@transaction_isolation = 'REPEATABLE-READ'"), "to REPEATABLE READ:"),
        (lambda db: db.autocommit(True), "autocommit"),
        (lambda db: db.close(), '"dropped_write"'),
    ],
)
def test_what_cannot_take_part_is_refused_with_its_line_even_if_it_is_caught(
    steps, url, work, words
):
    sql(url, "CREATE PROCEDURE commits() COMMIT")
    sql(url, "CREATE PROCEDURE commits_late() BEGIN SELECT 1; COMMIT; END")

    def add_and_catch(db):
        send(add("a"))(db)
        caught(work)(db)

    failure = steps.attempt(add_and_catch)
    assert failure.cause is FailureCause.MISFIT
    assert words in failure.message
    assert "test_mysql_steps.py" in failure.message
    assert steps.abort() == []


def test_statements_that_only_resemble_those_are_sent(steps):
    steps.run(send("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED", add("get_lock(")))
    steps.run(send("SELECT 1 /* get_lock() */ -- get_lock()", "SET sql_select_limit = 0"))
    assert steps.commit() == ["get_lock("]


def test_a_procedure_fails_its_step_even_if_the_handler_reads_only_the_first_result(steps, url):
    sql(url, f"CREATE PROCEDURE twice() BEGIN SELECT 1; {add('a')}; {add('a')}; END")
    steps.run(send(add("first")))
    assert steps.attempt(send("CALL twice()")).cause is FailureCause.CONSTRAINT
    assert steps.attempt(lambda db: (send("CALL twice()")(db), 1 / 0)).cause is FailureCause.RAISED
    assert steps.commit() == ["first"]


def test_a_statement_that_the_server_would_hang_up_on_is_not_sent(mysql, url, steps_of):
    mysql.sql("SET GLOBAL max_allowed_packet = 65536")
    try:
        steps = steps_of(PlainMysql(url))
    finally:
        mysql.sql("SET GLOBAL max_allowed_packet = DEFAULT")
    steps.run(send(add("first"), f"DO '{'x' * 65_000}'"))
    failure = steps.attempt(send(f"DO '{'é' * 33_000}'"))
    assert failure.cause == FailureCause.INVALID
    assert "max_allowed_packet" in failure.message
    assert steps.commit() == ["first"]


def test_a_named_lock_is_noticed_even_if_a_routine_has_released_it(steps, url):
    sql(url, "CREATE PROCEDURE locks() DO GET_LOCK('mine', 0) + RELEASE_LOCK('mine')")
    assert "stored routine" in steps.attempt(send("CALL locks()")).message


def test_a_write_that_no_rollback_undoes_is_reported(steps, url):
    sql(url, "CREATE TABLE late (id int) ENGINE = MyISAM")
    assert "that write stays" in steps.attempt(send("INSERT INTO late VALUES (1)")).message


@pytest.mark.parametrize("kind", [PlainMysql, OrmMysql])
@pytest.mark.parametrize(
    ("statement", "cause", "words"),
    [
        ("INSERT INTO notes (name) VALUES ('hunter2'), ('hunter2')", "CONSTRAINT", "notes.PRIMARY"),
        ("SELECT hunter2 hunter2 hunter2", "INVALID", "1064: PARSE_ERROR"),
        (add("hunter2" * 9), "INVALID", "too long for column 'name'"),
        ("SELECT * FROM missing", "RAISED", "missing' doesn't exist"),
    ],
)
def test_an_error_is_classified_and_quotes_no_value(
    url, steps_of, caplog, *, kind, statement, cause, words
):
    work = send(statement) if kind is PlainMysql else lambda db: db.execute(sa.text(statement))
    failure = steps_of(kind(url)).attempt(work)
    assert (failure.cause.name, words in failure.message) == (cause, True), failure
    assert "hunter2" not in failure.message + caplog.text


@pytest.mark.parametrize(
    "work",
    [
        lambda db: [caught(send(one))(db) for one in (lock("b"), add("c"))],
        caught(all_results("SELECT * FROM notes FOR UPDATE", pymysql.cursors.SSCursor)),
        caught(all_results("CALL late()")),
        send("CALL late()"),
        send("CALL swallows()"),
        lambda db: send("CALL swallows()")(db) or Refused("MISSING"),
    ],
)
def test_a_deadlock_fails_the_step_even_if_it_is_caught(steps, url, work):
    ignore = "DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END"
    sql(url, f"CREATE PROCEDURE swallows() BEGIN {ignore}; {lock('b')}; {add('c')}; END")
    sql(url, f"CREATE PROCEDURE late() BEGIN SELECT 1; {lock('b')}; END")
    sql(url, f"{add('a')}; {add('b')}")
    steps.run(send(lock("a")))
    with ThreadPoolExecutor() as pool, MYSQL.transaction(url) as other:
        # InnoDB spares the transaction that has written more.
        for statement in (*map(add, "uvwxyz"), lock("b")):
            other.execute(statement)
        waiting = pool.submit(other.execute, lock("a"))
        until(lambda: sql(url, "SELECT count(*) FROM performance_schema.data_lock_waits"))
        failure = steps.attempt(work)
        waiting.result()
    assert failure.cause is FailureCause.CONFLICT
    assert "c" not in steps.abort()


@pytest.mark.parametrize(("ending", "cause"), [("", "LOCKED"), ("NOWAIT", "CONFLICT")])
def test_a_locked_row_ends_only_its_step(url, steps_of, ending, cause):
    steps = steps_of(type("Impatient", (PlainMysql,), {"lock_timeout_ms": 1})(url))
    steps.run(send(add("first")))
    with MYSQL.transaction(url) as other:
        other.execute(add("taken"))
        failure = steps.attempt(send(f"SELECT * FROM notes FOR UPDATE {ending}"))
    assert failure.cause.name == cause
    assert steps.commit() == ["first", "taken"]


def test_a_write_that_takes_too_long_is_given_up(url, steps_of):
    limits = {"lock_timeout_ms": 1, "statement_timeout_ms": 2}
    steps = steps_of(type("Hasty", (PlainMysql,), limits)(url))
    failure = steps.attempt(send("INSERT INTO notes (name) VALUES (SLEEP(600))"))
    assert failure.cause is FailureCause.LOST
    assert steps._lane.do(jobs.Interrupt((1,), ends=True)) is None
    until(lambda: not steps._lane.do(jobs.Survey()).tickets)


def test_a_short_time_limit_spares_the_search_for_a_receipt(url, connect):
    own = connect("store")
    own.create_table()
    own.rows("SET max_execution_time = 1")
    assert own.look_up("order", "DO 1", "SLEEP(0.05)") == (None, 0, "0")


def test_the_server_ends_the_session_of_a_frozen_process(steps):
    assert steps.run(send("SELECT @@wait_timeout")) == 65


def test_a_handler_cannot_continue_on_a_new_connection(steps, url):
    def work(db):
        sql(url, f"KILL {db.thread_id()}")
        with warnings.catch_warnings(action="ignore"), suppress(pymysql.Error):
            db.ping(reconnect=True)
        send(add("after"))(db)

    assert steps.attempt(work).cause is FailureCause.LOST
    assert steps.abort() == []


def test_each_flow_begins_with_the_session_of_a_new_connection(url, steps_of):
    def meddle(db):
        send("SET @mine = 1, sql_mode = '', time_zone = '+01:00'", "USE mysql")(db)
        db.set_character_set("latin1")
        db.cursorclass = pymysql.cursors.DictCursor

    state = "SELECT concat_ws(' ', @mine, @own, @@sql_mode, @@time_zone, DATABASE(), '注文')"
    steps = steps_of(PlainMysql(f"{url}&sql_mode=ANSI&init_command=SET @own%3D7"))
    first = steps.run(send(state))
    steps.run(meddle)
    assert steps.commit() == []
    assert steps.run(send(state)) == first
    assert first.startswith("7 REAL_AS_FLOAT")


def test_an_inserted_id_survives_commits_and_steps_but_not_the_flow(steps, url):
    def insert(db):
        send("INSERT INTO numbered VALUES ()")(db)
        db.commit()
        return latest(db)

    sql(url, "CREATE TABLE numbered (id serial) AUTO_INCREMENT = 41")
    latest = send("SELECT LAST_INSERT_ID()")
    assert steps.run(insert) == 41
    assert steps.run(latest) == 41
    steps.commit()
    assert steps.run(latest) == 0


def test_a_connection_that_outlives_its_handler_is_useless(steps):
    db = steps.run(lambda db: db)
    with pytest.raises(RuntimeError, match="has returned"):
        send(add("late"))(db)


def test_sqlalchemy_commits_nests_and_rolls_back_within_the_step(url, steps_of):
    def work(db):
        db.add(Note(name="committed"))
        db.commit()
        db.add(Note(name="undone"))
        db.flush()
        db.rollback()
        with suppress(sa.exc.IntegrityError), db.begin_nested():
            db.execute(sa.text(add("nested")))
            db.execute(sa.text(add("committed")))
        db.add(Note(name="open"))

    steps = steps_of(OrmMysql(url))
    for end, names in ((steps.abort, []), (steps.commit, ["committed", "open"])):
        steps.run(work)
        assert end() == names


def roll_back_inner_session(db):
    with Session(bind=db.connection()) as inner:
        inner.execute(sa.text(add("inner")))
        inner.rollback()


@pytest.mark.parametrize(
    ("work", "words"),
    [
        (roll_back_inner_session, "create_savepoint"),
        (lambda db: db.get_bind().engine.connect(), "only one connection"),
    ],
)
def test_sqlalchemy_gets_no_second_transaction(url, steps_of, work, words):
    failure = steps_of(OrmMysql(url)).attempt(work)
    assert (failure.cause, words in failure.message) == (FailureCause.MISFIT, True), failure


@pytest.fixture
def elsewhere(url):
    """Return a function that sends a statement through an engine of the app, in a thread."""

    def run(statement):
        def work():
            with engine.connect() as connection:
                connection.execute(sa.text(statement))

        def in_thread(_db):
            thread = threading.Thread(target=caught(lambda _: work()), args=[None])
            thread.start()
            thread.join()

        return in_thread

    address = url.replace("mysql:", "mysql+pymysql:")
    engine = sa.create_engine(address, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    return run


def test_the_hazards_are_errors(steps, elsewhere):
    assert '"outside_write"' in steps.attempt(elsewhere(add("escaped"))).message
    steps.run(elsewhere("SELECT * FROM notes"))
    steps.run(send(add("a")))
    assert '"stale_read"' in steps.attempt(elsewhere("SELECT * FROM notes")).message
    assert steps.abort() == []


def test_a_hazard_can_be_allowed(url, steps_of, elsewhere):
    steps = steps_of(PlainMysql(url), HazardRules.of(["outside_write"]))
    steps.run(elsewhere(add("escaped")))
    assert steps.abort() == ["escaped"]
    assert steps.shared.warnings == []


def test_a_callback_of_the_web_package_waits_for_the_commit(steps):
    calls = []
    for end, expected in ((steps.abort, []), (steps.commit, ["called"])):
        steps.run(lambda _: after_commit(lambda: calls.append("called")))
        assert calls == []
        end()
        assert calls == expected


@pytest.fixture
def connect(url):
    with ExitStack() as stack:
        yield lambda store, to=url: stack.enter_context(
            closing(Connector(PlainMysql(to)).connect(store))
        )


def test_a_vote_belongs_to_one_service_in_one_database(mysql, steps, connect):
    steps.run(send(add("a")))
    own = connect(steps.shared.store)
    copy = connect(steps.shared.store, new_database(mysql, NOTES))
    assert own.tickets() == [1]
    assert copy.tickets() == []
    assert connect("other").tickets() == []
    assert steps.seal() is None
    (vote,) = own.votes()
    for stranger in (copy, connect("other")):
        assert (stranger.votes(), stranger.finish(vote, commits=False)) == ({}, False)
    assert (own.number_of(vote), own.finish(vote, commits=True)) == (0, True)
    assert (own.number_of(vote), own.finish(vote, commits=True)) == (1, False)


def test_a_vote_that_another_session_has_is_not_taken_for_finished(url, connect):
    own = connect("store")
    vote = ExecutionId("a" * 32, 1)
    with MYSQL.transaction(url, autocommit=True) as other:
        other.execute("SET xa_detach_on_prepare = OFF")
        for statement in ("XA START {}", add("a"), "XA END {}", "XA PREPARE {}"):
            other.execute(statement.format(own.xid(vote)))
        with pytest.raises(Exception, match="another session"):
            own.finish(vote, commits=True)
        other.execute(f"XA ROLLBACK {own.xid(vote)}")


def test_the_holder_of_an_inserted_row_is_found_before_and_after_its_seal(steps, url, connect):
    watcher = connect(steps.shared.store)
    steps.run(send(add("a")))
    with ThreadPoolExecutor() as pool:
        pool.submit(sql, url, add("a"))
        ((waiter, holders),) = until(watcher.waits).items()
        assert (waiter.startswith("another program (MySQL connection"), holders) == (True, [1])
        assert steps.seal() is None
        assert watcher.waits() == {waiter: ["a prepared transaction (see XA RECOVER)"]}
        steps.abort()


def test_a_holder_with_further_named_locks_is_still_known_by_its_ticket(url, connect):
    watcher = connect("store")
    with ThreadPoolExecutor() as pool, MYSQL.transaction(url) as holder:
        # The server lists them in no particular order.
        others = [f"GET_LOCK('other{number}', 0)" for number in range(200)]
        holder.execute(f"DO {', '.join([*others[:100], watcher.naming(7), *others[100:]])}")
        holder.execute(add("a"))
        pool.submit(sql, url, add("a"))
        assert list(until(watcher.waits).values()) == [[7]]


def test_a_purge_keeps_the_newest_receipt_and_passes_a_vote(steps, connect):
    own = connect(steps.shared.store)
    longest = ChildName("p" * 64, "undo", "s" * 200, "𝄞" * 256)
    for number, name in enumerate(["old", "exempt", longest.encode()], 2):
        own.insert(Receipt(name, oldest_id(number * 1_000), execution=1, number=number, steps=b""))
    steps.run(send(add("a")))
    assert steps.seal() is None
    own.purge(Retention(1 << 45, (oldest_id(3_000),)), [])
    assert [one.identity for one in own.receipts()] == ["exempt", longest.encode()]
    assert own.children(oldest_id(0)) == [[longest.encode(), oldest_id(4_000)]]
    steps.abort()


def test_a_query_sees_one_snapshot(steps, url):
    def count_twice(db):
        before = send("SELECT count(*) FROM notes")(db)
        sql(url, add("a"))
        return before, send("SELECT count(*) FROM notes")(db)

    assert steps._lane.read(Timeouts(1_000, 60_000), count_twice) == (0, 0)
