"""A generated history is restored from each of its moments, and nobody pays twice."""

import random
import shlex
import time
import uuid
from contextlib import closing
from copy import deepcopy

import msgspec
import pytest

from integration.billing import Billing, billing, keys  # noqa: F401 - a fixture
from integration.renewals_app import PERIOD, Books, Cards, Fee, app, approval, ticks
from needs import on_postgres
from polling import WAIT_S, until
from raytx import TransactionQuery
from raytx.admin.data import loss_advice
from raytx.admin.deployed import open_log
from raytx.storage.engines import place_at
from raytx.wire.log_messages import ScheduleState
from raytx.wire.records import Act
from samples import sample

# ruff: noqa: F811 - the tests take the fixture

KINDS = ["series", "timer", "delayed", "instalments", "authorised"]
DAY_S = 86_400


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch):
    monkeypatch.setattr("raytx.orchestrator.shard.actor.POLL_MS", 20)
    monkeypatch.setattr("raytx.orchestrator.shard.scheduler.CHECK_S", 0.02)


class History:
    """Runs a deployment, and takes a backup after every move."""

    def __init__(self, billing: Billing, moves: list[str], seed: int = 0) -> None:
        self.billing = billing
        self._rng = random.Random(seed)
        self.backups = []
        self.approved = []
        self.cancelled = set()
        self.books = Cards.books = Books()
        with billing.start(app) as self.client:
            for number, move in enumerate(moves):
                self._move(move, f"{move} {number}")
                self._settle()
                self.backups.append(billing.back_up())
        self._end = billing.days_ahead

    def restore(self, backup, *, follows_advice: bool) -> Books:
        """Restore a backup, and run until every series has ended."""
        Cards.books = books = deepcopy(self.books)
        if follows_advice:
            books.keys_kept_s = DAY_S
        self.billing.days_ahead = self._end
        self.billing.restore(backup)
        with self.billing.start(app) as self.client:
            self._settle()
            for key in sorted({*self.approved} & {*keys(self.client, sleeping=True)}):
                self._approve(key)
            retried = set()
            for periods in (0, 1, 1, 1, 3):
                self._pass(periods)
                while work := [one for one in self._parked() if one["transaction"] not in retried]:
                    for one in work:
                        if follows_advice:
                            self.billing.ask(*shlex.split(self._advice(one)["command"])[1:])
                        else:
                            retried.add(one["transaction"])
                            finding = ["--not-served"] if one["overdue_event"] else []
                            self.billing.ask("retry", one["transaction"], *finding)
                        self._await_effect(one["transaction"])
            # Scheduled runs wait until the loss is closed.
            force = [] if follows_advice else ["--force"]
            assert self.billing.ask("reconcile", "--close", "--yes", *force)["closed"]
            self._pass(1)
            self._settle()
        assert self.billing.run("audit").exit_code == 0
        return books

    def _await_effect(self, transaction: str) -> None:
        """A retry is confirmed before the log has the record that unparks its transaction."""

        def ends_with_act() -> bool:
            with open_log(place_at(self.billing.data)) as log:
                return isinstance(log.history(transaction)[-1].record, Act)

        until(ends_with_act, False)

    def _advice(self, work: dict) -> dict:
        by_key = self.books.by_key.items()
        states = {one.state for key, one in by_key if key.startswith(work["provider_key"])}
        if "captured" in states:
            return work["if_served"]
        is_unapproved = work["saga"] == "authorised" and work["key"] not in self.approved
        is_over = is_unapproved or work["key"].split("/")[0] in self.cancelled
        return work["if_cancelled" if is_over else "otherwise"]

    def _move(self, move: str, who: str) -> None:
        asleep = keys(self.client, sleeping=True)
        if move == "time":
            self._pass(1)
        elif move == "approve":
            for key in [key for key in asleep if key.startswith(("instalments", "authorised"))]:
                self.approved.append(key)
                self._approve(key)
        elif move == "cancel":
            key = self._rng.choice([key for key in asleep if key.startswith("delayed")])
            assert not self.client.cancel(key=key).outcome(WAIT_S).committed
            self.cancelled.add(key.split("/")[0])
        else:
            self._submit(move, who)

    def _submit(self, saga: str, who: str) -> None:
        self.books.is_stalled = saga == "series"
        self.client.submit(saga, Fee(who=who), key=who).accepted().answer(WAIT_S)
        if self.books.is_stalled:
            until(lambda: any(one.what == f"{who}/1" for one in self.books.payments), True)
            self.backups.append(self.billing.back_up())
            self.books.is_stalled = False

    def _approve(self, key: str) -> None:
        self.client.signal(approval, Fee(who=key), key=key).answer(WAIT_S)

    def _pass(self, periods: int) -> None:
        self.billing.days_ahead += periods * 1.01 * PERIOD.total_seconds() / DAY_S

    def _parked(self) -> list[dict]:
        self._settle()
        return self.billing.ask("reconcile")["parked"] if keys(self.client, parked=True) else []

    def _settle(self) -> None:
        def busy() -> list[str]:
            now_ms = time.time_ns() // 1_000_000
            with open_log(place_at(self.billing.data)) as log:
                # A summary also counts an overdue wait that a loss holds as parked.
                summaries = log.find(TransactionQuery(state="open"))
                found = log.load([], [one.transaction for one in summaries if not one.parked])
            return [
                one.begun.key
                for one in found
                if not one.parked and not (one.sleeper and one.sleeper.wake_ms > now_ms)
            ]

        def has_ticked() -> bool:
            with closing(place_at(self.billing.data).read_log()) as log:
                (state,) = msgspec.msgpack.decode(log.meta["schedules"], type=list[ScheduleState])
            return next(ticks.ticks_after(state.through_ms)) > time.time_ns() // 1_000_000

        until(has_ticked, True)
        until(busy, [])


def generated(seed: int) -> list[str]:
    rng = random.Random(seed)
    phases = [*KINDS, "time"], ["approve", "cancel", "time"], ["authorised", "delayed", "time"]
    return [*(move for one in phases for move in rng.sample(one, len(one))), "approve", "time"]


@pytest.mark.parametrize(
    ("billing", "seed", "follows_advice"),
    sample(
        [on_postgres("postgres", 1, True), on_postgres("postgres", 2, False)],
        long=[("sqlite", 1, True), ("sqlite", 2, False), on_postgres("postgres", 1, True)],
    ),
    indirect=["billing"],
)
def test_nobody_is_charged_twice_and_no_payment_is_voided(billing, seed, follows_advice):
    history = History(billing, generated(seed), seed)
    paid = history.books.captured()
    assert {what.split()[0] for what in paid} > set(KINDS) - {"delayed"}
    for backup in history.backups[:: sample(6, long=1)]:
        books = history.restore(backup, follows_advice=follows_advice)
        assert books.faults() == []
        assert books.captured() > paid
        if follows_advice:
            assert not {f"{who}/1" for who in history.cancelled} & books.captured().keys()


def test_the_books_show_a_child_whose_keys_have_changed(tmp_path, monkeypatch):
    def random_identity(_parent_id, parent_identity, _start):
        # Like a real identity, it begins with its parent's time.
        return parent_identity[:12] + uuid.uuid4().hex[12:]

    monkeypatch.setattr("raytx.orchestrator.shard.relay.child_identity", random_identity)
    history = History(Billing(tmp_path, "", monkeypatch), ["timer", "time"])
    books = history.restore(history.backups[0], follows_advice=False)
    assert books.faults() == ["timer 0/1 is charged twice"]


def test_the_books_show_advice_that_cancels_served_work(tmp_path, monkeypatch):
    monkeypatch.setattr(loss_advice, "if_served", loss_advice.if_cancelled)
    history = History(Billing(tmp_path, "", monkeypatch), ["authorised", "approve"])
    books = history.restore(history.backups[0], follows_advice=True)
    assert books.faults() == ["authorised 0/1 is voided"]
