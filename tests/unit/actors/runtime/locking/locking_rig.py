"""A serializable service with the real store, but without an actor."""

from __future__ import annotations

from contextlib import closing

from msgspec import msgpack
from msgspec.structs import replace

from conformance.engines import MemoryEngine
from raytx.actors.runtime.handler_state.state import QueryState
from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.rounds.round_runner import run_round
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.wire.messages import Caution, Reply
from unit.actors.scripted_services import NOW_MS, Vault, brief, commit, prepare, txn


class LockingRig:
    def __init__(self, engine) -> None:
        self.engine = engine
        self.service = Vault()
        self.retention = Retention()
        self.open()

    def open(self) -> None:
        self.store = Store(self.engine.open_service())
        self.runner = SerializableRunner("shelf", self.service.bound, self.store)

    def restart(self) -> None:
        self.store.close()
        self.open()

    def upgrade(self) -> None:
        """Restart on the data of a release that stored every vote, including those of chains."""
        rows = [replace(lock, is_carried=False) for lock in self.runner.locks.rows()]
        self.store.begin()
        self.store.change_locks({(lock.row.transaction, lock.row.step): lock for lock in rows})
        self.store.write({}, {}, {}, {})
        self.store.commit({}, {})
        self.restart()

    def replies(self, *commands):
        works = [Work(command, "shard") for command in commands]
        outcomes = run_round(self.runner, self.store, works, self.retention, NOW_MS)
        assert all(one.reply.execution == one.work.command.execution for one in outcomes)
        # A shard decodes the replies strictly.
        encoded = msgpack.encode([outcome.reply for outcome in outcomes])
        return msgpack.decode(encoded, type=list[Reply])

    def send(self, *commands):
        return list(map(brief, self.replies(*commands)))

    def seed(self, *lines) -> None:
        assert self.send(prepare(0, *lines)) + self.send(commit(0)) == [(0, "yes"), (0, "ack")]

    @property
    def state(self) -> dict:
        return dict(QueryState(self.store.value, self.store.sorted_keys))

    def ledger(self, number: int) -> dict[str, str]:
        with closing(self.engine.read_service()) as reader:
            return {row.step: row.state for row in reader.rows(txn(number))}

    def assert_nothing_held(self) -> None:
        locks = self.runner.locks
        assert locks.holding == 0
        assert locks.waiting == 0
        assert locks.locked_keys == 0
        assert locks.escrow.floors == {}
        assert locks.escrow.ceilings == {}
        assert locks.escrow.reserved == {}
        assert self.store.tables.lock_rows() == []


def chained(number: int, *lines: str, **more):
    return prepare(number, *lines, caution=Caution.NONE, **more)


def rig_with(*lines: str) -> LockingRig:
    rig = LockingRig(MemoryEngine())
    rig.seed(*lines)
    return rig
