"""A service's store on SQLite, and rows for it."""

import pytest

from raytx.actors.runtime.steps.ledger import prepared
from raytx.actors.runtime.stored_state.store import Store
from raytx.definitions.definition import encode_plain
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind


def txn(number):
    return make_id(number, 1, 1, number)


def command(number, kind=Kind.PREPARE):
    return Command(
        txn(number),
        "pay",
        kind,
        attempt=1,
        epoch=1,
        operation="hold",
        request=encode_plain({"n": number}),
    )


def held(number):
    return prepared(command(number), encode_plain({"ok": True}), 5)


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "vault.sqlite"
    create_store(path, "vault")
    return path


@pytest.fixture
def store(path):
    opened = Store(SqliteServiceTables(path, "vault", "run"))
    yield opened
    opened.close()


def put(store: Store, rows, values=None, epochs=None, retention=None):
    store.begin()
    rows = {(row.transaction, row.step): row for row in rows}
    if retention is not None:
        store.retain(retention)
    store.write(rows, store.load(rows), values or {}, epochs or {})
    store.commit(rows, values or {})


def purging(store: Store, retention, rounds=1):
    """Run empty rounds."""
    for _ in range(rounds):
        store.begin()
        store.retain(retention)
        store.write({}, {}, {}, {})
        store.commit({}, {})
    return {txn for (txn,) in store.tables.database.connection.execute("SELECT txn FROM ledger")}  # type: ignore[attr-defined]
