"""A simulated shard: the production coordinator, whose effects are carried out by messages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

import msgspec

from raytx.orchestrator.core.circuit_breaker import BreakerPolicy
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, Lookup, ReplyTo
from raytx.orchestrator.core.fencing import Ownership, UnknownTransactions, ownership_of
from raytx.orchestrator.core.flow_control import FlowControlPolicy
from raytx.orchestrator.core.ids import began_ms_of, partition_of, partition_of_key
from raytx.orchestrator.core.messages import (
    SCHEMA_VERSION,
    ClientBatch,
    Command,
    CommandBatch,
    Inquiry,
    OutcomeBatch,
    OutcomeMessage,
    OutcomeStatus,
    Reply,
    ReplyBatch,
    Status,
)
from raytx.orchestrator.core.records import (
    RECORD_SCHEMA,
    AppendReply,
    AppendRequest,
    AppendResult,
    AppendStatus,
    Decided,
    Decision,
    Ended,
    EpochRecord,
    Parked,
    Record,
    StoredTransaction,
    TakeReply,
    TakeRequest,
    encode,
)
from raytx.orchestrator.testing.simulation.process import (
    AGAIN_MS,
    AGAIN_MS_MAX,
    Message,
    SimulatedProcess,
)

if TYPE_CHECKING:
    from raytx.orchestrator.core.transaction import Transaction
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster

_CLIENTS = msgspec.msgpack.Decoder(ClientBatch)
_REPLIES = msgspec.msgpack.Decoder(ReplyBatch)
_INQUIRIES = msgspec.msgpack.Decoder(list[Inquiry])
_TAKEN = msgspec.msgpack.Decoder(TakeReply)
_APPENDED = msgspec.msgpack.Decoder(AppendReply)
_ENCODER = msgspec.msgpack.Encoder()
# Short, since a schedule lasts seconds.
BREAKER_SILENT_MS = 500
# How long an Ended record waits for other records to be appended with.
LAZY_MS = 50


class SimulatedShard(SimulatedProcess):
    """One incarnation of a shard."""

    def __init__(self, cluster: SimulatedCluster, role: str, number: int, index: int) -> None:
        super().__init__(cluster, role, number)
        self.index = index
        self.serving = False
        self._run = cluster.run
        # The wall clock is read only once, at the start.
        self._clock_ms = cluster.wall_ms - cluster.now_ms
        self._due_ms = 0
        self._sequence = 0
        self._queue: list[Record] = []
        self._appending = False
        self._underway: list[Record] = []
        self._lazy = False
        self._exempt: list[str] = []
        self._checking: set[int] = set()
        self._unknown = UnknownTransactions()
        # The newest command of every step, with its service.
        self._sent: dict[tuple[str, str], tuple[str, Command]] = {}
        # Steps that services have reported to be working on.
        self.working: set[tuple[str, str]] = set()
        # Transactions that were undecided after their deadline when the shard took them.
        self._overdue: set[str] = set()

    @property
    def now_ms(self) -> int:
        """Unix ms; never goes back within one process."""
        return self._clock_ms + self.cluster.now_ms

    @property
    def open(self) -> Collection[Transaction]:
        """The transactions that it holds."""
        return self._table.by_id.values()

    @property
    def appending(self) -> Sequence[Record]:
        """Records whose append is not answered yet."""
        return self._underway

    @property
    def unlogged(self) -> Sequence[Record]:
        """Records that the log has not confirmed."""
        return [*self._underway, *self._queue]

    def boot(self) -> None:
        """Take the partitions."""
        self.core = Coordinator(
            self.cluster.sagas,
            open_max=1_000,
            quarantine_after=1_000,
            flow_control=FlowControlPolicy(
                breaker=BreakerPolicy(self.cluster.options.breaker_failures, BREAKER_SILENT_MS)
            ),
        )
        # The coverage reads these, and nothing changes them.
        self._table = self.core._open  # noqa: SLF001
        self.partitions = [
            p for p in self.cluster.partitions if p % self.cluster.shards == self.index
        ]
        request = encode(
            TakeRequest(RECORD_SCHEMA, self.index, self.name, self.partitions, 1, self._run)
        )
        self.call("log", "take", lambda: request, self._taken)

    def _taken(self, payload: bytes) -> None:
        taken = _TAKEN.decode(payload)
        if self.partitions and not taken.epochs:
            self.cluster.end(self, "of another run")
        self.core.watermark_ms, self._exempt = taken.watermark_ms, taken.exempt
        self.core.pause(taken.pauses, self.now_ms)
        self.serving = True
        self._overdue = {
            t.begun.transaction
            for t in taken.open
            if t.decided is None and t.begun.deadline_ms <= self.now_ms
        }
        self._apply(
            self.core.take_partitions(
                dict(zip(self.partitions, taken.epochs, strict=True)), taken.open, self.now_ms
            )
        )

    def on_exchange(self, message: Message) -> None:
        """Handle a `ClientBatch`."""
        batch = _CLIENTS.decode(message.body)
        if not self.serving:
            self.cluster.coverage.asked_early([request.key for request in batch.submits])
            # The caller repeats its request.
            return
        if any(partition_of_key(request.key) not in self.core.epochs for request in batch.submits):
            self.cluster.coverage.asked_wrongly()
        if batch.submits:
            self._apply(
                self.core.submit(
                    [(ReplyTo(batch.client, r.number), r) for r in batch.submits], self.now_ms
                )
            )
        for request in batch.cancels:
            self.cluster.coverage.cancelling(self._table.by_key.get(request.key))
            self._apply(
                self.core.cancel(
                    ReplyTo(batch.client, request.number),
                    request.key,
                    request.transaction,
                    self.now_ms,
                )
            )
        for act in batch.acts:
            self._apply(self.core.act(ReplyTo(batch.client, act.number), act, self.now_ms))

    def on_learn(self, message: Message) -> None:
        """Read what is paused, after that has changed."""
        del message
        self._learn()

    def _learn(self) -> None:
        self.call(
            "log",
            "pauses",
            lambda: None,
            lambda pauses: self._apply(self.core.pause(pauses, self.now_ms)),
        )

    def on_replies(self, message: Message) -> None:
        """Handle a `ReplyBatch` of a participant."""
        if self.serving:
            replies = _REPLIES.decode(message.body).replies
            for reply in replies:
                self._note_progress(reply)
                txn = self._table.by_id.get(reply.transaction)
                if txn is not None:
                    self.cluster.coverage.answered(txn, reply)
            self._apply(self.core.receive(replies, self.now_ms))

    def _note_progress(self, reply: Reply) -> None:
        """Remember steps that a service works on; they are sent again if it dies."""
        key = (reply.transaction, reply.step)
        if reply.status is Status.WORKING:
            self.working.add(key)
        elif self.working:
            self.working.discard(key)

    def reconnected(self, service: str) -> None:
        """Send again what a service worked on before it was restarted."""
        lost = [self._sent[key][1] for key in sorted(self.working) if self._sent[key][0] == service]
        self.working.difference_update({(command.transaction, command.step) for command in lost})
        if lost:
            self._send(service, lost)

    def on_inquire(self, message: Message) -> None:
        """Answer a participant that has prepared steps without a decision."""
        if not self.serving:
            self.cluster.coverage.asked_early(())
            return
        inquiries = _INQUIRIES.decode(message.body)
        mine = [
            i for i in inquiries if i.epoch <= self.core.epochs.get(partition_of(i.transaction), 0)
        ]
        for inquiry in inquiries:
            if inquiry not in mine:
                self.cluster.coverage.asked_above_its_epoch()
                self._check_owner(partition_of(inquiry.transaction))
        commands, absent = self.core.inquire(mine)
        if commands:
            self.answer(message, _ENCODER.encode(commands))
        for inquiry in absent:
            self._settle(message, inquiry)

    def _settle(self, message: Message, inquiry: Inquiry) -> None:
        def loaded(stored: StoredTransaction | None) -> None:
            # A zombie may hold a transaction that its successor has settled and the log has purged.
            # What is held at the end is checked then.
            forgotten = began_ms_of(inquiry.transaction) < self.core.watermark_ms
            if (
                stored is None
                and not forgotten
                and self._unknown.still_unknown(inquiry, self.now_ms)
            ):
                self.cluster.violation(
                    "D",
                    f"{message.source.role} holds {inquiry.transaction}, which is not in the log",
                )
            elif stored is not None and stored.decided is not None:
                self.answer(
                    message,
                    _ENCODER.encode([self.core.command_for(inquiry, stored.decided.decision)]),
                )

        self.call("log", "load", lambda: ("", inquiry.transaction), loaded)

    def _apply(self, effects: Effects) -> None:
        if effects.records:
            self._check_records(effects.records)
            self._queue.extend(effects.records)
            self._append()
        for service, commands in effects.commands.items():
            self._send(service, commands)
        if effects.outcomes:
            self._return_outcomes(effects.outcomes)
        for lookup in effects.lookups:
            self._load(lookup)
        for partition in sorted(effects.fenced):
            self._check_owner(partition)
        self._set_timer()

    def _send(self, service: str, commands: list[Command]) -> None:
        incarnation = self.name.partition("/")[2]
        batch = CommandBatch(
            SCHEMA_VERSION, self.role, incarnation, commands, self.core.watermark_ms, self._exempt
        )
        self._sent.update(
            {(command.transaction, command.step): (service, command) for command in commands}
        )
        self.mail(service, "commands", encode(batch))
        self.cluster.coverage.commanded(commands)

    def _return_outcomes(self, outcomes: Sequence[tuple[ReplyTo, OutcomeMessage]]) -> None:
        for reply_to, outcome in outcomes:
            if outcome.status in (OutcomeStatus.COMMITTED, OutcomeStatus.ABORTED):
                self._check_durable(outcome)
            client = self.cluster.processes.get(reply_to.peer)
            if client is not None:
                self.mail(client, "outcomes", encode(OutcomeBatch(SCHEMA_VERSION, [outcome])))

    def _check_durable(self, outcome: OutcomeMessage) -> None:
        decided = self.cluster.decisions.get(outcome.transaction)
        committed = outcome.status is OutcomeStatus.COMMITTED
        if decided is None or (decided.decision is Decision.COMMIT) is not committed:
            self.cluster.violation(
                "K",
                f"a caller gets {outcome.status.name} of {outcome.transaction}, but the durable "
                f"decision is {decided.decision.name if decided else 'missing'}",
            )

    def _check_records(self, records: Sequence[Record]) -> None:
        for record in records:
            if isinstance(record, Parked) and not record.is_wait:
                self.cluster.parked.add((record.transaction, record.step))
            elif (
                isinstance(record, Decided)
                and record.decision is Decision.COMMIT
                and record.transaction in self._overdue
            ):
                self.cluster.violation(
                    "L", f"{record.transaction} was undecided after its deadline, and is committed"
                )

    def _load(self, lookup: Lookup) -> None:
        def loaded(stored: StoredTransaction | None) -> None:
            self._apply(self.core.loaded(lookup, stored, self.now_ms))

        self.call("log", "load", lambda: (lookup.key, lookup.transaction), loaded)

    def _append(self) -> None:
        if self._appending or not self._queue:
            return
        if all(isinstance(record, Ended) for record in self._queue):
            if not self._lazy:
                self._lazy = True
                self.after(LAZY_MS, self._append_now)
            return
        self._append_now()

    def _append_now(self) -> None:
        self._lazy = False
        if self._appending or not self._queue:
            return
        queue, self._queue = self._queue, []
        batch = [record for record in queue if partition_of(record.transaction) in self.core.epochs]
        gone = [
            (record, AppendResult(AppendStatus.FENCED)) for record in queue if record not in batch
        ]
        records = [
            EpochRecord(self.core.epochs[partition_of(record.transaction)], record)
            for record in batch
        ]
        self._appending, self._underway = True, batch
        sequence = self._sequence

        def request() -> bytes:
            self._sequence += 1
            return encode(
                AppendRequest(RECORD_SCHEMA, self.index, self.name, self._sequence, records)
            )

        def appended(payload: bytes) -> None:
            reply = _APPENDED.decode(payload)
            if reply.dropped:
                self._append_until_answered(request, appended)
                return
            self._appending, self._underway = False, []
            if self._sequence > sequence + 1:
                self.cluster.coverage.appended_again(
                    zip(batch, reply.results, strict=True), self._table.by_id, self.now_ms
                )
            self.core.watermark_ms, self._exempt = (
                max(self.core.watermark_ms, reply.watermark_ms),
                reply.exempt,
            )
            if reply.pauses > self.core.pauses.version:
                self._learn()
            self._apply(
                self.core.appended([*zip(batch, reply.results, strict=True), *gone], self.now_ms)
            )
            self._append()

        self._append_until_answered(request, appended)

    def _append_until_answered(
        self,
        request: Callable[[], bytes],
        appended: Callable[[bytes], None],
        again_ms: int = AGAIN_MS,
    ) -> None:
        """Repeat an append; only the answer to the newest attempt counts, as in production.

        The answers may differ at a key that the log has just forgotten.
        """
        number = self.call("log", "append", request, appended, again=False)

        def repeat() -> None:
            if number in self._calls:
                self.forget_call(number)
                self._append_until_answered(request, appended, min(again_ms * 2, 2 * AGAIN_MS_MAX))

        self.after(again_ms, repeat)

    def _check_owner(self, partition: int) -> None:
        if partition in self._checking:
            return
        self._checking.add(partition)

        def owned(owner: tuple[int, int, str]) -> None:
            self._checking.discard(partition)
            epoch = self.core.epochs.get(partition, 0)
            ownership = ownership_of(owner, shard=self.index, incarnation=self.name, epoch=epoch)
            if ownership is Ownership.STALE:
                self.cluster.end(self, "superseded")
            elif ownership is Ownership.MOVED:
                self._apply(self.core.drop_partitions([partition], self.now_ms))

        self.call("log", "owner", lambda: partition, owned)

    def _set_timer(self) -> None:
        due_ms = self.core.next_due_ms
        if due_ms is None or (self._due_ms and self._due_ms <= due_ms):
            return
        self._due_ms = due_ms
        self.after(max(due_ms - self.now_ms, 0), lambda: self._tick(due_ms))

    def _tick(self, due_ms: int) -> None:
        if self._due_ms != due_ms:
            # An earlier timer was set meanwhile.
            return
        self._due_ms = 0
        self._apply(self.core.tick(self.now_ms))
