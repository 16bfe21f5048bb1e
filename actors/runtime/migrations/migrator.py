"""Brings a service's store up to date with its `state_migrations`, before the service serves.

A migration changes only the state and the held values. The stored requests and results of open
transactions stay as they are.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any, Final

from msgspec.structs import replace

from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.migrations import migration_identity, state_migrations
from raytx.actors.runtime.migrations.held_values import HeldValues
from raytx.actors.runtime.migrations.state_migrations import StateMigration
from raytx.actors.runtime.rounds.round_runner import RoundRunner, run_round
from raytx.actors.runtime.service_kinds import runner_of
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.locks import LockRow
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store, lock_columns
from raytx.errors import DefiniteError, ErrorCode
from raytx.rpc.transport import RETRY_S, RemoteOwners, call_until_answered
from raytx.storage.sqlite.scratch import ScratchStore
from raytx.storage.tables import ALL_ROWS, STATE_MIGRATIONS, Columns, ServiceChanges, StoreFullError
from raytx.storage.writer_thread import Writer
from raytx.telemetry.event_log import log_event
from raytx.wire.ids import partition_of
from raytx.wire.messages import (
    EXECUTIONS_PER_WAKE,
    Command,
    CommandBundle,
    Inquiry,
    Kind,
    LockTerms,
    Position,
    first_execution,
)
from raytx.wire.records import NO_PART, FlowRecords
from raytx.wire.step_names import StepKind

LOG_EVERY_S: Final = 5.0
HOLDERS_PER_CALL: Final = 500
# A wait for the deciders is reported once the shards have been asked this often.
QUIET_ROUNDS: Final = 20


def migration_record(service: Any, stored: str | None = None) -> str | None:
    """Return the meta value `STATE_MIGRATIONS` of a store once it is up to date with a service.

    After a rollback, the record keeps the later migrations, so that they never run twice.
    """
    listed = migration_identity.identities_of(service.state_migrations)
    applied = [*listed, *migration_identity.decode_identities(stored)[len(listed) :]]
    return migration_identity.encode_identities(applied) if applied else None


class Migrator:
    """Migrates one store. `report` receives the progress, from any thread."""

    def __init__(
        self,
        service: Any,
        store: Store,
        writer: Writer,
        owner: RemoteOwners,
        report: Callable[[str], None],
    ) -> None:
        self._service = service
        self._store = store
        self._writer = writer
        self._owner = owner
        self._report = report
        self._log_due_s = 0.0

    async def migrate(self, pending: Sequence[StateMigration], now_ms: int) -> Store:
        """Apply the migrations, and return a new `Store` whose caches have no old values.

        If none is pending, only the record of the applied ones is brought up to date.
        """
        if pending:
            await self._settle_lock_rows(now_ms)
        held = HeldValues(await self._live_holds() if pending else ())
        await self._writer.result(partial(self._replace_state, pending, held))
        return await self._writer.result(partial(Store, self._store.tables))

    async def _settle_lock_rows(self, now_ms: int) -> None:
        runner = await self._writer.result(
            partial(runner_of, self._service, self._service.bound, self._store)
        )
        # Lock rows from when the service was serializable would otherwise outlast the migration,
        # and later write their old form into the new state.
        await self._writer.result(runner.check_kind)
        redo = await self._owner.redo(self._service.name, self._store.tables.epoch)
        if isinstance(runner, SerializableRunner):
            retention = Retention(redo.watermark_ms, frozenset(redo.exempt))
            await self._finish_locking_steps(runner, retention, now_ms)
            await self._run(runner, runner.commits_of(redo), retention, now_ms)
        else:
            await self._writer.result(partial(runner.check_applied, redo))

    async def _live_holds(self) -> list[LockRow]:
        """Return the stored rows of the holds that may commit. The others await their rollback."""
        stored = await self._writer.result(partial(self._store.stored_lock_rows, None))
        rows = [lock for lock in stored if lock.row.step_kind is StepKind.HOLD]
        ids = [lock.row.transaction for lock in rows if lock.is_hold]
        aborted = set[str]()
        for start in range(0, len(ids), HOLDERS_PER_CALL):
            ask = partial(self._owner.aborted, ids[start : start + HOLDERS_PER_CALL])
            aborted.update(await call_until_answered(ask))
        return [lock for lock in rows if lock.row.transaction not in aborted]

    async def _finish_locking_steps(
        self, runner: RoundRunner, retention: Retention, now_ms: int
    ) -> None:
        """Apply the decided lock rows, turn logged parts into holds, and drop the other rows.

        A committed transaction's `transact_` steps thus take effect before the migration, whereas
        the dropped steps run again on the migrated state.
        """
        inquiries = list(runner.still_open(runner.open_keys(ALL_ROWS)).values())
        if not inquiries:
            return
        load = partial(self._owner.flows, sorted({inquiry.transaction for inquiry in inquiries}))
        await self._await_new_owners(inquiries, await call_until_answered(load))
        await self._await_deciders(inquiries)
        # Until they were fenced, the shards could still log a decision or a part.
        position = await call_until_answered(self._owner.position)
        flows = await call_until_answered(load)
        works = [Work(command, "") for command in _decisions(inquiries, position, flows)]
        await self._run(runner, works, retention, now_ms)

    async def _run(
        self, runner: RoundRunner, works: list[Work], retention: Retention, now_ms: int
    ) -> None:
        await self._writer.result(partial(run_round, runner, self._store, works, retention, now_ms))

    async def _await_new_owners(
        self, inquiries: Sequence[Inquiry], flows: Mapping[str, FlowRecords]
    ) -> None:
        """Wait until the shards that received these votes are fenced, and so cannot commit them."""
        newest: dict[int, int] = {}
        for inquiry in inquiries:
            partition = partition_of(inquiry.transaction)
            # Many wakes carry over into the epoch's bits. If the flow has woken again since its
            # vote, the result is too low, but the execution is over anyway.
            wakes = len(flows[inquiry.transaction].wakes) if inquiry.transaction in flows else 0
            execution = inquiry.execution - wakes * EXECUTIONS_PER_WAKE
            newest[partition] = max(newest.get(partition, 0), execution)
        for partition, execution in newest.items():
            ask = partial(self._owner.epoch_of, partition)
            while first_execution(await call_until_answered(ask)) <= execution:  # noqa: ASYNC110 - another process takes the partition
                await asyncio.sleep(RETRY_S)

    async def _await_deciders(self, inquiries: Sequence[Inquiry]) -> None:
        """Wait until the log has every decision that a database with `commits_last` has stored."""
        waiting = {inquiry.transaction: inquiry for inquiry in inquiries}
        position = await call_until_answered(self._owner.position)
        aborted = await call_until_answered(partial(self._owner.aborted, list(waiting)))
        for transaction in (*aborted, *(commit.transaction for commit in position.committing)):
            waiting.pop(transaction, None)
        for round_number in count():
            if not waiting:
                return
            if round_number:
                await asyncio.sleep(RETRY_S)
            if round_number == QUIET_ROUNDS:
                self._report(
                    f"waiting to migrate its state until it is known whether {min(waiting)} has "
                    "committed in a database with `commits_last`. That needs the database, and a "
                    "start without --paused"
                )
            answers = await call_until_answered(partial(self._ask_owners, waiting.values()))
            for answer in answers:
                for transaction in answer.past_deciders:
                    waiting.pop(transaction, None)

    async def _ask_owners(self, inquiries: Iterable[Inquiry]) -> list[CommandBundle]:
        """Only the current owner of a partition answers an inquiry with the current epoch."""
        epochs: dict[int, int] = {}
        current = []
        for inquiry in inquiries:
            partition = partition_of(inquiry.transaction)
            if partition not in epochs:
                epochs[partition] = await self._owner.epoch_of(partition)
            current.append(replace(inquiry, epoch=epochs[partition], is_migrating=True))
        return await self._owner.ask(current)

    def _replace_state(self, pending: Sequence[StateMigration], held: HeldValues) -> None:
        store = self._store
        tables = self._store.tables
        name = self._service.name
        meta = (
            STATE_MIGRATIONS,
            migration_record(self._service, tables.meta(STATE_MIGRATIONS)) or "[]",
        )
        try:
            if not pending or not (held.rows or tables.keys_from("", 1)):
                tables.begin()
                tables.write(ServiceChanges(meta=[meta]))
                tables.commit()
                return
            items = store.scan_for_query("", None, ALL_ROWS, reverse=False)
            with state_migrations.migrated_copy(
                name, pending, items, tables.key_length_max, self._note, held=held
            ) as scratch:
                holds = list(map(lock_columns, held.rows))
                tables.replace_state(partial(self._rows, scratch), meta, holds)
        except StoreFullError as error:
            tables.rollback()
            if not pending:
                return
            raise DefiniteError(
                ErrorCode.DATA_DIR,
                f"service {name!r}: the disk is too full to migrate its state, which is unchanged: "
                "make room for twice the state's size, and start again",
            ) from error
        log_event(
            "migrated",
            service=name,
            message=f"its state: {', '.join(map(migration_identity.name_of, pending))}",
        )

    def _rows(self, scratch: ScratchStore) -> Iterator[Columns]:
        total = scratch.value("SELECT count(*) FROM state")
        for number, row in enumerate(scratch.stream("SELECT * FROM state ORDER BY key")):
            if number % state_migrations.PROGRESS_EVERY == 0:
                self._note(f"{number:,} of {total:,} keys are written")
            yield row

    def _note(self, text: str) -> None:
        self._report(f"migrating its state: {text}")
        if (now_s := time.monotonic()) >= self._log_due_s:
            self._log_due_s = now_s + LOG_EVERY_S
            log_event("migrating", service=self._service.name, message=text)


def _decisions(
    inquiries: Sequence[Inquiry], position: Position, flows: Mapping[str, FlowRecords]
) -> Iterator[Command]:
    """Yield the commits first, so that no rollback voids a decided entry that is behind it."""
    committed = {commit.transaction: commit.execution for commit in position.committing}
    for inquiry in sorted(inquiries, key=lambda inquiry: inquiry.transaction not in committed):
        decided = committed.get(inquiry.transaction, 0)
        kind, execution = (Kind.COMMIT, decided) if decided else (Kind.ROLLBACK, inquiry.execution)
        held = flows[inquiry.transaction].held_part if inquiry.transaction in flows else NO_PART
        yield Command(
            inquiry.transaction,
            inquiry.step,
            kind,
            attempt=0,
            epoch=inquiry.epoch,
            operation="",
            execution=execution,
            locks=LockTerms(held=held.execution, unsettled=held.unsettled),
        )
