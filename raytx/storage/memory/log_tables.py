"""The transaction log's tables in memory, without an index for searches."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raytx.errors import ErrorCode
from raytx.storage.log_rows import StoredAct, decode_record, digest_of_key, stored_act
from raytx.storage.memory.tables import Contents, MemoryTables
from raytx.storage.spent_keys import needs_row, spent_in, spent_row
from raytx.storage.tables import (
    BEFORE_SLEEPERS,
    Columns,
    LogChanges,
    LogMemory,
    LogTables,
    OpenTransaction,
    Owner,
    ShardProgress,
)
from raytx.wire.ids import oldest_id
from raytx.wire.log_messages import Pause, Pauses, SpentKey
from raytx.wire.records import (
    WAKE_CANCELLED,
    Act,
    Begun,
    FlowRecords,
    Parked,
    Staged,
    StoredTransaction,
    TransactionState,
    with_act,
)

# Looking up a state by its value here is faster than calling the enum.
_STATES: Final = {state.value: state for state in TransactionState}


class LogContents(Contents):
    """The log's data. Tables without a type of their own hold rows as in `LogChanges`."""

    def __init__(self) -> None:
        super().__init__()
        self.meta.update(base_sequence=1, last_record=0, watermark_ms=0, pauses_version=0)
        self.transactions: dict[str, StoredTransaction] = {}
        # Transaction ids by the digest of their key.
        self.keys: dict[bytes, str] = {}
        # The rows of `raytx_spent_keys`, by digest.
        self.spent_keys: dict[bytes, Columns] = {}
        self.lost_marks: set[str] = set()
        self.sleepers: dict[str, Columns] = {}
        self.acts: dict[int, StoredAct] = {}
        self.paused: dict[Columns, Pause] = {}
        self.owners: dict[int, Columns] = {}
        self.shards: dict[int, Columns] = {}
        self.stores: dict[str, Columns] = {}
        self.votes: dict[str, Columns] = {}
        # The sequence of each transaction's last record; see `OpenTransaction`.
        self._last_sequences: dict[str, int] = {}
        self._taken_sequences: dict[str, int] = {}

    @property
    def watermark_ms(self) -> int:
        return int(self.meta["watermark_ms"])

    @property
    def last_record(self) -> int:
        return int(self.meta["last_record"])

    def bound_to(self, keys: Sequence[str]) -> dict[str, str]:
        return {key: one.begun.transaction for key in keys if (one := self.by_key(key))}

    def spent(self, keys: Sequence[str]) -> dict[str, SpentKey]:
        rows = map(self.spent_keys.get, map(digest_of_key, keys)) if self.spent_keys else ()
        return spent_in([row for row in rows if row], keys)

    def undecided_sleepers(self, transactions: Sequence[str]) -> list[str]:
        return [
            stored.begun.transaction
            for stored in self.stored(transactions)
            if stored.flow
            and stored.flow.wake_ms not in (None, WAKE_CANCELLED)
            and not stored.flow.abandoned()
        ]

    def stored(
        self, transactions: Sequence[str], *, brief: bool = False
    ) -> list[StoredTransaction]:
        found = [self.transactions[txn] for txn in transactions if txn in self.transactions]
        return [
            replace(stored, flow=FlowRecords(wake_ms=stored.flow.wake_ms))
            if brief and stored.flow
            else stored
            for stored in found
        ]

    def sizes(self, transactions: Sequence[str], *, brief: bool = False) -> Counter[str]:
        found = self.stored(transactions, brief=brief)
        return Counter(
            {stored.begun.transaction: len(msgspec.msgpack.encode(stored)) for stored in found}
        )

    def close(self) -> None:
        """Do nothing; `LogLookups` requires this method, but there is nothing to release."""

    def by_key(self, key: str) -> StoredTransaction | None:
        return self.transactions.get(self.keys.get(digest_of_key(key), ""))

    def held(self) -> dict[str, StoredTransaction]:
        return {txn: stored for txn, stored in self.transactions.items() if _must_be_kept(stored)}

    def expired(self, watermark_ms: int) -> list[str]:
        end = oldest_id(watermark_ms)
        found = [
            txn
            for txn, stored in self.transactions.items()
            if txn < end and stored.ended_ms < watermark_ms and not _must_be_kept(stored)
        ]
        related = set(self._related(end)) if found else ()
        return [txn for txn in found if txn not in related]

    def _related(self, end: str) -> Iterator[str]:
        """Yield the parents and children of subflows that must be kept; see `CHILD_LINKS`."""
        for txn, stored in self.transactions.items():
            call = stored.begun.called_by
            if call and (parent := self.transactions.get(call.transaction)):
                if not parent.ended_ms:
                    yield txn
                if txn >= end:
                    yield call.transaction

    def opened(self, txn: str) -> OpenTransaction:
        found = OpenTransaction.of(self.transactions[txn], self._last_sequences[txn])
        found.taken_sequence = self._taken_sequences.get(txn, 0)
        return found

    def forget(self, purged: tuple[list[str], list[int]]) -> None:
        transactions, acts = purged
        for txn in transactions:
            stored = self.transactions.pop(txn)
            begun = stored.begun
            digest = digest_of_key(begun.key)
            if self.keys.get(digest) == txn:
                del self.keys[digest]
                if stored.decided and needs_row(begun):
                    code = stored.decided.code
                    self.spent_keys[digest] = spent_row(begun.key, begun.began_ms, code)
            self._last_sequences.pop(txn)
            self._taken_sequences.pop(txn, None)
        for number in acts:
            del self.acts[number]

    def write(self, changes: LogChanges) -> None:
        if changes.records or changes.flow_states or changes.due:
            self._write_records(changes)
        for recoveries, taken_sequence, txn in changes.recovered:
            self._update(txn, recoveries=recoveries)
            self._taken_sequences[txn] = taken_sequence
        for number, *_, data in changes.acts:
            self.acts[number] = stored_act(number, data)
        for flow, service, data in changes.paused:
            self.paused[flow, service] = msgspec.msgpack.decode(data, type=Pause)
        for key in changes.resumed:
            self.paused.pop(key, None)
        for row in changes.owners:
            self.owners[row[0]] = row
        for row in changes.shards:
            self.shards[row[0]] = row
        for row in changes.stores:
            self.stores[row[0]] = row
        self.lost_marks.update(mark for (mark,) in changes.lost_orders)
        self.votes.update((txn, (txn, bytes(data))) for txn, data in changes.voted)
        for (txn,) in changes.acknowledged:
            self.votes.pop(txn, None)

    def _write_records(self, changes: LogChanges) -> None:
        records: dict[int, Any] = {}
        for sequence, _, data, txn in changes.records:
            records[sequence] = decode_record(bytes(data)).record
            self._last_sequences[txn] = sequence
        for txn, *_, sequence in changes.begun:
            flow = FlowRecords() if records[sequence].may_sleep else None
            self.transactions[txn] = StoredTransaction(
                records[sequence], TransactionState.PREPARING, flow=flow
            )
        for digest, _, txn in changes.keys:
            self.keys[bytes(digest)] = txn
        for state, sequence, *_, txn in changes.committed + changes.aborted:
            self._update(txn, state=_STATES[state], decided=records[sequence])
        if changes.parkings:
            self._write_steps(changes, records)
        self._write_flows(changes, records)
        for state, _, ended_ms, txn in changes.ended:
            self._update(txn, state=_STATES[state], ended_ms=ended_ms, parked=[], waits=[])

    def _write_flows(self, changes: LogChanges, records: Mapping[int, Any]) -> None:
        for txn, sequence, _ in changes.flow_records:
            record = records[sequence]
            if flow := self.transactions[txn].flow:
                self._update(txn, flow=flow.extended([record]))
            elif type(record) is Staged and txn in self.transactions:
                self._update(txn, replacements=[*self.transactions[txn].replacements, record])
        for (txn,) in changes.woken:
            self.sleepers.pop(txn, None)
        for row in changes.slept:
            self.sleepers[row[0]] = row
        for wake_ms, txn in changes.due:
            self.sleepers[txn] = (*self.sleepers[txn][:-1], wake_ms)
        for *_, txn in changes.flow_states + changes.due:
            if flow := self.transactions[txn].flow:
                wake_ms = self.sleepers[txn][-1] if txn in self.sleepers else None
                records_now = replace(flow, wake_ms=wake_ms)
                self.transactions[txn] = self.transactions[txn].with_records(records_now)

    def _write_steps(self, changes: LogChanges, records: Mapping[int, Any]) -> None:
        for txn, sequence in changes.parkings:
            record = records[sequence]
            if type(record) is Parked and record.is_wait:
                self._set_step(txn, "waits", record.step, [record] if record.message else [])
            elif type(record) is not Act:
                code = record.code if type(record) is Parked else ""
                self._set_step(txn, "parked", record.step, [record] if code else [])
                if code == ErrorCode.FAILOVER:
                    self._update(txn, predates_loss=True)
            elif txn in self.transactions:
                self.transactions[txn] = with_act(self.transactions[txn], record)
        for txn, step, sequence, _ in sorted(changes.resolutions, key=lambda row: row[2]):
            self._set_step(txn, "resolved", step, [records[sequence]])
        for txn, step in changes.settled:
            self._set_step(txn, "resolved", step, [])

    def _set_step(self, txn: str, field: str, step: str, records: list[Any]) -> None:
        before = getattr(self.transactions.get(txn), field, ())
        self._update(txn, **{field: [parked for parked in before if parked.step != step] + records})

    def _update(self, txn: str, **fields: Any) -> None:
        if stored := self.transactions.get(txn):
            self.transactions[txn] = replace(stored, **fields)


class MemoryLogTables(MemoryTables[LogContents], LogTables):
    _CONTENTS = LogContents

    def recover(self) -> LogMemory:
        contents = self.contents
        held = sorted(item for item in contents.held().items() if item[0] not in contents.sleepers)
        return LogMemory(
            {txn: contents.opened(txn) for txn, stored in held if not stored.ended_ms},
            {txn: contents.opened(txn) for txn, stored in held if stored.ended_ms},
            {key: Owner(*row[1:]) for key, row in contents.owners.items()},
            {key: ShardProgress(*row[1:]) for key, row in contents.shards.items()},
            {key: row[1:] for key, row in contents.stores.items()},
            Pauses(
                self.meta("pauses_version"), [pause for _, pause in sorted(contents.paused.items())]
            ),
            max(contents.acts, default=0),
        )

    def bound_to(self, keys: Sequence[str]) -> dict[str, str]:
        return self.contents.bound_to(keys)

    def spent(self, keys: Sequence[str]) -> dict[str, SpentKey]:
        return self.contents.spent(keys)

    def stored(self, transactions: Sequence[str]) -> list[StoredTransaction]:
        return self.contents.stored(transactions)

    def sizes(self, transactions: Sequence[str]) -> Counter[str]:
        return self.contents.sizes(transactions)

    def begun_records(self, transactions: Sequence[str]) -> list[Begun]:
        return [stored.begun for stored in self.stored(transactions)]

    def sleepers(self, transactions: Sequence[str]) -> list[Columns]:
        rows = filter(None, map(self.contents.sleepers.get, transactions))
        return [(flow, wake_ms, txn, stage) for txn, _, flow, _, stage, _, wake_ms in rows]

    def due(
        self,
        partitions: Collection[int],
        flow: str,
        now_ms: int,
        limit: int,
        after: tuple[int, str] = BEFORE_SLEEPERS,
    ) -> list[Columns]:
        found = sorted(
            (wake_ms, txn, stage)
            for txn, partition, name, _, stage, _, wake_ms in self.contents.sleepers.values()
            if partition in partitions
            and name == flow
            and wake_ms <= now_ms
            and (wake_ms, txn) > after
        )
        return list(found[:limit])

    def first_wakes(self) -> dict[str, int]:
        rows = self.contents.sleepers.values()
        wakes = ((flow, wake_ms) for _, _, flow, *_, wake_ms in rows)
        return dict(sorted(wakes, reverse=True))

    def oldest_sleeper(self, flow: str, version: int, start: str = "") -> str | None:
        rows = self.contents.sleepers.items()
        ids = (
            txn
            for txn, (_, _, its_flow, its_version, *_) in rows
            if its_flow == flow and its_version == version
        )
        return min((txn for txn in ids if txn >= start), default=None)

    def count_sleepers(self) -> dict[tuple[str, int], int]:
        rows = self.contents.sleepers.values()
        return dict(Counter((flow, version) for _, _, flow, version, *_ in rows))

    def lost_marks(self) -> set[str]:
        return set(self.contents.lost_marks)

    def vote_rows(self) -> list[Columns]:
        return list(self.contents.votes.values())

    def acts_of(self, transactions: Sequence[str]) -> list[Act]:
        return [
            act.act for act in self.contents.acts.values() if act.act.transaction in transactions
        ]

    def purge(
        self, watermark_ms: int, acts_before_ms: int, limit: int, exempt: Collection[str]
    ) -> int:
        expired = sorted(set(self.contents.expired(watermark_ms)).difference(exempt))[:limit]
        older = list(self.contents.acts.values())[:-1]
        self._purged = expired, [act.number for act in older if act.stored_ms < acts_before_ms]
        return len(expired)


def _must_be_kept(transaction: StoredTransaction) -> bool:
    if transaction.resolved and any(resolution.awaited for resolution in transaction.resolved):
        return True
    return not transaction.ended_ms
