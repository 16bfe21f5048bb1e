"""A service's database: what it stores, refuses and purges."""

# ruff: noqa: F811 - the tests take imported fixtures

import sqlite3
from contextlib import closing

import msgspec
import pytest

from raytx.actors.runtime.handler_state.cache import LruCache, RecentIds
from raytx.actors.runtime.steps.ledger import Retention, RowState, finished, tombstone
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.application.participant import ServiceAudit, StepState
from raytx.errors import DefiniteError
from raytx.shared_policy.late_requests import LateRollback
from raytx.shared_policy.provider_keys import CallNote
from raytx.storage.sqlite.readers import SqliteServiceSnapshot
from raytx.storage.sqlite.tables import PURGE_ROWS_MAX, SqliteServiceTables
from raytx.wire.messages import Kind
from unit.actors.runtime.store_bench import (
    command,
    held,
    path,  # noqa: F401 - a fixture
    purging,
    put,
    store,  # noqa: F401 - a fixture
    txn,
)


def tamper(path, sql):
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(sql)
    connection.close()


def break_page(path, table):
    with closing(sqlite3.connect(path)) as connection, connection:
        (page,) = connection.execute(
            "SELECT rootpage FROM sqlite_master WHERE name = ?", (table,)
        ).fetchone()
        (size,) = connection.execute("PRAGMA page_size").fetchone()
    connection.close()
    with path.open("r+b") as file:
        file.seek((page - 1) * size)
        file.write(b"\xff" * 64)


@pytest.mark.parametrize(
    "damage",
    [
        "INSERT INTO meta VALUES ('retention', 7)",
        "INSERT INTO meta VALUES ('retention', x'9201a0')",
        "UPDATE meta SET value = 'x' WHERE name = 'sequence'",
        "UPDATE meta SET value = x'00' WHERE name = 'epoch'",
    ],
)
def test_a_damaged_metadata_value_is_refused_and_the_lock_is_released(path, damage):
    tamper(path, damage)
    # The second open would fail if the first had left the lock held.
    for _ in range(2):
        with pytest.raises(DefiniteError, match=r"E_STORE_REFUSED.*it is damaged: its meta value"):
            Store(SqliteServiceTables(path, "vault", "run"))


def test_a_reopened_store_has_the_same_contents(path):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(1), held(2)], {"a": b"\x01", "b": b"\x02"}, {1: 7})
    put(store, [finished(held(1), command(1, Kind.COMMIT), 9)], {"b": None})
    store.close()
    again = Store(SqliteServiceTables(path, "vault", "run"))
    assert again.epochs() == {1: 7}
    assert again.open_keys() == [(txn(2), "pay")]
    assert again.still_open([(txn(1), "pay"), (txn(2), "pay"), (txn(3), "pay")]) == [
        (txn(2), "pay")
    ]
    rows = again.load([(txn(1), "pay"), (txn(2), "pay"), (txn(3), "pay")])
    assert rows[txn(1), "pay"].state is RowState.COMMITTED
    assert rows[txn(2), "pay"] == held(2)
    assert len(rows) == 2
    assert again.value("a") == b"\x01"
    assert again.value("b") is None
    assert list(again.sorted_keys()) == ["a"]
    assert again.tables.database.restarts == 1
    again.close()


def test_a_rolled_back_round_leaves_nothing(store):
    store.begin()
    row = held(1)
    store.write({(row.transaction, row.step): row}, {}, {"a": b"\x01"}, {1: 2})
    store.tables.database.rollback()
    assert store.load([(row.transaction, row.step)]) == {}
    assert store.value("a") is None
    assert store.epochs() == {}


def test_another_service_or_database_is_refused(path):
    with pytest.raises(DefiniteError, match="E_STORE_REFUSED"):
        Store(SqliteServiceTables(path, "other", "run"))
    with pytest.raises(DefiniteError, match="E_STORE_REFUSED"):
        Store(SqliteServiceTables(path, "vault", "run", expected_uuid="not this one"))
    with pytest.raises(DefiniteError, match="missing"):
        Store(SqliteServiceTables(path.with_name("gone.sqlite"), "vault", "run"))


def test_a_damaged_row_is_refused_and_reported_by_the_audit(path):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(1), held(2)], {"a": b"\x01", "b": b"\x02"})
    store.close()
    tamper(path, f"UPDATE ledger SET state = 2 WHERE txn = '{txn(1)}'")
    tamper(path, "UPDATE state SET value = x'05' WHERE key = 'a'")
    store = Store(SqliteServiceTables(path, "vault", "run"))
    with pytest.raises(DefiniteError, match=f"{txn(1)} pay is damaged"):
        store.load([(txn(1), "pay")])
    with pytest.raises(DefiniteError, match="'a' is damaged"):
        store.value("a")
    assert store.value("b") == b"\x02"
    reader = StoreReader(SqliteServiceSnapshot(path))
    violations = reader.audit().violations
    assert len(violations) == 2
    assert txn(1) in violations[0]
    assert "'a'" in violations[1]
    reader.close()
    store.close()


def test_a_reader_shows_open_finished_and_purged_rows(path):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(1), held(2)], {"a": b"\x01"}, {1: 7})
    put(store, [finished(held(1), command(1, Kind.COMMIT), 9)])
    reader = StoreReader(SqliteServiceSnapshot(path))
    assert [row.transaction for row in reader.held()] == [txn(2)]
    assert (dict(reader.state().items()), reader.epochs(), reader.purged()) == (
        {"a": 1},
        {1: 7},
        False,
    )
    reader.close()
    put(store, [], retention=Retention(1 << 40))
    store.close()
    reader = StoreReader(SqliteServiceSnapshot(path))
    assert ([row.transaction for row in reader.rows()], reader.purged()) == ([txn(2)], True)
    reader.close()


def test_a_late_rollback_keeps_its_row_through_a_restart_and_beyond_the_retention(path):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    key = (txn(1), "pay")
    put(store, [held(1), held(2)])
    store.save_call_notes({key: CallNote(int(Kind.PREPARE), 3, 3)})
    store.change_late_rollbacks({key: LateRollback(9, 10)})
    put(store, [finished(held(n), command(n, Kind.ROLLBACK), 9) for n in (1, 2)])
    assert purging(store, Retention(1 << 40), rounds=2) == {txn(1)}
    store.close()
    store = Store(SqliteServiceTables(path, "vault", "run"))
    store.load_call_notes()
    assert (store.late_rollbacks, store.call_notes) == ({key: (9, 10)}, {})
    assert purging(store, Retention(1 << 40), rounds=2) == {txn(1)}
    store.drop_late_rollbacks([key])
    assert purging(store, Retention(1 << 40), rounds=2) == set()
    store.close()


def summing(state, rows, *, purged):
    """An audit that does not expect damaged data, as a user's might be."""
    return ServiceAudit(
        {"sum": sum(value for _, value in state.items()), "n": sum(r.request["n"] for r in rows)},
        [],
    )


def audited(path):
    reader = StoreReader(SqliteServiceSnapshot(path), summing)
    try:
        return reader.audit()
    finally:
        reader.close()


@pytest.mark.parametrize(
    ("sql", "told"),
    [
        (
            "UPDATE state SET value = x'C1' WHERE key = 'a'",
            ["the state's value of 'a'", "its checks failed with DecodeError"],
        ),
        (
            "UPDATE state SET value = 7 WHERE key = 'a'",
            ["the state's value of 'a'", "its checks failed with TypeError"],
        ),
        ("UPDATE state SET key = x'61FF' WHERE key = 'a'", ["the state's value of b'a\\xff'"]),
        (
            "UPDATE state SET key = CAST(x'61FF' AS TEXT) WHERE key = 'a'",
            ["the state's value of 'a\\\\xff'"],
        ),
        ("UPDATE ledger SET state = 77 WHERE step = 'pay'", ["the ledger row of"] * 3),
        (
            "UPDATE ledger SET message = CAST(x'C3' AS TEXT) WHERE step = 'pay'",
            ["the ledger row of"] * 3,
        ),
        ("UPDATE ledger SET request = 'text', crc = 'text'", ["the ledger row of"] * 3),
    ],
)
def test_damage_is_reported_even_if_it_breaks_the_services_audit(path, sql, told):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(n) for n in (1, 2, 3)], {"a": b"\x01", "b": b"\x02"})
    store.close()
    assert audited(path) == ServiceAudit({"sum": 3, "n": 6}, [])
    tamper(path, sql)
    violations = audited(path).violations
    assert [text[: len(start)] for text, start in zip(violations, told, strict=True)] == told


@pytest.mark.parametrize(
    ("broken", "told"),
    [
        (
            "ledger",
            [
                "the ledger cannot be read completely",
                "the state's value of 'b'",
                "its checks failed with DecodeError",
            ],
        ),
        (
            "state",
            [
                "the ledger row of",
                "the state cannot be read completely",
                "its checks failed with StoreError",
            ],
        ),
    ],
)
def test_unreadable_pages_are_reported_along_with_other_findings(path, broken, told):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(1)], {"a": b"\x01", "b": b"\x02"})
    store.close()
    tamper(path, "UPDATE state SET value = x'C1' WHERE key = 'b'")
    tamper(path, "UPDATE ledger SET attempts = 9")
    break_page(path, broken)
    violations = audited(path).violations
    assert [text[: len(start)] for text, start in zip(violations, told, strict=True)] == told


def test_the_services_audit_sees_one_snapshot(path, store):
    put(store, [held(1)], {"a": b"\x01", "b": b"\x02"})
    seen = {}

    def audit(state, rows, *, purged):
        put(store, [held(2)], {"a": b"\x09"})
        seen.update(
            state=dict(state.items()),
            count=len(state),
            keys=list(state),
            a=state["a"],
            c=state.get("c"),
        )
        return ServiceAudit({"rows": sum(1 for _ in rows)}, ["told"])

    reader = StoreReader(SqliteServiceSnapshot(path), audit)
    assert reader.audit() == ServiceAudit({"rows": 1}, ["told"])
    assert seen == {"state": {"a": 1, "b": 2}, "count": 2, "keys": ["a", "b"], "a": 1, "c": None}
    row = next(reader.rows(txn(1)))
    assert row.state == "PREPARED"
    assert row.request == {"n": 1}
    assert row.result == {"ok": True}
    assert list(reader.rows("no such")) == []
    reader.close()


def test_step_states_are_read_without_requests_and_results(path, store):
    put(store, [held(3), tombstone(command(2), 1), held(1)])
    put(store, [finished(held(1), command(1, Kind.COMMIT), 9)])
    reader = StoreReader(SqliteServiceSnapshot(path))
    states = list(reader.states())
    assert states == [
        StepState(row.transaction, row.step, row.operation, row.state) for row in reader.rows()
    ]
    assert [one.state for one in states] == ["COMMITTED", "ROLLED_BACK", "PREPARED"]
    reader.close()


@pytest.mark.parametrize(
    ("sql", "told"),
    [
        # The audit does not know this state, so it reports the rows.
        ("UPDATE ledger SET state = 77", ["77", "77"]),
        # The damaged row is skipped, and the audit reports it.
        (f"UPDATE ledger SET txn = x'00' WHERE txn = '{txn(1)}'", ["PREPARED"]),
        (f"UPDATE ledger SET request = x'C1' WHERE txn = '{txn(1)}'", ["PREPARED", "PREPARED"]),
    ],
)
def test_step_states_of_damaged_rows_are_reported(path, sql, told):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(1), held(2)])
    store.close()
    tamper(path, sql)
    reader = StoreReader(SqliteServiceSnapshot(path))
    assert [one.state for one in reader.states()] == told
    reader.close()


def test_unreadable_step_states_give_a_store_refused_error(path):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(1)])
    store.close()
    break_page(path, "ledger")
    reader = StoreReader(SqliteServiceSnapshot(path))
    with pytest.raises(DefiniteError, match=r"E_STORE_REFUSED.*cannot be read"):
        list(reader.states())
    reader.close()


def test_purge_keeps_open_exempt_and_recent_rows(store):
    put(store, [tombstone(command(n), 1) for n in range(1, 9)] + [held(20)])
    put(store, [held(9)], retention=Retention(9, frozenset({txn(3)})))
    keys = [(txn(n), "pay") for n in range(1, 21)]
    assert sorted(txn for txn, _ in store.load(keys)) == [txn(3), txn(9), txn(20)]
    put(store, [held(30)], retention=Retention(25, frozenset()))
    assert sorted(txn for txn, _ in store.load(keys)) == [txn(9), txn(20)]


def test_exemptions_at_the_same_watermark_accumulate(path):
    """One shard's retention data is older, and lacks the other shard's new transaction."""
    store = Store(SqliteServiceTables(path, "vault", "run"))
    for number, told in enumerate(({txn(3)}, {txn(4)}, set()), 20):
        put(store, [held(number)], retention=Retention(9, frozenset(told)))
    put(
        store,
        [tombstone(command(n), 1) for n in range(1, 7)],
        retention=Retention(8, frozenset({txn(5)})),
    )
    store.close()
    again = Store(SqliteServiceTables(path, "vault", "run"))
    assert again.retention == Retention(9, frozenset({txn(3), txn(4)}))
    put(again, [held(30)], retention=Retention())
    assert sorted(txn for txn, _ in again.load([(txn(n), "pay") for n in range(1, 9)])) == [
        txn(3),
        txn(4),
    ]
    put(again, [held(31)], retention=Retention(10))
    assert again.load([(txn(n), "pay") for n in range(1, 9)]) == {}
    again.close()


def test_the_store_remembers_that_rows_were_purged(path):
    store = Store(SqliteServiceTables(path, "vault", "run"))

    def told():
        seen = []

        def audit(_state, _rows, *, purged):
            seen.append(purged)
            return ServiceAudit({}, [])

        reader = StoreReader(SqliteServiceSnapshot(path), audit)
        reader.audit()
        reader.close()
        return seen

    put(store, [tombstone(command(3), 1)])
    # No row is old enough to be purged by this watermark.
    put(store, [tombstone(command(4), 1)], retention=Retention(2))
    assert told() == [False]
    put(store, [tombstone(command(9), 1)], retention=Retention(4))
    assert told() == [True]
    store.close()
    Store(SqliteServiceTables(path, "vault", "another run")).close()
    assert told() == [True]


def test_the_watermark_is_stored_and_never_falls(path):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(1)], retention=Retention(50, frozenset({"x"})))
    put(store, [held(2)], retention=Retention(40))
    assert store.retention == Retention(50, frozenset({"x"}))
    store.close()
    again = Store(SqliteServiceTables(path, "vault", "run"))
    assert again.retention == Retention(50, frozenset({"x"}))
    again.close()


def test_purge_is_bounded_per_round_and_terminates(store):
    count = 2 * PURGE_ROWS_MAX + 10
    put(store, [tombstone(command(n), 1) for n in range(1, count + 1)])
    retention = Retention(10**6)
    left = []
    for _ in range(5):
        store.begin()
        store.retain(retention)
        store.write({}, {}, {}, {})
        store.commit({}, {})
        (rows,) = store.tables.database.connection.execute("SELECT count(*) FROM ledger").fetchone()
        left.append(rows)
    assert left[0] == count - PURGE_ROWS_MAX
    assert left[-1] == 0


def test_a_row_that_was_open_during_a_purge_is_purged_once_it_finishes(store):
    retention = Retention(1_000)
    put(store, [held(n) for n in range(1, 5)] + [tombstone(command(5), 1)])
    assert purging(store, retention, 3) == {txn(n) for n in range(1, 5)}
    put(store, [finished(held(3), command(3, Kind.COMMIT), 9)])
    assert purging(store, retention) == {txn(1), txn(2), txn(4)}
    put(
        store,
        [
            finished(held(1), command(1, Kind.COMMIT), 9),
            finished(held(4), command(4, Kind.ROLLBACK), 9),
        ],
    )
    assert purging(store, retention) == {txn(2)}


def test_a_row_that_finishes_during_a_purge_is_purged_in_the_next_round(store):
    put(store, [held(1), held(2)])
    put(store, [finished(held(1), command(1, Kind.COMMIT), 9)], retention=Retention(1_000))
    assert purging(store, Retention(1_000)) == {txn(2)}


def test_skipped_rows_are_purged_regardless_of_how_many_rows_are_open(store):
    count = 3 * PURGE_ROWS_MAX
    put(store, [held(n) for n in range(1, count + 1)])
    assert len(purging(store, Retention(10**6), 5)) == count
    # Settle the younger row first, so that the older one makes the purge go back again.
    for number in (count, 1):
        put(store, [finished(held(number), command(number, Kind.COMMIT), 9)])
    assert purging(store, Retention(10**6), 4) == {txn(n) for n in range(2, count)}


def test_a_transaction_with_many_open_rows_does_not_block_the_purge(store):
    put(
        store,
        [msgspec.structs.replace(held(1), step=f"step-{n:03}") for n in range(PURGE_ROWS_MAX + 1)],
    )
    put(store, [tombstone(command(2), 1)])
    assert purging(store, Retention(10**6), 2) == {txn(1)}


def test_recent_map_is_bounded_and_keeps_used_entries():
    recent = LruCache(10)
    for number in range(1_000):
        recent.put(number, number)
        assert recent.get(0, None) == 0
        assert len(recent) <= 10
    assert recent.get(999, None) == 999
    recent.forget(999)
    assert recent.get(999, None) is None


def test_recent_map_accepts_bulk_updates_and_keeps_the_newest_value():
    recent = LruCache(10)
    for number in range(100):
        recent.put("kept", number)
        recent.update({"kept": -number, number: number, number + 1: "next"})
        assert recent.get("kept", None) == -number
        assert recent.get(number, None) == number
        assert len(recent) <= 10
    recent.update({number: number for number in range(1_000)})
    assert len(recent) <= 10
    assert recent.get(999, None) == 999


def test_new_ids_never_reports_a_stored_id_as_absent():
    stored = {txn(n) for n in range(5)}
    new = RecentIds(max(stored), 20)
    for number in range(5, 400):
        # Ids arrive slightly out of order.
        late = number - 7 if number % 3 else number
        assert not new.absent(txn(late)) or txn(late) not in stored
        new.stored({txn(late)})
        stored.add(txn(late))
        assert not any(new.absent(one) for one in stored)
        assert new.absent(txn(number + 1_000))
        assert len(new) <= 21


def test_rows_written_before_the_store_was_opened_are_found(path):
    store = Store(SqliteServiceTables(path, "vault", "run"))
    put(store, [held(5), tombstone(command(6), 1)])
    store.close()
    again = Store(SqliteServiceTables(path, "vault", "run"))
    keys = [(txn(n), "pay") for n in (4, 5, 6, 7)]
    assert sorted(again.load(keys)) == [(txn(5), "pay"), (txn(6), "pay")]
    put(again, [held(4), held(7)])
    assert len(again.load(keys)) == 4
    again.close()
