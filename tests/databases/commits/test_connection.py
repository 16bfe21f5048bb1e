"""The rules that live in SQL: receipts are unique, belong to one deployment, and expire."""

import time
from contextlib import ExitStack, closing
from uuid import uuid4

import psycopg
import pytest

from databases.banks import new_database
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection, options_of
from raytx.actors.runtime.databases.postgres.session import AppSession
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId, Receipt, Seal
from raytx.actors.runtime.steps.ledger import Retention
from raytx.storage.app_sql import Timeouts
from raytx.storage.place import Loss
from raytx.wire.ids import make_id, oldest_id

pytestmark = pytest.mark.gate_on_postgres

HOUR_MS = 3_600_000
VOTE = ExecutionId(make_id(1, 0, 1, 1), 1)
RECEIPT = Receipt("order", *VOTE, 1, b"")
TIMEOUTS = Timeouts(20, 60_000)


@pytest.fixture
def connections(server):
    """The connections of two deployments to one database."""
    options = options_of("bank", new_database(server))
    with ExitStack() as stack:
        opened = [DatabaseConnection(options, uuid4().hex) for _ in range(2)]
        opened[0].create_table()
        yield [stack.enter_context(closing(one)) for one in opened]


def begin(connection: DatabaseConnection) -> AppSession:
    session = AppSession(connection)
    session.begin(7, "order", TIMEOUTS, "")
    return session


@pytest.mark.parametrize("changed", [{"transaction": make_id(2, 0, 1, 1)}, {"identity": "other"}])
def test_a_second_receipt_for_an_order_or_a_transaction_cannot_be_prepared(connections, changed):
    own, _ = connections
    begin(own).seal(Seal(RECEIPT, None))
    assert own.finish(VOTE, commits=True)
    with pytest.raises(psycopg.errors.UniqueViolation):
        begin(own).seal(Seal(RECEIPT._replace(execution=2, number=2, **changed), None))


def test_deployments_with_equal_ids_share_no_sessions_votes_or_receipts(connections):
    own, other = connections
    session = begin(own)
    assert other.tickets() == []
    session.seal(Seal(RECEIPT, None))
    assert (other.votes(), other.finish(VOTE, commits=False)) == ({}, False)
    assert own.finish(VOTE, commits=True)
    assert other.look_up("order") == (None, 0)
    assert other.number_of(VOTE) == 0
    begin(other).seal(Seal(RECEIPT, None))
    assert other.finish(VOTE, commits=True)


def test_the_lock_timeout_ends_a_wait_before_the_statement_timeout(connections):
    own, other = connections
    other.rows("BEGIN; UPDATE accounts SET balance = 0")
    begin(own).enter(1)
    with pytest.raises(psycopg.errors.LockNotAvailable):
        own.rows("UPDATE accounts SET balance = 1")


def test_a_purge_spares_the_receipts_of_a_loss_that_is_open(connections):
    (own, _) = connections
    now_ms = int(time.time() * 1_000)
    began = {"asleep": now_ms - 2 * HOUR_MS, "later": now_ms, "newest": now_ms + 1}
    for number, (name, began_ms) in enumerate(began.items(), 1):
        own.rows(
            own.insertion(Receipt(name, oldest_id(began_ms), execution=1, number=number, steps=b""))
        )

    def kept(restored_ms: int) -> list[str]:
        loss = Loss(restored_ms, now_ms - HOUR_MS, turns=0, decisions=0, is_counted=False)
        own.purge(Retention(now_ms + 2 * HOUR_MS), [loss])
        return [name for name in began if own.look_up(name)[0]]

    assert kept(now_ms + HOUR_MS) == ["asleep", "later", "newest"]
    assert kept(now_ms - HOUR_MS // 2) == ["newest"]


def test_a_purge_spares_a_lost_order_whose_row_was_rewritten_after_the_loss(connections):
    (own, _) = connections
    now_ms = int(time.time() * 1_000)
    began = {"lost": now_ms - 2 * HOUR_MS, "later": now_ms, "newest": now_ms + 1}
    for number, (name, began_ms) in enumerate(began.items(), 1):
        own.rows(
            own.insertion(Receipt(name, oldest_id(began_ms), execution=1, number=number, steps=b""))
        )
    loss = Loss(now_ms - HOUR_MS, now_ms - 3 * HOUR_MS, turns=0, decisions=0, is_counted=False)
    own.purge(Retention(now_ms + 2 * HOUR_MS), [loss])
    assert [name for name in began if own.look_up(name)[0]] == ["lost", "newest"]
