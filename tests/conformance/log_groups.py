"""Random groups for the real log on one engine; each answer is compared with the model's."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack, closing, suppress
from random import Random
from unittest.mock import patch

from msgspec.structs import replace

from conformance.engines import DAY_MS, HOUR_MS, RUN, START_MS, TEXTS, check_successor, same
from conformance.log_model import LogModel
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.tables import StoreFullError, SupersededError
from raytx.wire.identities import caller_identity, key_mark
from raytx.wire.ids import make_id, partition_of
from raytx.wire.log_messages import (
    AppendRequest,
    DueRequest,
    EpochRecord,
    LostOrdersRequest,
    TakeRequest,
)
from raytx.wire.messages import ActKind, FlowWait, Parent
from raytx.wire.records import (
    Act,
    Begun,
    CancelledKey,
    Decided,
    Decision,
    Ended,
    Parked,
    Record,
    Resolved,
    Signalled,
    Staged,
    TransactionState,
    Woken,
)

PARTITIONS = (3, 255)
STEPS = ("pay", "ship", "tell\0")
SAGAS = ("order", "Rückgabe")
CODES = ("E_X", "E_\0\1")
ACTIONS = {"append": 30, "fail": 2, "take": 5, "pause": 2, "register": 1, "reopen": 3, "purge": 3}
DAYS = 4
PURGE_LIMIT = 5
# Stored identities do not use the log's own id, because that differs between engines.
DEPLOYMENT = "shop"


def run_log(engine, seed: int, *, actions: int = 40, purges: bool = True) -> LogGroups:
    """Run a number of actions on each of several days; without purges, engines get equal input."""
    groups = LogGroups(engine, Random(seed), 6 * HOUR_MS if purges else 100 * DAY_MS)
    try:
        groups.take(list(PARTITIONS))
        for _ in range(DAYS):
            for action in groups.rng.choices(list(ACTIONS), list(ACTIONS.values()), k=actions):
                getattr(groups, action)()
            groups.lose_orders()
            groups.next_day()
        groups.append()
        groups.reopen()
        groups.check_contents()
    finally:
        groups.store.close()
    return groups


class LogGroups:
    """Shards take partitions and send new, duplicate or late groups; the log fails and purges.

    Attributes:
        seen: how often each result and event occurred.
    """

    def __init__(self, engine, rng: Random, retention_ms: int) -> None:
        self.engine = engine
        self.rng = rng
        self.retention_ms = retention_ms
        self.model = LogModel()
        self.model.now_ms = START_MS
        self.records = Records(rng, self.model)
        self.flows = FlowTraffic(Random(repr(rng.getstate())), self.model, self.records)
        self.seen: Counter[str] = Counter()
        self.store = self._open()
        self._sent: list[AppendRequest] = []
        self._takes: Counter[int] = Counter()
        self._sequence = 0
        self._registered = 0

    def take(self, partitions: list[int] | None = None) -> None:
        rng = self.rng
        model = self.model
        shard = rng.randrange(2)
        partitions = partitions or rng.sample(PARTITIONS, rng.randint(1, 2))
        self._takes[shard] += not self._takes[shard] or rng.random() < 0.7
        incarnation = f"{shard}-{self._takes[shard]}"
        # Like a real shard, a successor takes over all of its predecessor's partitions.
        inherited = [one for one, (owner, _, _) in model.owners.items() if owner == shard]
        partitions = list(dict.fromkeys(partitions + inherited))
        reply = self.store.take(
            TakeRequest(
                schema=1,
                shard=shard,
                incarnation=incarnation,
                partitions=partitions,
                pid=1,
                deployment_run=RUN,
            ),
            model.now_ms,
        )
        self._follow_watermark()
        same("taken", reply.open, model.take(shard, incarnation, partitions))
        same("epochs", reply.epochs, [model.owners[one][1] for one in partitions])
        same("restarts", reply.restarts, self._takes[shard] - 1)
        same("pauses", reply.pauses, model.pauses)
        same("exempt", reply.exempt, model.exempt())

    def append(self, requests: list[AppendRequest] | None = None) -> None:
        model = self.model
        requests = requests or self._requests()
        model.now_ms += 700
        replies = self.store.append(requests, model.now_ms)
        self._follow_watermark()
        for request, reply in zip(requests, replies, strict=True):
            same("results", None if reply.dropped else reply.results, model.append(request))
            self.seen.update([one.status.name for one in reply.results] or ["dropped"])
        same("exempt", replies[-1].exempt, model.exempt())
        awake = [e for e in model.transactions.values() if not e.ended and not e.asleep]
        same("open", self.store.open_count, len(awake))
        position = self.store.position()
        same("committing", position.committing, model.committing())
        same("stamps", {reply.stamp for reply in replies}, {self.store.tables.meta("last_record")})
        same("position", position.sequence, replies[-1].stamp)
        self._check_due()
        self._sent = (self._sent + requests)[-6:]

    def fail(self) -> None:
        """Check that an uncommitted write transaction leaves no trace and can be retried."""
        requests = self._requests()
        tables = self.store.tables
        with (
            patch.object(tables, "commit", side_effect=StoreFullError),
            patch.object(tables, "make_room", return_value=False),
            suppress(StoreFullError),
        ):
            self.store.append(requests, self.model.now_ms)
        self.append(self.rng.choice([requests, None]))

    def pause(self) -> None:
        rng = self.rng
        model = self.model
        before = self.model.pauses
        kind = rng.choice([ActKind.PAUSE, ActKind.RESUME])
        what = rng.choice([(SAGAS[1], ""), ("", "pay")])
        act = Act("", kind, "who", rng.choice(TEXTS), model.now_ms, "", *what)
        model.pause(act)
        same("changed", self.store.pause(act, model.now_ms), model.pauses is not before)
        same("pauses", self.store.pauses, model.pauses)

    def register(self) -> None:
        if self._registered:
            assert "older copy" in self.store.register_store("pay", "id", self._registered - 1)
            assert "is not the one" in self.store.register_store("pay", "other", self._registered)
        self._registered += 1 << 32
        same("refusal", self.store.register_store("pay", "id", self._registered), "")

    def reopen(self) -> None:
        """Check that a successor has all acknowledged data and its predecessor cannot write."""
        with ExitStack() as life:
            old = life.enter_context(closing(self.store))
            if not self.engine.has_zombies:
                life.close()
            self.store = self._open()
            check_successor(self.store.tables, old.tables)
            same("watermark", self.store.watermark_ms, self.model.watermark_ms)
            same("pauses", self.store.pauses, self.model.pauses)
            self.append(self._sent[-1:] + self._requests())
            late = self._sent[-1:] + self._requests()
            if self.engine.has_zombies:
                with suppress(SupersededError):
                    old.append(late, self.model.now_ms)
                    raise AssertionError("a predecessor has answered")

    def purge(self) -> None:
        """Check that a purge deletes the expired data and nothing else."""
        model = self.model
        due_ms = self.model.watermark_ms - self.engine.purge_lag_ms
        while self.store.purge(model.now_ms, PURGE_LIMIT) == PURGE_LIMIT:
            pass
        self._follow_watermark()
        model.exempt()
        kept = {one.begun.transaction for one in self.store.tables.stored(list(model.transactions))}
        gone = model.transactions.keys() - kept
        same("purged too early", gone - model.expired(model.watermark_ms), set())
        same("not purged", kept & model.expired(due_ms), set())
        for txn in gone:
            model.forget(txn)
        if gone:
            self.seen["purged"] += len(gone)
            self.check_contents()

    def lose_orders(self) -> None:
        """List used and unused keys as lost, by their marks or by name, and submit them again."""
        model = self.model
        records = self.records
        home = self.rng.choice(PARTITIONS)
        unused = [f"lost {len(records.keys)} {number}" for number in range(2)]
        keys = [*self.rng.sample(records.keys, 3), *list(model.spent)[-1:], *unused]
        records.keys += unused
        marks = [key_mark(DEPLOYMENT, key) for key in keys]
        named = f"named {len(records.keys)}{self.rng.choice(TEXTS)}"
        own_id = self.store.tables.uuid
        added = self.store.list_lost_orders(LostOrdersRequest(marks, keys=[named]))
        same("listed", added, model.list_lost_orders([*marks, key_mark(own_id, named)]))
        same("listed again", self.store.list_lost_orders(LostOrdersRequest(marks, [named])), 0)
        submits = [records.begun(home, key, may_reach_providers=True) for key in keys]
        submits.append(records.begun(home, named, may_reach_providers=True, deployment=own_id))
        submits.append(records.begun(home, unused[0], may_reach_providers=False))
        self.append([self._request(home, submits)])

    def next_day(self) -> None:
        """End or park the transactions that hold back the watermark, and advance about a day."""
        self.append([self._request(home, self.records.closing(home)) for home in PARTITIONS])
        self.model.now_ms += DAY_MS + self.rng.choice([-30_000, 8 * HOUR_MS])
        self.append()
        self.purge()

    def check_contents(self) -> None:
        model = self.model
        tables = self.store.tables
        expected = [model.stored(txn) for txn in sorted(model.transactions)]
        same("stored", sorted(tables.stored(self.records.ids), key=id_of), expected)
        same("keys", tables.bound_to(self.records.keys), model.keys)
        same("lost orders", tables.lost_marks(), model.lost_marks)
        bound, spent, stored, sizes = tables.look_up(self.records.keys, self.records.ids)
        same("keys that are looked up", bound, model.keys)
        unbound = {key: one for key, one in spent.items() if key not in bound}
        same("spent keys", unbound, model.spent)
        if stored is not None:
            same("looked up", sorted(stored, key=id_of), expected)
            same("sizes", sizes, tables.sizes(self.records.ids))
        same("acts", Counter(tables.acts_of(["", *self.records.ids])), Counter(model.acts))
        if reader := self.engine.read_log():
            with closing(reader):
                _check_reader(reader, expected)
                listed = [act for act in model.acts if act.kind is not ActKind.LATE_EVENT]
                same("acts", [one.act for one in reader.acts(limit=-1)], listed[::-1])

    def _check_due(self) -> None:
        now_ms = self.model.now_ms
        for request in (
            DueRequest([*PARTITIONS], now_ms, 99),
            DueRequest([3], now_ms + DAY_MS, 1),
            DueRequest([*PARTITIONS], now_ms + DAY_MS, limit=2, limits={SAGAS[0]: 0}),
        ):
            found = self.store.due(request) if self.store.may_be_due(request.now_ms) else []
            same("due", found, self.model.due(request))

    def _open(self) -> LogStore:
        return LogStore(
            self.engine.open_log(), RUN, self.retention_ms, clock=lambda: self.model.now_ms
        )

    def _follow_watermark(self) -> None:
        model = self.model
        found = self.store.watermark_ms
        highest = model.highest_watermark_ms(self.retention_ms)
        assert model.watermark_ms <= found <= highest, "the watermark falls, or rises too far"
        if found > model.watermark_ms:
            model.published = set()
            model.watermark_ms = found

    def _requests(self) -> list[AppendRequest]:
        rng = self.rng
        requests = [
            self._request(home, self.records.some(home), stale=rng.random() < 0.1)
            for home in rng.choices(PARTITIONS, k=rng.randint(1, 3))
        ]
        middle = len(requests) // 2
        requests[middle:middle] = [self._request(*one) for one in self.flows.some()]
        if rng.random() < 0.3:
            requests.insert(rng.randint(0, len(requests)), rng.choice(self._sent + requests))
        return requests

    def _request(self, home: int, records: list[Record], *, stale: bool = False) -> AppendRequest:
        shard, epoch, incarnation = self.model.owners[home]
        self._sequence += 1
        items = [EpochRecord(epoch - stale, record) for record in records]
        return AppendRequest(
            schema=1, shard=shard, incarnation=incarnation, sequence=self._sequence, records=items
        )


class Records:
    """Generates mostly plausible random records, often several for the same transaction."""

    def __init__(self, rng: Random, model: LogModel) -> None:
        self._rng = rng
        self._model = model
        self.ids: list[str] = []
        self.keys = list(TEXTS)

    def some(self, home: int) -> list[Record]:
        rng = self._rng
        known = self._model.transactions
        mine = [txn for txn in known if partition_of(txn) == home]
        held = [txn for txn in mine if not known[txn].ended or known[txn].resolved]
        if not held or rng.random() < 0.4:
            first = self._first(home, self._key())
            records: list[Record] = [first]
            txn = first.transaction
            key = first.key
        else:
            records = []
            txn = rng.choice(rng.choice([held[-3:], held, mine, self.ids]))
            key = known[txn].begun.key if txn in known else self._key()
        way = self._way(txn)
        if rng.random() < 0.5:
            records += [one for one in way[: rng.randint(0, len(way))] if rng.random() < 0.8]
        else:
            records += rng.choices(way + records, k=rng.randint(1, 8))
        if rng.random() < 0.5:
            # The reply to this record shows the transaction's state in the middle of the group.
            records.insert(rng.randint(len(records) // 2, len(records)), self._first(home, key))
        return records

    def closing(self, home: int) -> list[Record]:
        now_ms = self._model.now_ms
        records = []
        for txn, entry in self._model.transactions.items():
            if partition_of(txn) == home and not (entry.ended or entry.asleep or entry.wakes):
                ending = [self._decided(txn), Ended(txn, now_ms)]
                records += (
                    ending
                    if self._rng.random() < 0.8
                    else [Parked(txn, step="", code="E_X", message="", at_ms=now_ms)]
                )
        return records

    def begun(
        self, home: int, key: str, *, may_reach_providers: bool, deployment: str = DEPLOYMENT
    ) -> Begun:
        rng = self._rng
        at_ms = self._time_ms()
        txn = make_id(
            at_ms, home, self._model.owners[home][1] - (rng.random() < 0.1), len(self.ids)
        )
        self.ids.append(txn)
        fingerprint = rng.choice([b"", b"x" * 16, b"\0" * 16])
        saga = rng.choice(SAGAS)
        data = rng.randbytes(9)
        return Begun(
            txn,
            key,
            fingerprint,
            saga,
            version=1,
            input=data,
            began_ms=at_ms,
            deadline_ms=at_ms + 9,
            duration_ms=9,
            business_key=rng.choice(["", *TEXTS]),
            caller_identity=caller_identity(deployment, key, fingerprint),
            may_reach_providers=may_reach_providers,
        )

    def _first(self, home: int, key: str) -> Begun | CancelledKey:
        begun = self.begun(home, key, may_reach_providers=self._rng.random() < 0.5)
        if self._rng.random() < 0.15:
            return CancelledKey(begun.transaction, key, begun.began_ms)
        return begun

    def _way(self, txn: str) -> list[Record]:
        """Return a transaction's longest record sequence, which chance would rarely produce."""
        rng = self._rng
        at_ms = self._time_ms()
        decided = self._decided(txn)
        steps = rng.choices(STEPS, k=2)
        text = rng.choice(TEXTS)
        return [
            *(
                Parked(
                    txn,
                    step,
                    code="",
                    message=rng.choice(["", text]),
                    at_ms=at_ms,
                    service=step,
                    is_wait=True,
                )
                for step in steps
            ),
            decided,
            *(Parked(txn, step, rng.choice(CODES), text, at_ms, step) for step in steps),
            Act(txn, rng.choice([ActKind.RETRY, ActKind.CANCEL]), "who", "\0", START_MS),
            *(
                Resolved(txn, step, decided.decision, "who", text, at_ms, step != STEPS[-1])
                for step in steps
            ),
            Ended(txn, at_ms),
            *(Parked(txn, step, code="", message="", at_ms=at_ms) for step in steps),
        ]

    def _decided(self, txn: str) -> Decided:
        rng = self._rng
        at_ms = self._time_ms()
        if rng.random() < 0.5:
            return Decided(txn, Decision.COMMIT, at_ms, attempts=2)
        why = [rng.choice(one) for one in (CODES, TEXTS, STEPS, STEPS)]
        return Decided(txn, Decision.ABORT, at_ms, *why, 3)  # type: ignore[call-arg]

    def _key(self) -> str:
        if self._rng.random() < 0.3:
            return self._rng.choice(self.keys)
        self.keys.append(f"{len(self.keys)}{self._rng.choice(TEXTS)}")
        return self.keys[-1]

    def _time_ms(self) -> int:
        """Return the time on a shard's clock, which may be off by days."""
        return self._model.now_ms + self._rng.choices([0, -2 * DAY_MS, DAY_MS], [30, 1, 1])[0]


class FlowTraffic:
    """Generates flow records: usually the next in order, but often duplicate, early or late."""

    def __init__(self, rng: Random, model: LogModel, records: Records) -> None:
        self._rng = rng
        self._model = model
        self._records = records

    def some(self) -> list[tuple[int, list[Record]]]:
        rng = self._rng
        known = self._model.transactions
        flows = [txn for txn, entry in known.items() if entry.begun.is_flow]
        going = [txn for txn in flows if not known[txn].ended]
        if not going or rng.random() < 0.15:
            first = self._begun()
            return [(partition_of(first.transaction), [first, *self._next(first.transaction, 0)])]
        if rng.random() < 0.08:
            return self._family()
        chosen = rng.choices(rng.choice([going, going, going[-2:], flows]), k=2)
        return [(partition_of(txn), self._next(txn, len(known[txn].stages))) for txn in chosen]

    def _family(self) -> list[tuple[int, list[Record]]]:
        """Try to start children before a parent's commit, repeatedly, and after its end."""
        parent = self._begun()
        now_ms = self._model.now_ms
        txn = parent.transaction
        found = []
        for record in parent, Decided(txn, Decision.COMMIT, now_ms), Ended(txn, now_ms):
            found.append((partition_of(txn), [record]))
            for step in self._rng.choices(["start", "start-2"], k=2):
                child = replace(self._begun(), origin=Parent(txn, step))
                found.append((partition_of(child.transaction), [child]))
        return found

    def _begun(self) -> Begun:
        home = self._rng.choice(PARTITIONS)
        now_ms = self._model.now_ms
        txn = make_id(now_ms, home, self._model.owners[home][1], len(self._records.ids))
        self._records.ids.append(txn)
        self._records.keys.append(txn)
        saga = self._rng.choice(SAGAS)
        return Begun(
            txn,
            txn,
            b"x" * 16,
            saga,
            version=1,
            input=b"",
            began_ms=now_ms,
            deadline_ms=now_ms + 9,
            duration_ms=9,
            is_flow=True,
        )

    def _next(self, txn: str, stages: int) -> list[Record]:
        rng = self._rng
        now_ms = self._model.now_ms
        records = []
        for _ in range(rng.randint(1, 4)):
            event, item = rng.choice([("ok", ""), ("ok", "é\0"), ("no", "")])
            wait = FlowWait(event, item, now_ms, now_ms + rng.choice([0, 0, 2_000, 2 * DAY_MS]))
            number = max(stages + rng.choice([0, 0, 0, -1, 1]), 0)
            decision = rng.choice(list(Decision))
            stage_wait = rng.choice([wait, wait, None])
            abandoned = rng.choice([[], ["pay"]])
            # A sleeper's rollbacks are first checked after a second.
            woken_ms = now_ms + rng.choice([0, 1_000, 1_000])
            choices = {
                8: Staged(
                    txn,
                    number,
                    now_ms,
                    answers=[],
                    steps=[],
                    wait=stage_wait,
                    reversed_rollback=False,
                    abandoned=abandoned,
                    has_rollbacks=bool(stage_wait and abandoned),
                ),
                7: Woken(
                    txn, max(number - 1, 0), woken_ms, rng.random() < 0.5, rng.choice([None, 0, 1])
                ),
                4: Signalled(txn, event, item, rng.choice([b"a", b"b"]), "who", now_ms),
                0.7: Decided(txn, decision, now_ms, "E_X" * decision, execution=5, commits=["pay"]),
                1.5: Ended(txn, now_ms),
                0.5: Act(txn, ActKind.CANCEL, "who", reason="", at_ms=now_ms),
                0.4: Parked(txn, step="", code=rng.choice(["", "E_X"]), message="", at_ms=now_ms),
                1: CancelledKey(txn[:-10] + "f" * 10, txn, now_ms),
            }
            records += rng.choices(list(choices.values()), list(choices))
            stages += isinstance(records[-1], Staged) and number == stages
        return records


def id_of(stored) -> str:
    return stored.begun.transaction


def _check_reader(reader, expected: list) -> None:
    """Check that the log is intact and that its indexes find the rows that survive a purge."""
    same("problems", reader.verify(), [])
    same(
        "summaries",
        [(one.transaction, one.key, one.state, one.parked) for one in reader.iterate()],
        [(id_of(one), one.begun.key, one.state.name.lower(), bool(one.parked)) for one in expected],
    )
    same(
        "resolved",
        reader.resolved(),
        {id_of(one): one.resolved for one in expected if one.resolved},
    )
    sleepers = [one for one in expected if one.flow and one.flow.wait]
    found = reader.find(TransactionQuery(sleeping=True, limit=10_000))
    # A committed transaction sleeps only while it is deferred, so it shows no wait.
    waits = [
        None if one.state is TransactionState.COMMITTING else one.flow.wait for one in sleepers
    ]
    same("waits", [one.wait for one in reversed(found)], waits)
    same("sleepers", reader.sleeper_counts(), Counter((one.begun.flow, 1) for one in sleepers))
    for sleeping in (None, False):
        found = reader.find(TransactionQuery(state="open", sleeping=sleeping, limit=10_000))
        wanted = [one for one in expected if sleeping is None or one not in sleepers]
        ids = [id_of(one) for one in wanted if not one.ended_ms]
        same("open", [one.transaction for one in reversed(found)], ids)
    found = reader.find(TransactionQuery(flow=SAGAS[1], limit=10_000))
    same(
        "found",
        [one.transaction for one in reversed(found)],
        [id_of(one) for one in expected if one.begun.flow == SAGAS[1]],
    )
