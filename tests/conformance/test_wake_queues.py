"""The sleepers that the log keeps in memory are always those of its table."""

from __future__ import annotations

import random
from contextlib import closing

import pytest

from conformance.flow_log import FlowLog, event, flow_begun, wait
from needs import on_postgres
from raytx.orchestrator.transaction_log import wake_queues
from raytx.orchestrator.transaction_log.wake_queues import WakeQueues
from raytx.storage.tables import LogChanges, StoreError
from raytx.wire.ids import make_id
from raytx.wire.records import WAKE_CANCELLED, WAKE_SIGNALLED, Woken
from unit.orchestrator.transaction_log.log_bench import ABORT, NOW, decided

LIMIT = 4


@pytest.fixture(autouse=True)
def _small_queues(monkeypatch) -> None:
    monkeypatch.setattr(wake_queues, "PAGE_ROWS", 2)
    monkeypatch.setattr(wake_queues, "KEPT_MAX", 3)


@pytest.mark.parametrize("name", ["memory", "sqlite", on_postgres("postgres")])
def test_no_wake_is_missed_through_failed_writes_restarts_and_clock_steps(
    name, engine, monkeypatch
) -> None:
    stores = engine(name)
    log = FlowLog(lambda _: stores.open_log())
    rng = random.Random(1)
    wakes: dict[str, int] = {}
    for _ in range(150):
        before = dict(wakes)
        records = [record for _ in range(3) for record in _random_change(log, wakes, rng)]
        if rng.random() < 0.05:
            with monkeypatch.context() as patch, pytest.raises(StoreError):  # noqa: PT012 - the patch must end too
                patch.setattr(log.store.tables, "commit", _fail)
                log.append(*records)
            wakes = before
        else:
            log.append(*records)
        if rng.random() < 0.03:
            log.reopen()
        now_ms = NOW + rng.randrange(-5, 50)
        ordered = sorted(wakes, key=lambda txn: (wakes[txn], txn))
        cancelled = [txn for txn in ordered if wakes[txn] == WAKE_CANCELLED]
        others = [txn for txn in ordered if WAKE_CANCELLED < wakes[txn] <= now_ms]
        due = log.due(now_ms, LIMIT)
        assert due == cancelled + others[:LIMIT]
        for txn in due[: rng.randrange(LIMIT + 1)]:
            assert log.says(Woken(txn, 0, now_ms), now_ms=now_ms) == ["STORED"]
            del wakes[txn]
    log.store.close()


def _random_change(log: FlowLog, wakes: dict[str, int], rng: random.Random) -> list:
    waiting = [txn for txn, wake_ms in wakes.items() if wake_ms > WAKE_SIGNALLED]
    kind = rng.choice(["sleep", "sleep", "event", "cancel"]) if waiting else "sleep"
    if kind == "sleep":
        txn = log.id(NOW)
        wakes[txn] = NOW + rng.randrange(60)
        return [flow_begun(txn), wait(txn, 0, wakes[txn])]
    txn = rng.choice(waiting)
    wakes[txn] = WAKE_SIGNALLED if kind == "event" else WAKE_CANCELLED
    return [event(txn) if kind == "event" else decided(txn, ABORT)]


def _fail() -> None:
    raise StoreError("the disk fails")


def test_a_shard_finds_its_sleepers_behind_the_backlog_of_another(engine) -> None:
    with closing(engine("sqlite").open_log()) as tables:
        ids = [make_id(NOW + number, 1 if number < 20 else 2, 1, number) for number in range(23)]
        rows = [(txn, int(txn[12:14], 16), "order", 1, 0, 0, NOW) for txn in ids]
        tables.begin()
        tables.write(LogChanges(slept=rows))
        tables.commit()
        queues = WakeQueues(tables)
        for partition, expected in ((2, ids[20:]), (1, ids[:5]), (2, ids[20:])):
            found = queues.due([partition], "order", NOW, 5)
            assert [sleeper.transaction for sleeper in found] == expected
