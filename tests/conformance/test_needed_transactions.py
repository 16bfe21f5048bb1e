"""Each SQL engine keeps the transactions that late rollbacks need, and deletes all others."""

from contextlib import closing

import pytest

from conformance.counted_logs import new_place
from conformance.flow_log import FlowLog
from needs import on_postgres
from raytx.orchestrator.transaction_log.needed_transactions import NONE_NEEDED, Needed
from raytx.orchestrator.transaction_log.reader import LogReader, TransactionQuery
from raytx.wire.erasure import ForgetRequest, ForgetStatus
from raytx.wire.records import Ended
from unit.orchestrator.transaction_log.log_bench import ABORT, DAY, NOW, decided

LIMIT = 2


@pytest.fixture(params=["sqlite", on_postgres("postgres")])
def place(request):
    data = request.getfixturevalue("tmp_path" if request.param == "sqlite" else "postgres_url")
    return new_place(data)


@pytest.fixture
def log(place):
    opened = FlowLog(place.open_log)
    yield opened
    opened.store.close()


def abort(log, key, day=0):
    now_ms = NOW + day * DAY
    txn = log.begin(key, now_ms)
    log.append(decided(txn, ABORT), Ended(txn, now_ms), now_ms=now_ms)
    return txn


def purge(log, day, needed=NONE_NEEDED):
    # The first call makes the watermark durable, and later calls delete up to it.
    log.store.purge(NOW + day * DAY, LIMIT, needed)
    while log.store.purge(NOW + day * DAY, LIMIT, needed) == LIMIT:
        pass


def keys_in(place):
    with closing(LogReader(place.read_log())) as reader:
        assert reader.verify() == []
        return {one.key for one in reader.find(TransactionQuery())}


def forget(log, txn, needed):
    request = ForgetRequest([txn], "dpo", "", NOW, compacts=False)
    (status,) = log.store.forget(request, needed, NOW).statuses
    return status


def test_needed_transactions_hold_up_no_others_and_expire_afterwards(log, place):
    """PostgreSQL merges their days meanwhile, and then deletes single rows."""
    needed = {}
    for day in range(6):
        needed[f"needed {day}"] = abort(log, f"needed {day}", day)
        abort(log, f"other {day}", day)
        purge(log, day, Needed(needed.values()))
    for day in 8, 9:
        purge(log, day, Needed(needed.values()))
    assert keys_in(place) == needed.keys()
    purge(log, 10, Needed([needed["needed 1"]]))
    assert keys_in(place) == {"needed 1"}
    purge(log, 12)
    assert keys_in(place) == set()


def test_a_transaction_that_ends_after_the_services_were_read_is_left_alone(log, place):
    txn = log.begin("order")
    needed = Needed((), log.store.last_record, log.store.watermark_ms)
    log.append(decided(txn, ABORT), Ended(txn, NOW))
    assert forget(log, txn, needed) is ForgetStatus.OPEN
    purge(log, 3, needed)
    assert keys_in(place) == {"order"}


def test_a_transaction_does_not_expire_before_its_postponed_erasure(log, place):
    txn = abort(log, "order")
    assert forget(log, txn, Needed([txn])) is ForgetStatus.POSTPONED
    log.reopen()
    purge(log, 3)
    assert forget(log, txn, NONE_NEEDED) is ForgetStatus.STORED
    purge(log, 5)
    assert keys_in(place) == set()
