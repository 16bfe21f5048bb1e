"""What one round has read from a service's store, and what it will write."""

from __future__ import annotations

from collections.abc import Mapping

from raytx.actors.runtime.handler_state.state import RoundState
from raytx.actors.runtime.queries.views import Before
from raytx.actors.runtime.steps import ledger
from raytx.actors.runtime.steps.ledger import Key, Row, RowState
from raytx.actors.runtime.steps.locks import LockRow
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.app_code.user_code import context_maker
from raytx.shared_policy.late_requests import LateRollback
from raytx.wire.messages import Command, Reply
from raytx.wire.step_names import StepKind

_ROLLED_BACK = RowState.ROLLED_BACK


class ServiceRound:
    """The stored ledger rows (`loaded`), and the round's changes to rows and state.

    `waiting` maps a step to the message that is waiting for the step's external call. `locks` has
    an entry for each step whose lock row has changed. The entry is the step's lock row from before
    the round. `stored_locks` has the lock rows to write, or None for one to delete, and
    `late_rollbacks` likewise has the next repeat of each step's rollback. `undone` has the
    rollbacks that have found something to undo.
    """

    def __init__(self, store: Store, keys: set[Key], now_ms: int) -> None:
        self.loaded = store.load(keys)
        self.changed: dict[Key, Row] = {}
        self.waiting: dict[Key, Work] = {}
        self.undone: list[Command] = []
        self.locks: Mapping[Key, LockRow | None] = {}
        self.stored_locks: dict[Key, LockRow | None] = {}
        self.late_rollbacks: dict[Key, LateRollback | None] = {}
        self.state = RoundState(
            store.value, store.sorted_keys, store.tables.key_length_max, store.scan
        )
        self.now_ms = now_ms
        self.new_context = context_maker()

    def before(self, store: Store) -> Before:
        """Return the rows and values that this round is about to overwrite."""
        rows = {key: self.loaded.get(key) for key in self.changed}
        holds = {key: row if row and row.is_open else None for key, row in rows.items()}
        return Before(store.values(self.state.writes), holds, dict(self.locks))

    def put(self, row: Row) -> None:
        self.changed[row.transaction, row.step] = row

    def wait(self, work: Work) -> None:
        self.waiting[work.command.transaction, work.command.step] = work

    def vote(self, command: Command, row: Row) -> Reply:
        self.changed[row.transaction, row.step] = row
        return ledger.vote(command, row)

    def acknowledge(self, command: Command, row: Row) -> Reply:
        key = (row.transaction, row.step)
        if row.state is _ROLLED_BACK and self._has_effect(key):
            self.undone.append(command)
        self.changed[key] = row
        return ledger.ack(command, row)

    def _has_effect(self, key: Key) -> bool:
        """Whether a rollback undoes anything. Without a row, it only leaves a tombstone."""
        row = self.changed.get(key) or self.loaded.get(key)
        return row is not None and row.step_kind is not StepKind.PIVOT
