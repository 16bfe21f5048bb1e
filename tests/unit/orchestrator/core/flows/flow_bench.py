"""A coordinator on a real log in memory, with services that the test scripts."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, cast

import pytest
from msgspec.structs import replace
from pydantic import BaseModel

from raytx import Event, Flow, Refused, SerializableService, Service, State
from raytx.app_code.cpu_limit import thread_limit
from raytx.definitions.definition import Definition, decode_plain, encode_plain
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, LogEvent, ReplyTo
from raytx.orchestrator.core.intake import Intake
from raytx.orchestrator.shard.tracing import ShardSpans
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.log_tables import MemoryLogTables
from raytx.wire.ids import PARTITIONS, partition_of
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import (
    ActKind,
    ActRequest,
    Command,
    Inquiry,
    Kind,
    OutcomeMessage,
    Reply,
    SignalRequest,
    Status,
    SubmitRequest,
)
from raytx.wire.records import FlowRecords, Record, StoredTransaction
from raytx.wire.step_names import BUILT_IN, UNDER_WAY

DAY_MS = 24 * 3_600_000
SCHEDULES = {"nightly": "any rule"}


class Number(BaseModel):
    n: int = 1


class Stock(Service):
    name = "stock"

    def prepare_take(self, state: State, request: Number) -> Number | Refused: ...
    def commit_take(self, state: State, request: Number, result: Number) -> None: ...
    def rollback_take(self, state: State, request: Number, result: Number) -> None: ...
    def perform_mail(self, state: State, request: Number) -> Number: ...


class Post(Stock):
    name = "post"


class Wallet(SerializableService):
    name = "wallet"

    def transact_add(self, state: State, request: Number) -> Number | Refused: ...


stock = Stock()
post = Post()
wallet = Wallet()
approval = Event("approval", Number)


def take(tx: Any, n: int = 1, **options: Any) -> Any:
    return tx.step(stock.prepare_take, Number(n=n), **options)


def ship(tx: Any, n: int = 1, **options: Any) -> Any:
    return tx.step(post.prepare_take, Number(n=n), **({"name": "ship"} | options))


def add(tx: Any, n: int = 1, **options: Any) -> Any:
    return tx.step(wallet.transact_add, Number(n=n), **options)


def flow_of(function: Callable[..., Any], **changes: Any) -> Flow:
    parts = {
        "name": "order",
        "input": Number,
        "services": [stock, post, wallet],
        "events": [approval],
    }
    return Flow(run=function, **(parts | changes))


def begin_as_earlier_release(patch: pytest.MonkeyPatch) -> None:
    """Give new transactions the rule for `Tx.now` from before data format 32."""
    new_begun = Intake._new_begun
    patch.setattr(
        Intake, "_new_begun", lambda *given: replace(new_begun(*given), advances_now=False)
    )


class FlowBench:
    """Carries out the core's effects until nothing is left to do.

    A service refuses a negative number, and echoes any other. Requests are numbered from 1.

    Attributes:
        silent: steps whose commands get no reply.
        failing: steps whose handlers raise.
        is_log_stopped: while true, records queue up instead of being stored.
        is_checked: whether the core checks its state after every call, which is slow for large
            states.
        sent: every command so far.
        records: every record that the log was asked to store.
        answers: the answers to callers, by request number.
        spans: set it to trace the flows.
    """

    def __init__(self, flow: Flow | Callable[..., Any], **options: Any) -> None:
        self.now_ms = 1_700_000_000_000
        self.options = {"open_max": 40, "limit": thread_limit()} | options
        self.log = LogStore(MemoryLogTables(Journal("log"), "run"), "run", 7 * DAY_MS)
        self.log.keys_kept_ms = DAY_MS
        self.silent: set[str] = set()
        self.failing: set[str] = set()
        self.other_flows: list[Flow] = []
        self.is_log_stopped = False
        self.is_checked = True
        self.sent: list[Command] = []
        self.records: list[Record] = []
        self.events: list[LogEvent] = []
        self.answers: dict[int, OutcomeMessage] = {}
        self.spans: ShardSpans | None = None
        self._number = 0
        self._incarnation = 0
        self.restart(flow)

    def restart(self, flow: Flow | Callable[..., Any] | None = None) -> None:
        """Crash the shard, and start its successor, perhaps with another definition."""
        if flow is not None:
            self.flow = flow if isinstance(flow, Definition) else flow_of(flow)
        sagas = {(one.name, one.version): one for one in (self.flow, *self.other_flows)}
        serializable = {"wallet", *getattr(self.flow, "databases", ())}
        self.core = Coordinator(sagas, serializable=serializable, **self.options)
        self._incarnation += 1
        self._queue: list[Record] = []
        partitions = list(range(PARTITIONS))
        self._sequence = 0
        decider = getattr(self.flow, "decider", "")
        request = TakeRequest(
            schema=1,
            shard=0,
            incarnation=str(self._incarnation),
            partitions=partitions,
            pid=1,
            deployment_run="run",
            after="",
            schedules=SCHEDULES,
            deciders=((self.flow.name, decider),) if decider else (),
        )
        taken = self.log.take(request, self.now_ms)
        self.core.in_doubt.deciders = taken.deciders
        self.core.in_doubt.loss_epoch = taken.loss_epoch
        epochs = dict(zip(partitions, taken.epochs, strict=True))
        self.core.receipts.loss_ms = taken.loss_ms
        self.core.repeats.loss_epoch = taken.loss_epoch
        self.core.repeats.deployment = taken.deployment
        self.core.repeats.is_hold_in_force = taken.holds_sales
        self.run(self.core.take_partitions(epochs, taken.open, self.now_ms))

    def submit(self, key: str = "k", n: int = 1, saga: str = "order", **fields: Any) -> int:
        caller = self._caller()
        request = SubmitRequest(
            caller.number, key, saga, encode_plain({"n": n}), duration_ms=0, **fields
        )
        if self.spans is not None:
            (request,) = self.spans.rooted([request])
        self.run(self.core.submit([(caller, request)], self.now_ms))
        return caller.number

    def lookup(self, key: str = "k") -> int:
        caller = self._caller()
        self.run(self.core.lookup(caller, key, "", self.now_ms))
        return caller.number

    def cancel(self, key: str = "k") -> int:
        caller = self._caller()
        self.run(self.core.cancel(caller, key, "", self.now_ms))
        return caller.number

    def signal(self, n: Any = 1, key: str = "k", **changes: Any) -> int:
        caller = self._caller()
        fields = {"event": "approval", "item": "", "body": encode_plain({"n": n})} | changes
        request = SignalRequest(caller.number, key, "", **fields)
        self.run(self.core.signal(caller, request, self.now_ms))
        return caller.number

    def act(
        self, kind: ActKind, step: str = "", served: tuple[str, ...] | None = None, key: str = "k"
    ) -> int:
        caller = self._caller()
        request = ActRequest(
            caller.number,
            kind,
            self.id(key),
            "operator",
            reason="",
            at_ms=caller.number,
            step=step,
            served=served,
        )
        self.run(self.core.act(caller, request, self.now_ms))
        return caller.number

    def inquire(self, step: str, execution: int = 0) -> str:
        """The kind of command that answers an inquiry; "" if none does."""
        inquiry = Inquiry(self.id(), step, epoch=1, execution=execution)
        command = self.core.answer_loaded(inquiry, self.stored(), 0)
        return command.kind.name if command else ""

    def wait(self, ms: int) -> None:
        """Let time pass in one jump, then poll for sleepers and serve the timers that follow."""
        self.now_ms += ms
        self.run(self.core.tick(self.now_ms))
        self.run(self.core.poll_sleepers(self.now_ms))

    def tick(self, ms: int) -> None:
        """Let time pass timer by timer, without a poll."""
        end_ms = self.now_ms + ms
        while (due_ms := self.core.next_due_ms) is not None and due_ms <= end_ms:
            self.now_ms = max(self.now_ms, due_ms)
            self.run(self.core.tick(self.now_ms))
        self.now_ms = end_ms

    def start_log(self) -> None:
        self.is_log_stopped = False
        self.run(Effects())

    def reply(self, command: Command, status: Status, **fields: Any) -> None:
        self.run(self.core.receive([_reply(command, status, **fields)], self.now_ms))

    def stored(self, key: str = "k") -> StoredTransaction | None:
        return cast(MemoryLogTables, self.log.tables).contents.by_key(key)

    def id(self, key: str = "k") -> str:
        return self.stored(key).begun.transaction

    def said(self, number: int) -> tuple[str, str] | None:
        answer = self.answers.get(number)
        return (answer.status.name, answer.code) if answer else None

    def steps(self, kind: Kind) -> list[str]:
        """The steps that were sent this kind of command, in order."""
        return [command.step for command in self.sent if command.kind is kind]

    def marks(self, key: str = "k") -> list[tuple[str, str]]:
        return [(parked.step, parked.code) for parked in self.stored(key).parked]

    def run(self, first: Effects) -> None:
        waiting = deque([first])
        while waiting:
            effects = waiting.popleft()
            core = self.core
            now_ms = self.now_ms
            if self.is_checked:
                core.check()
            if self.spans is not None:
                self.spans.applied(effects)
            self._observe(effects)
            self.answers |= {caller.number: outcome for caller, outcome in effects.outcomes}
            self.events += effects.log_events
            self._queue += effects.records
            commands = [one for queue in effects.commands.values() for one in queue]
            self.sent += commands
            if replies := [self._serve(one) for one in commands if not self._is_silent(one)]:
                if self.spans is not None:
                    self.spans.received(replies)
                waiting.append(core.receive(replies, now_ms))
            for lookup in effects.lookups:
                contents = cast(MemoryLogTables, self.log.tables).contents
                stored = contents.transactions.get(lookup.transaction) or self.stored(lookup.key)
                if lookup.is_brief and stored and stored.flow:
                    stored = replace(stored, flow=FlowRecords(wake_ms=stored.flow.wake_ms))
                stored = stored and self.log.last_loss().looked_up(stored)
                waiting.append(core.loaded(lookup, stored, now_ms))
            if effects.due is not None:
                waiting.append(core.wake(self.log.due(effects.due), now_ms))
            if self._queue and not self.is_log_stopped and not waiting:
                waiting.append(self._append())

    def _observe(self, effects: Effects) -> None:
        """Look at the effects before they are carried out."""

    def _is_silent(self, command: Command) -> bool:
        return command.step in self.silent

    def _serve(self, command: Command) -> Reply:
        if command.step in self.failing:
            return _reply(command, Status.ERROR, code="E_SERVICE_ERROR", message="KeyError: 'oops'")
        return _serve(command)

    def _append(self) -> Effects:
        records = self._queue
        self._queue = []
        self.records += records
        self._sequence += 1
        group = [EpochRecord(self.core.epochs[partition_of(r.transaction)], r) for r in records]
        request = AppendRequest(
            schema=1,
            shard=0,
            incarnation=str(self._incarnation),
            sequence=self._sequence,
            records=group,
        )
        (reply,) = self.log.append([request], self.now_ms)
        results = list(zip(records, reply.results, strict=True))
        if self.spans is not None:
            self.spans.appended(results)
        return self.core.appended(results, self.now_ms)

    def _caller(self) -> ReplyTo:
        self._number += 1
        return ReplyTo("client", self._number)


def _serve(command: Command) -> Reply:
    if command.kind is not Kind.PREPARE or command.operation == UNDER_WAY:
        return _reply(command, Status.ACK)
    if command.step_kind not in BUILT_IN and decode_plain(command.request)["n"] < 0:
        return _reply(command, Status.NO, code="NEGATIVE")
    return _reply(command, Status.YES, result=command.request)


def _reply(command: Command, status: Status, **fields: Any) -> Reply:
    head = command.transaction, command.step, command.kind, command.attempt
    return Reply(*head, status, execution=command.execution, **fields)
