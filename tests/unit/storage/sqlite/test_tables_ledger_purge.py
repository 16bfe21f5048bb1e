"""The purge of a SQLite ledger gets past any number of old open rows."""

from __future__ import annotations

from raytx.actors.runtime.steps.ledger import Retention, finished, tombstone
from raytx.storage.sqlite.tables import PURGE_ROWS_MAX
from raytx.wire.messages import Kind
from unit.actors.runtime.store_bench import command, held, path, purging, put, store, txn  # noqa: F401 - fixtures


def test_old_rows_that_finish_in_every_round_do_not_starve_the_purge(store):  # noqa: F811
    count = 3 * PURGE_ROWS_MAX
    put(store, [held(n) for n in range(1, count + 1)] + [tombstone(command(count + 1), 1)])
    for number in range(1, 5):
        # Each round also ends an exemption
        retention = Retention(10**6 + number, frozenset({txn(number + 1)}))
        put(store, [finished(held(number), command(number, Kind.COMMIT), 9)], retention=retention)
    assert txn(count + 1) not in purging(store, retention, 0)
    assert purging(store, retention, 4) == {txn(n) for n in range(5, count + 1)}
