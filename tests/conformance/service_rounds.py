"""Random rounds for a real service on one engine; each read is compared with dictionaries."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack, closing, suppress
from random import Random
from typing import override
from unittest.mock import patch

from conformance.engines import DAY_MS, HOUR_MS, START_MS, TEXTS, check_successor, same
from conformance.shelf import SHELF
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Key, Retention, Row
from raytx.actors.runtime.steps.work import UNASKED, Work
from raytx.actors.runtime.stored_state.store import Store, row_of
from raytx.definitions.definition import encode_plain
from raytx.storage.sqlite.tables import INLINE_BYTES_MAX
from raytx.storage.tables import StoreFullError, SupersededError
from raytx.wire.ids import began_ms_of, make_id
from raytx.wire.messages import Command, Kind

ACTIONS = {"run": 10, "fail": 1, "reopen": 1}
DAYS = 4
STEPS = ("a", "B", "é\0")


def run_service(engine, seed: int, *, actions: int = 20, purges: bool = True) -> ServiceRounds:
    """Run a number of actions on each of several days; without purges, engines get equal input."""
    rounds = ServiceRounds(engine, Random(seed))
    # Use small pages, so that unusual keys fall on page boundaries.
    with patch("raytx.actors.runtime.stored_state.store.KEYS_PAGE", 7):
        try:
            for _ in range(DAYS):
                for action in rounds.rng.choices(list(ACTIONS), list(ACTIONS.values()), k=actions):
                    getattr(rounds, action)()
                rounds.now_ms += DAY_MS + rounds.rng.choice([-15_000, 8 * HOUR_MS])
                if purges:
                    rounds.purge()
            rounds.reopen()
        finally:
            rounds.store.close()
    return rounds


class ServiceModel:
    """The data that committed rounds have written."""

    def __init__(self) -> None:
        self.rows: dict[Key, Row] = {}
        self.values: dict[str, bytes] = {}
        self.epochs: dict[int, int] = {}
        self.retention = Retention()

    def expired(self, retention: Retention, lag_ms: int = 0) -> set[Key]:
        before_ms = retention.watermark_ms - lag_ms
        exempt = retention.exempt
        return {
            key
            for key, row in self.rows.items()
            if began_ms_of(key[0]) < before_ms and key[0] not in exempt and not row.is_open
        }


class WatchedStore(Store):
    """A store that copies each commit into the model.

    Attributes:
        reads: each read with its actual and expected result. They are compared later, because a
            round catches its handlers' errors.
    """

    def __init__(self, tables, model: ServiceModel) -> None:
        super().__init__(tables)
        self._model = model
        self.reads = []

    @override
    def load(self, keys):
        found = super().load(keys)
        model = self._model
        for key in {*keys} - model.expired(self.retention) | found.keys():
            self.reads.append((f"row {key}", found.get(key), model.rows.get(key)))
        return found

    @override
    def value(self, key):
        found = super().value(key)
        self.reads.append((f"value of {key!r}", found, self._model.values.get(key)))
        return found

    @override
    def write(self, rows, was, values, epochs):
        super().write(rows, was, values, epochs)
        self._epochs = dict(epochs)

    @override
    def commit(self, rows, values, **options):
        super().commit(rows, values, **options)
        model = self._model
        model.rows |= rows
        model.values = {key: one for key, one in (model.values | values).items() if one is not None}
        model.epochs |= self._epochs
        model.retention = self.retention


class ServiceRounds:
    """Messages arrive in any order; the service fails, restarts and purges.

    Attributes:
        replies: the replies of all rounds.
        seen: how often each state of a row and each event occurred.
    """

    def __init__(self, engine, rng: Random) -> None:
        self.engine = engine
        self.rng = rng
        self.now_ms = START_MS
        self.model = ServiceModel()
        self.replies = []
        self.seen: Counter[str] = Counter()
        self.ids: list[str] = []
        # Each entry is a transaction, step, operation and request.
        self._steps: list[tuple[str, str, str, bytes]] = []
        self._retention = Retention()
        self._open()

    def run(self, works: list[Work] | None = None) -> None:
        self.now_ms += 700
        works = self._works() if works is None else works
        self.replies += [one.reply for one in self._runner.run(works, self._retention, self.now_ms)]
        while self.store.reads:
            same(*self.store.reads.pop())
        self._check_tables()

    def fail(self) -> None:
        """Check that an uncommitted write transaction leaves no trace and purges nothing."""
        with (
            patch.object(self.store.tables, "commit", side_effect=StoreFullError),
            suppress(StoreFullError),
        ):
            self._runner.run(self._works(), self._retention, self.now_ms)
        self.store.rollback()
        self._runner = RoundRunner(SHELF.name, SHELF.bound, self.store)
        self.store.begin()
        self.store.write({}, {}, {}, {})
        self.store.commit({}, {})
        self._check_tables()

    def reopen(self) -> None:
        """Check that a successor has all acknowledged data and its predecessor cannot reply."""
        runner = self._runner
        works = self._works()
        with ExitStack() as life:
            old = life.enter_context(closing(self.store))
            if not self.engine.has_zombies:
                life.close()
            self._open()
            check_successor(self.store.tables, old.tables)
            same("retention", self.store.retention, self.model.retention)
            self.run(works)
            late = self.rng.choice([works, self._works(), []])
            if self.engine.has_zombies:
                with suppress(SupersededError):
                    runner.run(late, self._retention, self.now_ms)
                    raise AssertionError("a predecessor has answered")
        self._check_reader()

    def purge(self) -> None:
        """Raise the watermark, and check that expired rows are deleted."""
        exempt = frozenset(txn for txn in self.ids if self.rng.random() < 0.15)
        self._retention = Retention(self.now_ms - self.rng.choice([6, 24]) * HOUR_MS, exempt)
        self.fail()
        due = self.model.expired(self._retention, self.engine.purge_lag_ms)
        # An engine may spread a purge over several write transactions.
        for works in (None, [], []):
            self.run(works)
        # A retained step may cause the other steps of its transaction to be retained too.
        staying = {key[0] for key in self.model.rows.keys() - due}
        same("not purged", {key[0] for key in self.model.rows} - staying, set())
        self._check_reader()

    def _open(self) -> None:
        self.store = WatchedStore(self.engine.open_service(), self.model)
        self._runner = RoundRunner(SHELF.name, SHELF.bound, self.store)

    def _check_tables(self) -> None:
        model = self.model
        tables = self.store.tables
        rows = {tuple(one[:2]): row_of(one) for one in tables.ledger_rows(self.ids)}
        for key in model.expired(model.retention) - rows.keys():
            del model.rows[key]
            self.seen["purged"] += 1
        same("rows", sorted(rows.items()), sorted(model.rows.items()))
        self.seen.update({row.state.name for row in rows.values()})
        same("open", tables.open_keys(), sorted(key for key, row in rows.items() if row.is_open))
        same("newest", tables.newest_transaction(), max(rows, default=("",))[0])
        same("keys", list(self.store.sorted_keys()), sorted(model.values))
        same("values", dict(one[:2] for one in tables.values(["no", *model.values])), model.values)
        same("epochs", tables.epochs(), model.epochs)

    def _check_reader(self) -> None:
        model = self.model
        with closing(self.engine.read_service()) as reader:
            states = [(one.transaction, one.step, one.state) for one in reader.states()]
            audit = reader.audit()
        same("states", states, [(*key, row.state.name) for key, row in sorted(model.rows.items())])
        totals = {"values": len(model.values), "rows": len(states), "purged": "purged" in self.seen}
        same("audit", (audit.totals, audit.violations), (totals, sorted(model.values)))

    def _works(self) -> list[Work]:
        rng = self.rng
        works = []
        for _ in range(rng.randint(1, 5)):
            is_new = not self._steps or rng.random() < 0.4
            txn, step, operation, request = (
                self._new_step()
                if is_new
                else rng.choice(rng.choice([self._steps[-6:], self._steps]))
            )
            first = Kind.PERFORM if operation == "tell" else Kind.PREPARE
            kinds = rng.choices([first, first, *Kind], k=rng.randint(1, 3))
            if rng.random() < 0.7:
                kinds[0] = first
            for kind in kinds:
                epoch = (1 << 31) + len(self._steps) // 20 - (rng.random() < 0.05)
                command = Command(txn, step, kind, rng.randint(1, 3), epoch, operation, request)
                works.append(Work(command, "peer", answer=rng.choice([UNASKED, 3])))
        return works

    def _new_step(self) -> tuple[str, str, str, bytes]:
        rng = self.rng
        if not self.ids or rng.random() < 0.6:
            began_ms = self.now_ms + rng.choices([0, -2 * DAY_MS, DAY_MS], [20, 1, 1])[0]
            self.ids.append(make_id(began_ms, rng.choice([0, 255]), 1, len(self.ids)))
        fields = {"quantity": rng.randint(1, 7), "label": rng.choice(TEXTS)}
        if len(self._steps) % 3 == 0:
            fields["remark"] = "r" * INLINE_BYTES_MAX
        request = encode_plain(fields)
        txn = self.ids[-1] if rng.random() < 0.97 else "nonsense\0"
        operation = rng.choices(["take", "slow", "tell", "gone"], [8, 4, 3, 1])[0]
        self._steps.append(
            (txn, rng.choice(STEPS), operation, request if rng.random() < 0.95 else b"\xc1")
        )
        return self._steps[-1]
