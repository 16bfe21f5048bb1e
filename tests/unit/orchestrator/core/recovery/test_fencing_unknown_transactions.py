"""A prepared row whose transaction the log does not know is kept, and raises an alarm."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from raytx.definitions.settings import Settings
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.recovery.fencing import (
    ALARM_AFTER_MS,
    UNKNOWN_MAX,
    UnknownTransactions,
)
from raytx.orchestrator.shard import actor as shard_module
from raytx.orchestrator.shard.actor import Shard
from raytx.runtime.actor import Process
from raytx.wire.ids import make_id
from raytx.wire.messages import CommandBundle, Inquiry
from raytx.wire.records import StoredTransaction


class EmptyLog:
    """Has no transactions."""

    async def load_unless_asleep(self, transactions: list[str]) -> list[StoredTransaction]:
        self.asked = transactions
        return []


def owner_of_partition_7(log: EmptyLog) -> Shard:
    shard = Shard.__new__(Shard)
    shard._state = "serving"
    shard._log = log
    shard._core = Coordinator({}, open_max=1)
    shard._core.take_partitions({7: 1}, [], 1_000)
    shard._unknown = UnknownTransactions()
    shard._exempt = []
    shard._stamp = 0
    shard._history = ""
    shard._process = Process()
    shard._settings = Settings()
    shard._now_ms = lambda: 1_000
    shard._check_owner = lambda _partition: None
    return shard


@pytest.mark.parametrize(
    ("partition", "epoch", "is_misdirected"), [(7, 1, False), (7, 2, True), (8, 1, True)]
)
async def test_a_shard_says_when_it_is_asked_about_a_partition_that_it_does_not_own(
    partition: int, epoch: int, is_misdirected: bool
) -> None:
    inquiry = Inquiry(make_id(5, partition, 1, 1), "pay", epoch)
    answer = await owner_of_partition_7(EmptyLog()).inquire(msgspec.msgpack.encode([inquiry]))
    assert msgspec.msgpack.decode(answer, type=CommandBundle).is_misdirected is is_misdirected


async def test_a_transaction_unknown_to_the_log_is_never_rolled_back(
    monkeypatch: pytest.MonkeyPatch, occurred: Callable[..., None]
) -> None:
    alarms: list[dict[str, Any]] = []
    monkeypatch.setattr(
        shard_module, "log_event", lambda event, **fields: alarms.append({"event": event} | fields)
    )
    log = EmptyLog()
    unknown_id = make_id(5, 7, 1, 1)
    shard = owner_of_partition_7(log)
    inquiry = msgspec.msgpack.encode([Inquiry(unknown_id, "pay", 1)])
    for now_ms in (1_000, 1_000, 1_000 + ALARM_AFTER_MS - 1, 1_000 + ALARM_AFTER_MS):
        # No alarm yet, because the transaction may have ended and been purged while the inquiry was
        # in flight.
        assert alarms == []
        monkeypatch.setattr(shard, "_now_ms", lambda now_ms=now_ms: now_ms)
        answer = await shard.inquire(inquiry)
        # The shard sends neither Commit nor Rollback, so the hold stays.
        assert msgspec.msgpack.decode(answer, type=CommandBundle).commands == []
        assert log.asked == [unknown_id]
    (alarm,) = alarms
    assert alarm["event"] == "unknown_to_log"
    assert alarm["level"] == "CRITICAL"
    assert alarm["transaction"] == unknown_id
    occurred("inquiry_about_unknown_id")


def test_only_a_limited_number_of_recent_inquiries_is_remembered() -> None:
    unknown = UnknownTransactions()
    for number in range(UNKNOWN_MAX + 1):
        assert not unknown.still_unknown(Inquiry(make_id(5, 7, 1, number), "pay", 1), 0)
    # The oldest inquiry has been forgotten, so it is treated as new.
    assert not unknown.still_unknown(Inquiry(make_id(5, 7, 1, 0), "pay", 1), ALARM_AFTER_MS)
    assert unknown.still_unknown(Inquiry(make_id(5, 7, 1, UNKNOWN_MAX), "pay", 1), ALARM_AFTER_MS)


@pytest.mark.parametrize("is_finished", [False, True])
def test_the_question_for_a_late_rollback_raises_no_alarm(is_finished: bool) -> None:
    unknown = UnknownTransactions(ALARM_AFTER_MS)
    inquiry = Inquiry(make_id(1, 1, 1, 1), "pay", epoch=1, is_finished=is_finished)
    assert not unknown.still_unknown(inquiry, 0)
    assert unknown.still_unknown(inquiry, ALARM_AFTER_MS) is not is_finished
