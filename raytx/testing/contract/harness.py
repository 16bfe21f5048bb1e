"""Drives one participant with messages, as a shard would, and watches every handler call."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import deepcopy
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec
from pydantic import BaseModel

from raytx.actors.runtime.databases.adapters.dropped_writes import dropped_writes
from raytx.actors.runtime.handlers.operation import NotYet, Refused
from raytx.actors.runtime.steps.locks import LockRow
from raytx.actors.runtime.under_test.blocked_connections import blocked_in_thread
from raytx.actors.runtime.under_test.local import LocalService
from raytx.application.participant import HandlerCall, LocalParticipant, Participant
from raytx.definitions.definition import decode_plain
from raytx.definitions.service_kind import ServiceKind
from raytx.errors import DefiniteError
from raytx.storage.memory.journal import Journal
from raytx.testing.clock import first_ms
from raytx.testing.contract.report import Rule, Verdicts, differences, short
from raytx.testing.contract.side_effects import HiddenStateCheck, NondeterminismCheck
from raytx.testing.outside import ProviderBooks, ProviderHold
from raytx.values.codec import codec_of
from raytx.values.parameters import decode_named
from raytx.values.plain import encode_unchecked
from raytx.wire.ids import make_id
from raytx.wire.messages import (
    ALL_EXECUTIONS,
    SCHEMA_VERSION,
    Caution,
    Command,
    CommandBundle,
    Kind,
    LockTerms,
    Reply,
    ReplyBundle,
    Status,
)
from raytx.wire.records import encode

if TYPE_CHECKING:
    from raytx.actors.runtime.handlers.operation import BoundService
    from raytx.testing.databases.scratch_database import ScratchDatabase

_REPLIES = msgspec.msgpack.Decoder(ReplyBundle)
_NOTHING_DONE = frozenset({Status.NO, Status.NOT_YET, Status.ERROR, Status.VIOLATION})


class Sample(NamedTuple):
    operation: str
    prepares: bool
    request: bytes
    # Whether a flow awaits this perform with `tx.step`.
    is_awaited: bool = False

    @property
    def first(self) -> Kind:
        """The kind of the message that carries the request."""
        return Kind.PREPARE if self.prepares else Kind.PERFORM

    @property
    def lifecycles(self) -> list[tuple[Kind, ...]]:
        if not self.prepares:
            return [(Kind.PERFORM,)]
        return [(Kind.PREPARE, Kind.COMMIT), (Kind.PREPARE, Kind.ROLLBACK)]


class StepMessage(NamedTuple):
    """A message about one step. The step's transaction is identified by a small number."""

    kind: Kind
    number: int
    sample: Sample
    # The step's name. It is set only if a transaction has several steps with the same operation.
    step: str = ""

    def __str__(self) -> str:
        text = f"{self.number}: {self.kind.name.lower()} {self.sample.operation}"
        if self.kind is not self.sample.first:
            return text
        return f"{text} {short(decode_named(self.sample.request))}"


_FIELDS_OF = attrgetter(*ProviderHold.__slots__)


class SavedHolds(NamedTuple):
    """A provider's books at one moment. Each hold is a tuple of its fields, which are immutable."""

    holds: tuple[tuple[str, tuple[Any, ...]], ...]
    state: dict[Any, Any]

    def load(self) -> ProviderBooks:
        books = ProviderBooks()
        books.holds = {name: ProviderHold(*fields) for name, fields in self.holds}
        books.state = deepcopy(self.state)
        return books


class Setup(NamedTuple):
    """The arguments of `check_app` that apply to every service."""

    seed: int
    ignore_keys: Collection[str] = ()
    ignore_attributes: Collection[str] = ()
    database: ScratchDatabase | None = None


class _HandlerChecks:
    """Checks that handlers neither use nor change anything outside the state.

    One instance covers all forks of a service's harness.
    """

    def __init__(self, service: Participant, setup: Setup) -> None:
        self.verdicts = Verdicts(setup.seed)
        self.lost_changes = set[str]()
        # Skip the service's bound operations, which are frozen and slow to compare.
        self._attributes = HiddenStateCheck(service, {*setup.ignore_attributes, "_bound"})
        self._nondeterminism = NondeterminismCheck()

    def watch(self, call: HandlerCall, run: Callable[[], Any], sent: Sequence[str]) -> Any:
        """Call a handler, and check its side effects."""
        handler = f"{call.part}_{call.operation}"
        given = _encoded(call)

        def expect(rule: Rule, problem: str, request: Any = call.request) -> None:
            self.verdicts.expect(
                rule, not problem, call.operation, problem, request=request, sent=sent
            )

        try:
            with dropped_writes() as dropped:
                returned = self._nondeterminism.run(run)
        finally:
            changed = "" if _encoded(call) == given else f"{handler} changed its request or result"
            expect(Rule.READ_ONLY, changed, decode_plain(given[0]))
            used = self._nondeterminism.first_use()
            problem = f"{handler} used {used}: a replay would get another value" if used else ""
            expect(Rule.REPLAYS, problem)
            expect(Rule.CODEC, _codec_problem(call.request, f"the request of {handler}"))
            self.check_attributes(handler, call.operation, call.request, sent)
        for problem in dropped:
            expect(Rule.ENDS_SESSIONS, problem)
        # A query's answer is never stored and decoded again, so it needs no round-trip check.
        if isinstance(returned, BaseModel) and call.part != "query":
            expect(Rule.CODEC, _codec_problem(returned, f"the result of {handler}"))
        return returned

    def check_attributes(
        self, handler: str, operation: str, request: Any, sent: Sequence[str]
    ) -> None:
        names = ", ".join(f"self.{name}" for name in self._attributes.changed())
        problem = (
            f"{handler} changed {names}: only the state is stored and rolled back "
            "(exempt a client with --ignore-attribute, or ignore_attributes=)"
        )
        self.verdicts.expect(
            Rule.KEEPS_NOTHING, not names, operation, problem, request=request, sent=sent
        )


class ContractHarness:
    """One service on its own journal.

    The `database` of a `SqlService` holds one state at a time, so only the newest fork can receive
    messages. Older forks keep their last `state`.
    """

    def __init__(
        self,
        service: Participant,
        setup: Setup,
        entries: Iterable[Any] = (),
        checks: _HandlerChecks | None = None,
    ) -> None:
        self.service = service
        self._setup = setup
        self._checks = checks or _HandlerChecks(service, setup)
        self.verdicts = self._checks.verdicts
        self.locks = service.raytx_kind.locks
        self.lost_changes = self._checks.lost_changes
        self.journal = Journal(service.name, entries)
        self.sent: list[str] = []
        # Handler calls that did not raise, except performs that did nothing.
        self.calls: list[HandlerCall] = []
        self._attempts = 0
        # Give each fork its own provider books, because forks reuse the same idempotency keys.
        self._books = ProviderBooks()
        # A transaction with one of these samples gets its own books, which begin with these holds.
        self.earlier_holds: Mapping[Sample, SavedHolds] = {}
        self._own_books: dict[str, ProviderBooks] = {}
        self._ignored = tuple(setup.ignore_keys)
        self._database = setup.database if service.raytx_kind is ServiceKind.SQL else None
        self._case = self._database.case if self._database else 0
        # The cached contents of the database, and whether a handler has run since the contents were
        # read.
        self._cells: Mapping[str, bytes] = {}
        self._is_stale = False
        self._participant = self._open()

    def fork(self) -> ContractHarness:
        if self._database is not None:
            assert not self.sent, "a database can be forked only before any message is sent"
            self._database.restore()
            self._cells = self._cells or self._database.cells(self._ignored)
        fork = ContractHarness(self.service, self._setup, self.journal.entries, self._checks)
        fork._cells = self._cells
        fork.earlier_holds = self.earlier_holds
        return fork

    def copy(self) -> ContractHarness:
        """Return the service as it is now, with its provider's holds. Tables are not copied."""
        other = ContractHarness(self.service, self._setup, self.journal.entries, self._checks)
        if saved := self.saved_holds():
            other._books = saved.load()
        return other

    @property
    def has_tables(self) -> bool:
        return self._database is not None

    def saved_holds(self) -> SavedHolds | None:
        books = self._books
        if not (books.holds or books.state):
            return None
        holds = tuple((name, _FIELDS_OF(hold)) for name, hold in books.holds.items())
        return SavedHolds(holds, deepcopy(books.state))

    def reopen(self) -> None:
        """Restart the service, keeping only its journal."""
        self.sent.append("(the service is restarted)")
        self._participant = self._open()

    def send(self, kind: Kind, number: int, sample: Sample, step: str = "") -> Reply:
        """Send one message and return its reply.

        This also checks that a refusal or failure changed nothing.
        """
        before = self.state()
        (reply,) = self.send_all([StepMessage(kind, number, sample, step)])
        self.lost_changes.update(getattr(self._participant, "lost_changes", ()))
        if reply.status in _NOTHING_DONE:
            answer = f"{reply.status.name} {reply.code}".strip()
            detail = f" ({reply.message})" if reply.message else ""
            problem = f"{kind.name.lower()} answered {answer}{detail}"
            self.expect_state(Rule.NO_LEAK, before, sample, problem)
        self.check_end(sample, reply)
        return reply

    def lock_rows(self, number: int) -> dict[str, LockRow]:
        """Return the lock rows of a transaction, by step."""
        rows = self._participant.lock_rows()
        return {row.row.step: row for row in rows if row.row.transaction == transaction_id(number)}

    def send_all(self, messages: Sequence[StepMessage]) -> list[Reply]:
        """Send several messages as one round, and return all replies."""
        replies = self.post(messages)
        while self._participant.busy or self._participant.asked:
            replies.extend(self.answer(self.waits))
        return replies

    def post(self, messages: Sequence[StepMessage]) -> list[Reply]:
        """Send several messages as one round, but leave their external calls unanswered."""
        together = f" (one batch of {len(messages)})" if len(messages) > 1 else ""
        self.sent.extend(f"{message}{together}" for message in messages)
        for message in messages:
            self._open_books(message)
        self._participant.arrive(
            encode(
                CommandBundle(SCHEMA_VERSION, "shard", "1", [self._command(m) for m in messages])
            )
        )
        return self._run_round()

    def answer(self, keys: Iterable[tuple[str, str]]) -> list[Reply]:
        """Let the pending external calls answer, even if their transaction was rolled back."""
        for key in keys:
            transaction, step = key
            with self._own_books.get(transaction, self._books).opened_for(*key):
                self._participant.answer(key)
            self._checks.check_attributes(
                f"the asynchronous part of {step}", step, request=None, sent=self.sent
            )
        return self._run_round()

    @property
    def waits(self) -> list[tuple[str, str]]:
        """The (transaction, step) pairs whose external call has not answered yet."""
        return list(self._participant.asked)

    def query(self, name: str, request: bytes) -> bytes | DefiniteError:
        """Ask a query; return its answer or error."""
        try:
            return self._participant.query(name, request)
        except DefiniteError as error:
            return error

    def state(self) -> dict[str, bytes]:
        values = self._participant.values if self._database is None else self._cells
        return {key: value for key, value in values.items() if not key.startswith(self._ignored)}

    def fresh_state(self) -> dict[str, bytes]:
        """Like `state`, but read a `SqlService`'s tables, which others may have changed."""
        if self._database is not None:
            self._cells = self._database.cells(self._ignored)
        return self.state()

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
        self.verdicts.expect(
            rule,
            holds,
            sample.operation,
            problem,
            request=decode_named(sample.request),
            difference=difference,
            sent=self.sent,
        )

    def expect_state(
        self, rule: Rule, expected: Mapping[str, bytes], sample: Sample, problem: str
    ) -> bool:
        left = differences(expected, self.state())
        self.expect(rule, not left, sample, problem, difference=left)
        return not left

    def broke(self, rule: Rule, sample: Sample) -> bool:
        """Return whether the sample's operation has already broken the rule."""
        return (rule, sample.operation) in self.verdicts.found

    def _open(self) -> LocalParticipant:
        if self._database is None:
            return self.service.local(self.journal, self._watch)
        service = cast("BoundService", self.service)
        return LocalService(service, self.journal, self._watch, self._database.service_tables)

    def _open_books(self, message: StepMessage) -> None:
        transaction = transaction_id(message.number)
        if message.sample in self.earlier_holds and transaction not in self._own_books:
            self._own_books[transaction] = self.earlier_holds[message.sample].load()

    def _watch(self, call: HandlerCall, run: Callable[[], Any]) -> Any:
        if self._database is not None:
            assert self._case == self._database.case, "a newer fork has taken over the database"
            self._database.handler = f"service {self.service.name!r}: {call.part}_{call.operation}"
            self._is_stale = True
        with blocked_in_thread():
            returned = self._checks.watch(call, run, self.sent)
        # A service stores no refusal of a perform, so a repeated message runs the handler again.
        if call.part != "perform" or not isinstance(returned, Refused | NotYet):
            self.calls.append(call)
        return returned

    def _command(self, message: StepMessage) -> Command:
        self._attempts += 1
        request = message.sample.request if message.kind is message.sample.first else b""
        execution = ALL_EXECUTIONS if message.kind is Kind.ROLLBACK else 1
        return Command(
            transaction_id(message.number),
            message.step or message.sample.operation,
            message.kind,
            self._attempts,
            epoch=1,
            operation=message.sample.operation,
            request=request,
            execution=execution if self.locks else 0,
            # The votes are stored, so that they survive `reopen`.
            locks=LockTerms(Caution.ALONE if self.locks else Caution.NONE),
            position=self._position_of(message) if self.locks else 0,
        )

    def _position_of(self, message: StepMessage) -> int:
        """Return a locking step's position, which follows the steps that already hold locks."""
        held = self.lock_rows(message.number)
        own = held.get(message.step or message.sample.operation)
        return len(held) if own is None else own.position

    def _run_round(self) -> list[Reply]:
        mails = self._participant.run_round(first_ms(), 0)
        if self._database is not None and self._is_stale:
            self._cells = self._database.cells(self._ignored)
            self._is_stale = False
        return [reply for mail in mails for reply in _REPLIES.decode(mail.payload).replies]


def transaction_id(number: int) -> str:
    return make_id(first_ms(), partition=number % 256, epoch=1, counter=number)


def number_of(transaction: str) -> int:
    return int(transaction[-10:], 16)


def _codec_problem(model: BaseModel, what: str) -> str:
    """Describe what goes wrong when a model is encoded and decoded; "" if nothing does."""
    codec = codec_of(type(model))
    try:
        payload, back = codec.encode(model)
        again, _ = codec.encode(back)
    except ValueError as error:
        return f"{what} cannot be encoded and decoded again: {error}"
    if back == model and again == payload:
        return ""
    return f"{what} changes when encoded and decoded: {model!r} becomes {back!r}"


def _encoded(call: HandlerCall) -> list[bytes]:
    return [encode_unchecked(model) for model in (call.request, call.result) if model is not None]
