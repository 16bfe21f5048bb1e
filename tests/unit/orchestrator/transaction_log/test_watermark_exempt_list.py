"""The exempt list's path from the log to a ledger, which receives it from shards in any order."""

from __future__ import annotations

from contextlib import closing, suppress
from unittest.mock import patch

import pytest
from pydantic import BaseModel

from raytx import Service, State
from raytx.actors.runtime.batch import BatchRunner, Work
from raytx.actors.runtime.store import Retention, Store
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.tables import StoreFullError
from raytx.orchestrator.values.codec import encode_plain
from raytx.orchestrator.wire.messages import Command, Kind
from raytx.orchestrator.wire.records import Ended, Parked
from unit.orchestrator.transaction_log.log_bench import COMMIT, NOW, Log, decided, sole

LATER = NOW + 20_000


class Letter(BaseModel):
    pass


class Mail(Service):
    name = "mail"

    def perform_send(self, state: State, request: Letter) -> Letter:
        state["sent"] = state.get("sent", 0) + 1
        return request


def fail_a_turn(log: Log) -> None:
    with (
        patch.object(log.store.tables, "commit", side_effect=StoreFullError),
        patch.object(log.store.tables, "make_room", return_value=False),
        suppress(StoreFullError),
    ):
        log.append(now_ms=LATER)


@pytest.mark.parametrize("interruption", [lambda _: None, Log.reopen, fail_a_turn])
def test_a_delayed_retry_does_not_repeat_a_perform_after_its_transaction_has_ended(
    tmp_path, interruption
):
    directory = DataDirectory(tmp_path)
    directory.prepare()
    directory.create_stores(["mail"])
    log = Log(directory.log_path, retention_ms=10_000)
    log.take()
    txn = log.begin("parked")
    log.append(decided(txn, COMMIT), Parked(txn, "send", "E_X", "", NOW))

    def published(*records, now_ms=LATER):
        reply = sole(log.store.append([log.request(*records)], now_ms))
        return Retention(reply.watermark_ms, frozenset(reply.exempt))

    with closing(Store(directory.open_service("mail", "run"))) as store:
        ledger = BatchRunner("mail", Mail().bound, store)
        perform = Work(Command(txn, "send", Kind.PERFORM, 1, 1, "send", encode_plain({})), "shard")
        ledger.run([perform], published(), LATER)
        # The ledger has not seen this watermark when the transaction ends
        delayed = published(now_ms=LATER + 1_000)
        published(Ended(txn, LATER), now_ms=LATER + 1_000)
        interruption(log)
        for retention in (published(now_ms=LATER + 1_000), published(now_ms=LATER + 2_000)):
            ledger.run([], retention, LATER)
            ledger.run([perform], delayed, LATER)
            assert store.value("sent") == encode_plain(1)
        assert store.load([(txn, "send")]) == {}
    log.store.close()
