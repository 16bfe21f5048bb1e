"""Drives one participant with messages, as a shard would, and watches every handler call."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec
from pydantic import BaseModel

from raytx.actors.runtime.local import LocalService
from raytx.orchestrator.core.ids import make_id
from raytx.orchestrator.core.messages import (
    ALL_EXECUTIONS,
    SCHEMA_VERSION,
    Command,
    CommandBatch,
    Kind,
    Reply,
    ReplyBatch,
    Status,
)
from raytx.orchestrator.core.records import encode
from raytx.orchestrator.core.saga import decode_plain, encode_plain
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.runtime.participant import HandlerCall, LocalParticipant, Participant
from raytx.orchestrator.storage.memory.journal import Journal
from raytx.orchestrator.testing.contract.report import Rule, Verdicts, differences, short
from raytx.orchestrator.testing.contract.side_effects import HiddenStateCheck, NondeterminismCheck
from raytx.orchestrator.values.codec import codec_of

if TYPE_CHECKING:
    from raytx.actors.runtime.operation import BoundService
    from raytx.orchestrator.testing.scratch_database import ScratchDatabase

BEGAN_MS = 1_700_000_000_000
_REPLIES = msgspec.msgpack.Decoder(ReplyBatch)
_NOTHING_DONE = frozenset({Status.NO, Status.NOT_YET, Status.ERROR, Status.VIOLATION})


class Sample(NamedTuple):
    operation: str
    prepares: bool
    request: bytes


class Message(NamedTuple):
    """A message about the step of a transaction, which has a small number for a name."""

    kind: Kind
    number: int
    sample: Sample
    # Only where a transaction has several steps of one operation
    step: str = ""

    def __str__(self) -> str:
        request = (
            f" {short(decode_plain(self.sample.request))}"
            if self.kind in (Kind.PREPARE, Kind.PERFORM)
            else ""
        )
        return f"{self.number}: {self.kind.name.lower()} {self.sample.operation}{request}"


class SideEffectCheck:
    """Checks what handlers use and change outside the state, except `ignored` attributes."""

    def __init__(self, service: Participant, verdicts: Verdicts, ignored: Collection[str]) -> None:
        self.verdicts = verdicts
        # The service's operations are frozen, and slow to compare
        self._attributes = HiddenStateCheck(service, {*ignored, "_bound"})
        self._nondeterminism = NondeterminismCheck()

    def watch(self, call: HandlerCall, run: Callable[[], Any], sent: Sequence[str]) -> Any:
        """Call a handler, and check its side effects."""
        given = _encoded(call)
        try:
            returned = self._nondeterminism.run(run)
        finally:
            self._check_call(call, given, sent)
            self.check_attributes(
                f"{call.part}_{call.operation}", call.operation, call.request, sent
            )
        # Nobody reads the answer to a query back
        if isinstance(returned, BaseModel) and call.part != "query":
            self._check_encoding(returned, "result", call, sent)
        return returned

    def check_attributes(
        self, handler: str, operation: str, request: Any, sent: Sequence[str]
    ) -> None:
        changed = self._attributes.changed()
        names = ", ".join(f"self.{name}" for name in changed)
        problem = (
            f"{handler} changed {names}: only the state is stored and rolled back "
            "(exempt a client with --ignore-attribute, or ignore_attributes=)"
        )
        self.verdicts.expect(
            Rule.KEEPS_NOTHING, not changed, operation, problem, request=request, sent=sent
        )

    def _check_call(self, call: HandlerCall, given: tuple[bytes, ...], sent: Sequence[str]) -> None:
        handler = f"{call.part}_{call.operation}"
        self.verdicts.expect(
            Rule.READ_ONLY,
            _encoded(call) == given,
            call.operation,
            f"{handler} changed its request or result",
            request=decode_plain(given[0]),
            sent=sent,
        )
        used = self._nondeterminism.take()
        problem = f"{handler} used {used[0] if used else ''}: a replay would get another value"
        self.verdicts.expect(
            Rule.REPLAYS, not used, call.operation, problem, request=call.request, sent=sent
        )
        self._check_encoding(call.request, "request", call, sent)

    def _check_encoding(
        self, model: BaseModel, what: str, call: HandlerCall, sent: Sequence[str]
    ) -> None:
        problem = codec_problem(model)
        self.verdicts.expect(
            Rule.CODEC,
            not problem,
            call.operation,
            f"the {what} of {call.part}_{call.operation} {problem}",
            request=call.request,
            sent=sent,
        )


class ContractHarness:
    """One service on its own journal; keys with an `ignored` prefix are not compared.

    The `database` of a `SqlService` holds one state at a time. Only the newest fork can therefore
    receive messages; older ones keep their last `state`.
    """

    def __init__(
        self,
        service: Participant,
        side_effects: SideEffectCheck,
        entries: Iterable[Any] = (),
        ignored: Collection[str] = (),
        database: ScratchDatabase | None = None,
    ) -> None:
        self._service, self._side_effects, self._ignored = service, side_effects, tuple(ignored)
        self.journal = Journal(service.name, entries)
        self.sent: list[str] = []
        # Handler calls that did not raise, with their results.
        self.calls: list[tuple[HandlerCall, Any]] = []
        self._attempts = 0
        self._database = database if service.has_own_tables else None
        self._case = database.case if database else 0
        # The contents of the database, and whether a handler has run since they were read
        self._cells: Mapping[str, bytes] = {}
        self._is_stale = False
        self._participant = self._open()

    @property
    def locks(self) -> bool:
        return self._service.is_serializable

    def fork(self) -> ContractHarness:
        if self._database is not None:
            assert not self.sent, "a database can only return to its saved contents"
            self._database.restore()
            self._cells = self._cells or self._database.cells(self._ignored)
        fork = ContractHarness(
            self._service, self._side_effects, self.journal.entries, self._ignored, self._database
        )
        fork._cells = self._cells
        return fork

    def reopen(self) -> None:
        """Restart the service: only its journal remains."""
        self.sent.append("(the service is restarted)")
        self._participant = self._open()

    def send(self, kind: Kind, number: int, sample: Sample, step: str = "") -> Reply:
        """Send one message; check that a refusal or failure changed nothing; return the reply."""
        before = self.state()
        (reply,) = self.send_all([Message(kind, number, sample, step)])
        if reply.status in _NOTHING_DONE:
            left = differences(before, self.state())
            self.expect(
                Rule.NO_LEAK,
                not left,
                sample,
                f"{kind.name.lower()} answered {_answer(reply)}",
                difference=left,
            )
        self.check_end(sample, reply)
        return reply

    def send_all(self, messages: Sequence[Message]) -> list[Reply]:
        """Send several messages as one batch, and return all replies."""
        replies = self.post(messages)
        while self._participant.busy or self._participant.asked:
            replies.extend(self.answer())
        return replies

    def post(self, messages: Sequence[Message]) -> list[Reply]:
        """Send several messages as one batch; asynchronous parts do not answer yet."""
        together = f" (one batch of {len(messages)})" if len(messages) > 1 else ""
        self.sent.extend(f"{message}{together}" for message in messages)
        self._participant.arrive(
            encode(CommandBatch(SCHEMA_VERSION, "shard", "1", [self._command(m) for m in messages]))
        )
        return self._turn()

    def answer(self) -> list[Reply]:
        for key in list(self._participant.asked):
            self._participant.answer(key)
            self._side_effects.check_attributes(
                f"the asynchronous part of {key[1]}", key[1], None, self.sent
            )
        return self._turn()

    @property
    def waits(self) -> list[tuple[str, str]]:
        """(transaction, step) whose asynchronous part has not answered."""
        return list(self._participant.asked)

    def answer_late(self, keys: Iterable[tuple[str, str]]) -> list[Reply]:
        """Let asynchronous parts answer although their transaction may be rolled back."""
        for key in keys:
            self._participant.answer(key)
        return self._turn()

    def query(self, name: str, request: bytes) -> bytes | DefiniteError:
        """Ask a query; return its answer or error."""
        try:
            return self._participant.query(name, request)
        except DefiniteError as error:
            return error

    def state(self) -> dict[str, bytes]:
        values = self._participant.values if self._database is None else self._cells
        return {key: value for key, value in values.items() if not key.startswith(self._ignored)}

    def check_end(self, sample: Sample, reply: Reply) -> None:
        if reply.kind in (Kind.COMMIT, Kind.ROLLBACK):
            handler = f"{reply.kind.name.lower()}_{sample.operation}"
            problem = f"{handler} failed, so its transaction cannot end: {reply.message}"
            self.expect(Rule.FINISHES, reply.status is not Status.ERROR, sample, problem)

    def expect(
        self,
        rule: Rule,
        holds: bool,  # noqa: FBT001
        sample: Sample,
        problem: str,
        *,
        difference: Sequence[str] = (),
    ) -> None:
        self._side_effects.verdicts.expect(
            rule,
            holds,
            sample.operation,
            problem,
            request=decode_plain(sample.request),
            difference=difference,
            sent=self.sent,
        )

    def broke(self, rule: Rule, sample: Sample) -> bool:
        """Return whether the sample's operation has already broken the rule."""
        return (rule, sample.operation) in self._side_effects.verdicts.found

    def _open(self) -> LocalParticipant:
        if self._database is None:
            return self._service.local(self.journal, self._watch)
        service = cast("BoundService", self._service)
        return LocalService(service, self.journal, self._watch, self._database.service_tables)

    def _watch(self, call: HandlerCall, run: Callable[[], Any]) -> Any:
        if self._database is not None:
            assert self._case == self._database.case, "a newer fork has taken over the database"
            self._database.handler = f"service {self._service.name!r}: {call.part}_{call.operation}"
            self._is_stale = True
        returned = self._side_effects.watch(call, run, self.sent)
        self.calls.append((call, returned))
        return returned

    def _command(self, message: Message) -> Command:
        self._attempts += 1
        request = message.sample.request if message.kind in (Kind.PREPARE, Kind.PERFORM) else b""
        return Command(
            transaction_id(message.number),
            message.step or message.sample.operation,
            message.kind,
            self._attempts,
            1,
            message.sample.operation,
            request,
            execution=self._execution_of(message.kind),
        )

    def _execution_of(self, kind: Kind) -> int:
        if not self._service.is_serializable:
            return 0
        return ALL_EXECUTIONS if kind is Kind.ROLLBACK else 1

    def _turn(self) -> list[Reply]:
        mails = self._participant.turn(BEGAN_MS, 0)
        if self._database is not None and self._is_stale:
            self._cells, self._is_stale = self._database.cells(self._ignored), False
        return [reply for mail in mails for reply in _REPLIES.decode(mail.payload).replies]


def transaction_id(number: int) -> str:
    return make_id(BEGAN_MS, number % 256, 1, number)


def number_of(transaction: str) -> int:
    return int(transaction[-10:], 16)


def codec_problem(model: BaseModel) -> str:
    """Return what is lost or refused when a model is encoded and decoded; "" = nothing."""
    codec = codec_of(type(model))
    try:
        payload, back = codec.encode(model)
        again, _ = codec.encode(back)
    except ValueError as error:
        return f"cannot be encoded and decoded again: {error}"
    return (
        ""
        if back == model and again == payload
        else f"changes when encoded and decoded: {model!r} becomes {back!r}"
    )


def refused_request(reply: Reply) -> bool:
    """Return whether the request itself was invalid."""
    return reply.status is Status.NO and reply.code == ErrorCode.INVALID_INPUT


def same_answer(one: Reply, other: Reply) -> bool:
    """Return whether two replies are the same, apart from the text of an error."""
    return (one.status, one.code, one.result) == (other.status, other.code, other.result)


def _answer(reply: Reply) -> str:
    return f"{reply.status.name} {reply.code}".strip() + (
        f" ({reply.message})" if reply.message else ""
    )


def _encoded(call: HandlerCall) -> tuple[bytes, ...]:
    models: Mapping[str, BaseModel | None] = {"request": call.request, "result": call.result}
    return tuple(encode_plain(model) for model in models.values() if model is not None)
