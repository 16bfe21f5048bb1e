"""An in-memory PostgreSQL database: row locks, snapshots, savepoints, a sequence and votes.

It neither detects deadlocks nor ends idle transactions, because either would hide a rule that the
service has broken.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import NamedTuple

import msgspec

from raytx.actors.runtime.databases.protocol.barriers import Barrier, Stage, owner_of
from raytx.actors.runtime.databases.protocol.entries import decision_in, without_decision
from raytx.actors.runtime.databases.protocol.jobs import Blocker, ExecutionId, Receipt, Waits
from raytx.wire.messages import Command, Kind
from raytx.wire.records import Decided

# In PostgreSQL, a newcomer gets a free row ahead of its waiters only by winning a race.
OVERTAKES_MAX = 8


class Blocked(BaseException):
    """A statement must wait for the row in its argument. No handler may catch this."""


class Outdated(BaseException):
    """A serialization failure: a row has changed since the transaction's snapshot."""


@dataclass(slots=True)
class Savepoint:
    """One step. `locked` has the committed value of each row that this step was first to lock."""

    command: Command | None = None
    locked: dict[str, int] = field(default_factory=dict)
    writes: dict[str, int] = field(default_factory=dict)
    result: bytes = b""


class Prepared(NamedTuple):
    """A transaction that the service has sealed in the deployment's `era`; see `Server.era`."""

    receipt: Receipt
    savepoints: list[Savepoint]
    wall_ms: int
    era: int

    @property
    def decision(self) -> Decided | None:
        """The decision of a transaction that has committed without being prepared."""
        encoded = decision_in(self.receipt)
        return msgspec.msgpack.decode(encoded, type=Decided) if encoded else None

    @property
    def vote(self) -> ExecutionId:
        return ExecutionId(self.receipt.transaction, self.receipt.execution)

    @property
    def owner(self) -> str:
        return owner_of(self.receipt)

    @property
    def steps(self) -> list[tuple[Command, bytes]]:
        return [(one.command, one.result) for one in self.savepoints if one.command]


class Effect(NamedTuple):
    """A handler of a direct step that has committed, and the result that it returned or got."""

    transaction: str
    order: str
    step: str
    kind: Kind
    result: bytes


@dataclass(slots=True)
class Contents:
    """What survives a crash of the server. The receipts are keyed by identity."""

    rows: dict[str, int] = field(default_factory=dict)
    receipts: dict[str, Receipt] = field(default_factory=dict)
    votes: dict[ExecutionId, Prepared] = field(default_factory=dict)
    commits: list[Prepared] = field(default_factory=list)
    # The transactions of direct steps, and the handlers that have run in them.
    direct: list[Prepared] = field(default_factory=list)
    effects: list[Effect] = field(default_factory=list)
    # The steps of the votes that a web service has prepared without them.
    answers: dict[ExecutionId, bytes] = field(default_factory=dict)
    sequence: int = 0
    # The key of each transaction that has voted; all copies share this.
    keys: dict[str, str] = field(default_factory=dict)
    # Those of them that began in doubt. A later restore may take their records from the log.
    doubted: set[str] = field(default_factory=set)
    # The commits that a restore of the log has lost, and those whose receipts had expired by then.
    unlogged: frozenset[ExecutionId] = frozenset()
    expired: frozenset[ExecutionId] = frozenset()

    def copy(self) -> Contents:
        names = ("rows", "receipts", "votes", "commits", "answers", "direct", "effects")
        return replace(self, **{name: getattr(self, name).copy() for name in names})

    def has_committed(self, key: str) -> bool:
        marks = (one for one in self.direct if one.receipt.execution == Stage.COMMITTED)
        return any(self.keys[one.owner] == key for one in (*self.commits, *marks))

    def steps_of(self, receipt: Receipt) -> bytes:
        return receipt.steps or self.answers.get(
            ExecutionId(receipt.transaction, receipt.execution), b""
        )

    def has_same_steps(self, one: Receipt, other: Receipt) -> bool:
        return without_decision(self.steps_of(one)) == without_decision(other.steps)

    def row_of(self, transaction: str) -> Receipt | None:
        """Return the receipt or tombstone that has this `txn`, which is unique."""
        return next((one for one in self.receipts.values() if one.transaction == transaction), None)

    def store(self, row: Receipt) -> None:
        if (old := self.row_of(row.transaction)) is not None:
            del self.receipts[old.identity]
        self.receipts[row.identity] = row

    @property
    def top(self) -> int:
        return max((one.number for one in self.receipts.values()), default=0)


class RowWait(NamedTuple):
    row: str
    retry: Callable[[], None]
    cancel: Callable[[], None]


@dataclass(eq=False)
class OpenTransaction:
    """A session's transaction, which a simulated handler gets as `db`.

    `name` is the service's ticket, or the description of another program.
    """

    server: Server
    name: int | str
    savepoints: list[Savepoint] = field(default_factory=list)
    wait: RowWait | None = None
    # Whether it outlives its session: its PREPARE has begun, or it is another deployment's vote.
    is_detached: bool = False
    # At SERIALIZABLE, the server's `version` when the transaction began.
    snapshot: float = math.inf
    overtaken: int = 0

    def lock(self, row: str) -> int:
        """Return a row's value, as SELECT FOR UPDATE does. Every row exists, and begins as 0."""
        holder = self.server.holder_of(row)
        value = self.server.contents.rows.get(row, 0)
        if holder is None and self.server.versions.get(row, 0) > self.snapshot:
            raise Outdated
        if holder is None:
            self._overtake_waiters(row)
            self.savepoints[-1].locked[row] = value
        elif holder is not self:
            raise Blocked(row)
        return next((one.writes[row] for one in self.savepoints[::-1] if row in one.writes), value)

    def update(self, row: str, value: int) -> None:
        self.lock(row)
        self.savepoints[-1].writes[row] = value

    def next_value(self) -> int:
        """Advance the sequence, which no rollback undoes."""
        self.server.contents.sequence += 1
        return self.server.contents.sequence

    def undo(self, position: int) -> None:
        self.savepoints = [
            one for one in self.savepoints if one.command and one.command.position < position
        ]
        self.server.wake_waiters()

    def _overtake_waiters(self, row: str) -> None:
        for older in takewhile(lambda one: one is not self, self.server.open):
            if older.wait and older.wait.row == row:
                older.overtaken += 1
                if older.overtaken > OVERTAKES_MAX and isinstance(self.name, int):
                    raise Blocked(row)


class Server:
    """One service's database.

    Attributes:
        app_down_until_ms: until then, the gateway of a web service answers 502.
        versions: for each row, the `version` of its latest change.
        era: the number of times that the deployment's log has been restored.
        lost: the votes and commits that restores of this database have discarded.
        settled: the votes that an operator has finished.
        decided: the executions that have committed in this era without being prepared.
        ever_committed: the receipt's number for every commit, including the lost ones.
        observers: told of each "prepare", "commit" and "rollback" of a vote, of "direct" commits,
            of those that "decide", and of the tombstones that "forbid" one.
    """

    def __init__(self, name: str, soon: Callable[[Callable[[], None]], None]) -> None:
        self.name = name
        self.contents = Contents()
        self._soon = soon
        self.open: list[OpenTransaction] = []
        self.down_until_ms = 0
        self.app_down_until_ms = 0
        self.era = 0
        self.version = 0
        # With `stays_open`: the transactions that have a web worker, and those that wait for one.
        self.served: list[OpenTransaction] = []
        self.queued_ms: dict[OpenTransaction, int] = {}
        # The reads of the web flows that have given up their lanes, by the result of `Suspend`.
        self.suspended: dict[bytes, list[Savepoint]] = {}
        self.versions: dict[str, int] = {}
        self.lost: set[ExecutionId] = set()
        self.settled: set[ExecutionId] = set()
        self.decided: set[ExecutionId] = set()
        self.ever_committed: dict[ExecutionId, int] = {}
        # The direct steps that have committed, by transaction, including the lost ones.
        self._finished: defaultdict[str, set[str]] = defaultdict(set)
        self.observers: list[Callable[[Server, str, Prepared], None]] = []

    def begin(self, name: int | str, *, is_serializable: bool = False) -> OpenTransaction:
        snapshot = self.version if is_serializable else math.inf
        self.open.append(OpenTransaction(self, name, snapshot=snapshot))
        return self.open[-1]

    def note_change(self, rows: Iterable[str]) -> None:
        self.version += 1
        self.versions |= dict.fromkeys(rows, self.version)

    def end(self, transaction: OpenTransaction | None) -> None:
        if transaction in self.open:
            self.wake_waiters()
            self.open.remove(transaction)

    def terminate(self, transaction: OpenTransaction) -> None:
        if not transaction.is_detached:
            self.end(transaction)

    def prepare(self, transaction: OpenTransaction, receipt: Receipt, wall_ms: int) -> None:
        receipt = receipt._replace(sealed_ms=wall_ms)
        prepared = Prepared(receipt, transaction.savepoints, wall_ms, self.era)
        self.open.remove(transaction)
        self.contents.votes[prepared.vote] = prepared
        self._tell("prepare", prepared)

    def decide(self, transaction: OpenTransaction, receipt: Receipt, wall_ms: int) -> None:
        receipt = receipt._replace(sealed_ms=wall_ms)
        commit = Prepared(receipt, transaction.savepoints, wall_ms, self.era)
        self.end(transaction)
        self.apply(commit)
        self.decided.add(commit.vote)
        self._tell("decide", commit)

    def forbid(self, tombstone: Receipt, wall_ms: int) -> None:
        is_new = tombstone is not self.contents.row_of(tombstone.transaction)
        self.contents.store(tombstone._replace(sealed_ms=wall_ms))
        if is_new:
            self._tell("forbid", Prepared(tombstone, [], wall_ms, self.era))

    def apply(self, commit: Prepared) -> None:
        for savepoint in commit.savepoints:
            self.contents.rows |= savepoint.writes
            self.note_change(savepoint.writes)
        self.contents.store(commit.receipt)
        self.contents.commits.append(commit)
        self.ever_committed[commit.vote] = commit.receipt.number

    def commit(self, transaction: OpenTransaction, barrier: Receipt, wall_ms: int) -> None:
        barrier = barrier._replace(sealed_ms=wall_ms)
        commit = Prepared(barrier, transaction.savepoints, wall_ms, self.era)
        self.end(transaction)
        self.contents.receipts[barrier.identity] = barrier
        self.contents.direct.append(commit)
        self.note_change([f"receipt {barrier.identity}"])
        if barrier.execution == Stage.COMMITTED:
            self._finished[commit.owner].add(Barrier.of(barrier).contents.step)
        self._tell("direct", commit)

    def proves_lost_decision(self, vote: ExecutionId) -> bool:
        """Whether the vote has committed here. A decider does so before the log has decided.

        After a restore of the log, another order with the same key may find the decider's receipt,
        and commit the other votes while the log's copy of the decision is still on its way.
        """
        if vote in self.decided:
            return self.era > 0 and vote not in self.lost
        return vote in self.ever_committed

    def has_bound_others_to(self, vote: ExecutionId) -> bool:
        """A decider that has lost its commit may let the flow run again, if nobody has heard."""
        return vote in self.ever_committed and vote not in self.decided & self.lost

    def finished_steps(self, transaction: str) -> set[str]:
        """Name an order's committed direct steps. A lost run may have committed them."""
        marks = (one for one in self.contents.direct if one.receipt.execution == Stage.COMMITTED)
        earlier = {Barrier.of(one.receipt).contents.step for one in marks if one.era < self.era}
        return self._finished[transaction] | earlier

    def finish(self, vote: ExecutionId, *, commits: bool) -> None:
        contents = self.contents
        if (prepared := contents.votes.pop(vote, None)) is None:
            return
        if commits:
            self.apply(prepared)
        self.wake_waiters()
        self._tell("commit" if commits else "rollback", prepared)

    def withdraw(self, vote: ExecutionId, own: Prepared | None) -> None:
        """Roll back a name on the service's own account. That is safe only for its `own` write."""
        if self.contents.votes.get(vote) is not own or vote in self.contents.answers:
            self.finish(vote, commits=False)
        elif self.contents.votes.pop(vote, None):
            self.wake_waiters()

    def crash(self, until_ms: int) -> None:
        self.down_until_ms = max(self.down_until_ms, until_ms)
        self.wake_waiters()
        self.open = [one for one in self.open if one.is_detached and isinstance(one.name, str)]

    def restore(self, backup: Contents) -> None:
        found = (*backup.votes.values(), *backup.commits)
        kept = {one.vote for one in found if backup.steps_of(one.receipt)}
        self.lost |= {*self.contents.votes, *self.ever_committed} - kept
        self.lost |= {
            ExecutionId(one.owner, 0) for one in self.contents.direct[len(backup.direct) :]
        }
        self.wake_waiters()
        self.contents = backup.copy()
        self.open = []

    def holder_of(self, row: str) -> OpenTransaction | Prepared | None:
        holders: list[OpenTransaction | Prepared] = [*self.open, *self.contents.votes.values()]
        return next((one for one in holders if any(row in s.locked for s in one.savepoints)), None)

    def waits(self) -> Waits:
        holders = {one: self.holder_of(one.wait.row) for one in self.open if one.wait}
        return {one.name: [_blocker(holder)] for one, holder in holders.items() if holder}

    def wake_waiters(self) -> None:
        for one in self.open:
            if one.wait:
                self._soon(one.wait.retry)

    def leftovers(self) -> list[Blocker]:
        """Return the service's open and prepared transactions."""
        return [*(one.name for one in self.open if isinstance(one.name, int)), *self.contents.votes]

    def _tell(self, event: str, prepared: Prepared) -> None:
        for observe in self.observers:
            observe(self, event, prepared)


def _blocker(holder: OpenTransaction | Prepared) -> Blocker:
    return holder.vote if isinstance(holder, Prepared) else holder.name
