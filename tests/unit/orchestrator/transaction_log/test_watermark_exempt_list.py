"""The exempt list's path from the log to a ledger, which receives it from shards in any order."""

from __future__ import annotations

from contextlib import closing, suppress
from unittest.mock import patch

import pytest
from pydantic import BaseModel

from raytx import Call, Service, State
from raytx.actors.runtime.handlers.quarantine import CrashMarks, MarkSlot, Quarantine
from raytx.actors.runtime.handlers.suspects import Mark
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.tables import PURGE_ROWS_MAX
from raytx.storage.tables import StoreFullError
from raytx.values.codec import encode_plain
from raytx.wire.messages import Command, Kind, Status
from raytx.wire.records import DEFERRED_STAGE, Deferral, Ended, Parked, Woken
from unit.orchestrator.transaction_log.log_bench import COMMIT, NOW, Log, decided, sole, statuses

LATER = NOW + 20_000


class Letter(BaseModel):
    pass


class Mail(Service):
    name = "mail"

    def perform_send(self, state: State, request: Letter) -> Letter:
        state["sent"] = state.get("sent", 0) + 1
        return request

    async def ask_stamp(self, request: Letter) -> Letter:
        return request

    def perform_stamp(self, state: State, request: Letter, answer: Letter) -> Letter:
        return self.perform_send(state, answer)

    async def perform_post(self, call: Call, request: Letter) -> Letter:
        return request


def fail_a_write(log: Log) -> None:
    with (
        patch.object(log.store.tables, "commit", side_effect=StoreFullError),
        patch.object(log.store.tables, "make_room", return_value=False),
        suppress(StoreFullError),
    ):
        log.append(now_ms=LATER)


class Order:
    """A committed transaction that has yet to send its letter."""

    def __init__(self, log: Log, store: Store) -> None:
        self.log = log
        self.store = store
        self.ledger = RoundRunner("mail", Mail().bound, store)
        log.take()
        self.id = log.begin("order")
        log.append(decided(self.id, COMMIT))
        self.deferral = Parked.defer(
            self.id, NOW, Deferral("send", "mail.send", NOW, done=[]), "slow", "mail"
        )
        self.wake = Woken(self.id, DEFERRED_STAGE, NOW)

    def published(self, *records, now_ms=LATER) -> Retention:
        reply = sole(self.log.store.append([self.log.request(*records)], now_ms))
        assert set(statuses(reply.results)) <= {"STORED"}
        return Retention(reply.watermark_ms, frozenset(reply.exempt))

    def purge(self, retention: Retention) -> None:
        self.ledger.run([], retention, LATER)

    def perform(self, retention: Retention) -> Status:
        command = Command(
            self.id,
            "send",
            Kind.PERFORM,
            attempt=1,
            epoch=1,
            operation="send",
            request=encode_plain({}),
        )
        (handled,) = self.ledger.run([Work(command, "shard")], retention, LATER)
        return handled.reply.status

    @property
    def is_sent_once(self) -> bool:
        return self.store.value("sent") == encode_plain(1)

    @property
    def has_row(self) -> bool:
        return bool(self.store.load([(self.id, "send")]))


@pytest.fixture
def order(tmp_path):
    directory = DataDirectory(tmp_path)
    directory.prepare()
    directory.create_stores(["mail"])
    log = Log(directory.log_path, retention_ms=10_000)
    with closing(Store(directory.open_service("mail", "run"))) as store:
        yield Order(log, store)
    log.store.close()


interrupted = pytest.mark.parametrize("interruption", [lambda _: None, Log.reopen, fail_a_write])


@interrupted
def test_a_delayed_retry_does_not_repeat_a_perform_after_its_transaction_has_ended(
    order, interruption
):
    order.log.append(Parked(order.id, "send", "E_X", message="", at_ms=NOW))
    order.perform(order.published())
    # The ledger has not seen this watermark when the transaction ends
    delayed = order.published(now_ms=LATER + 1_000)
    order.published(Ended(order.id, LATER), now_ms=LATER + 1_000)
    interruption(order.log)
    for now_ms in (LATER + 1_000, LATER + 2_000):
        order.purge(order.published(now_ms=now_ms))
        order.perform(delayed)
        assert order.is_sent_once
    assert not order.has_row


@interrupted
@pytest.mark.parametrize("deferred_ms", [LATER, LATER + 1_000])
def test_a_perform_whose_answer_a_deferral_has_missed_runs_once(order, interruption, deferred_ms):
    # A transaction that has slept does not hold the watermark back.
    order.log.append(order.deferral)
    order.log.append(order.wake)
    order.perform(order.published())
    order.purge(order.published(order.deferral, now_ms=deferred_ms))
    order.published(now_ms=LATER + 2_000)
    interruption(order.log)
    order.purge(order.published(now_ms=LATER + 2_000))
    assert order.perform(order.published(order.wake, now_ms=LATER + 3_000)) is Status.ACK
    assert order.is_sent_once
    order.purge(order.published(Ended(order.id, LATER), now_ms=LATER + 4_000))
    assert not order.has_row


def test_a_late_perform_of_a_deferred_transaction_is_not_acknowledged_without_running(order):
    delayed = order.published(order.deferral, now_ms=NOW)
    order.purge(order.published())
    # The shard may get this answer after the transaction has woken.
    assert order.perform(delayed) is Status.ERROR
    assert order.perform(order.published(order.wake)) is Status.ACK
    assert order.is_sent_once


@pytest.mark.parametrize("operation", ["post", "stamp"])
def test_an_external_call_that_outlasts_a_deferral_is_not_repeated(order, operation):
    order.log.append(order.deferral)
    post = Command(
        order.id,
        "send",
        Kind.PERFORM,
        attempt=1,
        epoch=1,
        operation=operation,
        request=encode_plain({}),
    )
    order.ledger.run([Work(post, "shard", answer=Letter())], order.published(), LATER)
    (handled,) = order.ledger.run([Work(post, "shard")], order.published(order.wake), LATER)
    assert handled.reply is not None
    assert handled.reply.status is Status.ACK


def test_a_purge_ends_if_a_deferral_lowers_its_limit(order):
    order.log.append(order.deferral)
    order.log.append(order.wake)
    others = (order.log.id(NOW + 100) for _ in range(2 * PURGE_ROWS_MAX))
    sends = (
        Command(
            txn,
            "send",
            Kind.PERFORM,
            attempt=1,
            epoch=1,
            operation="send",
            request=encode_plain({}),
        )
        for txn in others
    )
    order.ledger.run([Work(one, "shard") for one in sends], Retention(), NOW)
    order.purge(order.published())
    assert order.store.tables.is_purging
    lowered = order.published(order.deferral, now_ms=LATER + 1_000)
    order.purge(lowered)
    order.purge(lowered)
    # An erasure waits for this.
    assert not order.store.tables.is_purging


def test_the_crashes_of_a_deferred_step_lead_to_its_quarantine(order, tmp_path):
    order.log.append(order.deferral)
    order.purge(order.published())
    mark = Mark(order.id, "send", Kind.PERFORM, (1, 1))
    for _ in range(10):
        marks = CrashMarks(tmp_path / "marks", "run")
        quarantine = Quarantine("mail", order.store, "run", marks)
        marks.set(MarkSlot.ROUNDS, mark)
    assert quarantine.refusal(mark)
