"""The timeline of one transaction: its log records and its ledger rows, step by step."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from itertools import islice
from math import inf
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from raytx.actors.runtime.stored_state.store import decode_lock
from raytx.actors.runtime.stored_state.store_reader import locked_steps
from raytx.orchestrator.admin.deployed import open_log
from raytx.orchestrator.admin.failing_steps import Failing, failing_in
from raytx.orchestrator.admin.waits import LockWaiter, awaited, event_name, lock_waiters, wait_json
from raytx.orchestrator.core.flows.progress import logged_answers
from raytx.orchestrator.definitions.saga import decode_plain
from raytx.orchestrator.deploy.app_outline import AppOutline, services_with_data
from raytx.orchestrator.errors import CATALOGUE, DefiniteError, ErrorCode
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import LedgerReader, LedgerRow, LockedStep
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import Loss
from raytx.orchestrator.telemetry.event_log import Traceback, iso, newest_tracebacks
from raytx.orchestrator.transaction_log.reader import LogReader, StoredRecord
from raytx.orchestrator.values.codec import to_plain
from raytx.orchestrator.values.redaction import redact
from raytx.orchestrator.wire.erasure import ERASED
from raytx.orchestrator.wire.messages import BUILT_IN, FlowWait, Parent, Tick, seal_name
from raytx.orchestrator.wire.records import (
    NO_PART,
    WAKE_CANCELLED,
    WAKE_DEADLINE_MS,
    WAKE_SIGNALLED,
    Act,
    Begun,
    Decided,
    Decision,
    Ended,
    FlowEnd,
    FlowRecords,
    LoggedStep,
    Parked,
    ParkedKind,
    Resolved,
    Sent,
    Signalled,
    Staged,
    StepAnswer,
    StoredTransaction,
    TransactionState,
    Woken,
)
from raytx.orchestrator.wire.sends import OWN_SERVICE, StartStep, decode_send
from raytx.orchestrator.wire.trace_context import parse

LOG_SOURCE = "log"
# Events of the same millisecond are sorted by these ranks.
_BEGUN, _PREPARED, _DECIDED, _FINISHED, _ENDED = range(5)
_NAMES_CHARS_MAX = 60
LOCKS_SHOWN_MAX = 20
_ROW_FIELDS = ("operation", "state", "attempts", "prepared_ms")


class TimelineEvent(msgspec.Struct, frozen=True):
    """An event. `at_ms` comes from the clock of the process that stored the event."""

    at_ms: int
    # Either "log" or the name of the service whose ledger recorded the event.
    source: str
    what: str
    step: str = ""
    service: str = ""
    attempts: int = 0
    code: str = ""
    message: str = ""


# An event, and its rank among the events of the same millisecond.
Ranked = tuple[int, TimelineEvent]


class GrantedLock(msgspec.Struct, frozen=True):
    # None stands for the ranges that the step has scanned.
    key: str | None
    # The mode is "shared", "exclusive", "quantity" or "insert".
    mode: str


class HeldKey(msgspec.Struct, frozen=True):
    """A change that stays reserved for a flow between its parts."""

    key: str
    # The amount by which a quantity will change; None for a write or a deletion.
    amount: int | None = None

    @property
    def change(self) -> str:
        if self.amount is None:
            return "written"
        return f"takes {-self.amount:,}" if self.amount < 0 else f"adds {self.amount:,}"


class StepView(msgspec.Struct, frozen=True):
    """A step as its service's ledger shows it. `state` is "" if the ledger has no row."""

    step: str
    service: str
    operation: str
    state: str = ""
    attempts: int = 0
    code: str = ""
    message: str = ""
    # The request as redacted plain data.
    request: Any = None
    result: Any = None
    # When the vote was stored, in Unix ms.
    prepared_ms: int = 0
    # When the step was refused, committed, rolled back or performed.
    finished_ms: int = 0
    # The steps that this step waits for.
    after: list[str] = []
    after_commit: bool = False
    after_abort: bool = False
    # These fields apply only to flows. They give the step's stage (None for locking steps and
    # performs), the earliest time at which the step could be sent, and whether the step is rolled
    # back even if the flow commits.
    stage: int | None = None
    started_ms: int = 0
    # When the step's answer was logged. This time remains known after the step's ledger row is
    # purged.
    answered_ms: int = 0
    abandoned: bool = False
    # The first few keys that the step has locked until the decision, and the total number of locked
    # keys.
    locks: list[GrantedLock] = []
    lock_count: int = 0
    # The transaction that a start or signal has reached.
    target: str = ""
    # For a locking step whose part has ended, the stage that logged the part, the first few of the
    # changes that the step holds, and their total number.
    part: int | None = None
    holds: list[HeldKey] = []
    hold_count: int = 0

    @property
    def is_send(self) -> bool:
        return self.service == OWN_SERVICE

    @property
    def is_performed(self) -> bool:
        return self.after_commit or self.after_abort

    @property
    def is_tombstone(self) -> bool:
        """Whether the step was rolled back before any prepare arrived."""
        return _is_tombstone(self)


class StageView(msgspec.Struct, frozen=True):
    """A stage of a flow, which is either one wait or a group of steps awaited together."""

    number: int
    at_ms: int
    steps: list[str]
    wait: FlowWait | None = None
    woken_ms: int = 0
    # "event", "timeout", "timer" or "cancel", once the wait is over.
    woken_by: str = ""


class EventView(msgspec.Struct, frozen=True):
    event: str
    item: str
    body: Any
    sender: str
    at_ms: int
    # Whether the flow has taken the event. Also true after an erasure, which removes that fact.
    taken: bool = True


class FlowView(msgspec.Struct, frozen=True):
    """A flow's records.

    `wait` is set while the flow sleeps, and `value` is set once the flow has committed.
    """

    stages: list[StageView]
    events: list[EventView]
    wait: FlowWait | None
    # Whether the flow is about to wake, because the awaited event has arrived or the flow was
    # cancelled.
    is_due: bool
    value: Any


class Timeline(msgspec.Struct, frozen=True):
    """A transaction with its secrets redacted; times are Unix ms, or 0 for "not yet".

    `code`, `message`, `service`, `step` and `attempts` describe an abort. `waiting` lists the steps
    whose service answered `NotYet`, and `notes` lists data that is unreadable or may be lost.
    """

    transaction: str
    key: str
    saga: str
    version: int
    state: str
    business_key: str
    began_ms: int
    deadline_ms: int
    decision: str
    decided_ms: int
    ended_ms: int
    code: str
    message: str
    service: str
    step: str
    attempts: int
    recoveries: int
    parked: list[Parked]
    input: Any
    steps: list[StepView]
    events: list[TimelineEvent]
    notes: list[str]
    trace_id: str = ""
    sampled: bool = False
    waiting: list[Parked] = []
    flow: FlowView | None = None
    # The lock waits in which this transaction is the waiter or the holder. Lock waits are known
    # only while the deployment runs.
    lock_waits: list[LockWaiter] = []
    # The transaction or the schedule that started this transaction, and the end of its delay.
    parent: str = ""
    schedule: str = ""
    start_ms: int = 0
    labels: dict[str, str] = {}
    # The steps that keep failing but are not parked yet; known only while the deployment runs.
    failing: list[Failing] = []

    @property
    def wait(self) -> FlowWait | None:
        """The wait in which the flow is sleeping, unless the flow has been cancelled."""
        return self.flow.wait if self.flow and not self.decision else None

    def to_json(self) -> dict[str, Any]:
        plain: dict[str, Any] = msgspec.to_builtins(self)
        plain["events"] = [{"time": iso(event["at_ms"]), **event} for event in plain["events"]]
        plain["parked"] = [
            {
                "step": parked.step,
                "code": parked.code,
                "message": redact(parked.message),
                "at_ms": parked.at_ms,
            }
            for parked in self.parked
        ]
        plain["waiting"] = [
            {"step": parked.step, "reason": redact(parked.message), "since_ms": parked.at_ms}
            for parked in self.waiting
        ]
        plain["lock_waits"] = [waiter._asdict() for waiter in self.lock_waits]
        plain["failing"] = [failure._asdict() for failure in self.failing]
        if self.flow is not None:
            plain["flow"]["wait"] = wait_json(self.flow.wait)
            for stage, view in zip(plain["flow"]["stages"], self.flow.stages, strict=True):
                stage["wait"] = wait_json(view.wait)
        return plain


def timeline(data_dir: Path, app: App, transaction: str) -> Timeline:
    """Read a transaction's timeline by id, id prefix or key.

    If several transactions share the key, the newest is used.

    Raises:
        DefiniteError: E_UNKNOWN if nothing matches; E_INVALID_INPUT if the prefix is ambiguous;
            E_STORE_REFUSED if the log is unreadable.
    """
    notes: list[str] = []
    place = place_at(data_dir)
    with open_log(place) as log:
        transaction = _identified(log, transaction, notes)
    with ExitStack() as stack:
        # Read the log last, so that it explains every row in the ledgers.
        ledgers = {}
        for name, service in services_with_data(place, app).items():
            try:
                ledgers[name] = stack.enter_context(
                    closing(service.reader(place.read_service(name)))
                )
            except DefiniteError as error:
                notes.append(f"the ledger of {name} cannot be read: {error}")
        log = stack.enter_context(open_log(place))
        carried = _logged_locks(log, transaction)
        found = join_timeline(app, log, ledgers, transaction, notes, carried=carried)
    return replace(found, notes=found.notes + _notes_on_losses(found, place.losses()))


def join_timeline(
    app: App,
    log: LogReader,
    ledgers: Mapping[str, LedgerReader],
    transaction: str,
    notes: Sequence[str] = (),
    *,
    carried: Sequence[tuple[str, LockedStep]] = (),
) -> Timeline:
    """Join the log's and the ledgers' view; `carried` has the transaction's votes in the log."""
    rows = [(name, row) for name, reader in ledgers.items() for row in reader.rows(transaction)]
    locks = [(name, lock) for name, reader in ledgers.items() for lock in reader.locks(transaction)]
    applied = {(name, row.step) for name, row in rows}
    locks += [(name, lock) for name, lock in carried if (name, lock.row.step) not in applied]
    locks = [(name, lock) for name, lock in locks if lock.row.operation not in BUILT_IN]
    rows += [(name, lock.row) for name, lock in locks]
    stored = log.stored(transaction)
    if stored is None:
        raise _unknown(transaction, sorted({name for name, _ in rows}))
    events = [event for record in log.history(transaction) for event in log_events(record)]
    events += [event for service, row in rows for event in _row_events(service, row)]
    begun, decided = stored.begun, stored.decided or Decided(transaction, Decision.ABORT, 0)
    place = parse(begun.traceparent)
    return Timeline(
        transaction=transaction,
        key=redact(begun.key),
        saga=begun.saga,
        version=begun.version,
        state=stored.state.name,
        business_key=redact(begun.business_key),
        labels=redact(dict(begun.labels)),
        began_ms=begun.began_ms,
        deadline_ms=_deadline_ms(stored),
        decision=stored.decided.decision.name if stored.decided else "",
        decided_ms=decided.at_ms,
        ended_ms=stored.ended_ms,
        code=decided.code,
        message=redact(decided.message),
        service=decided.service,
        step=decided.step,
        attempts=decided.attempts,
        recoveries=stored.recoveries,
        parked=list(stored.parked),
        input=redact(_plain(begun.input)),
        steps=_steps(app, stored, rows, locks),
        events=[
            event for _, event in sorted(events, key=lambda ranked: (ranked[1].at_ms, ranked[0]))
        ],
        notes=list(notes),
        trace_id=place.trace_id if place else "",
        sampled=bool(place and place.sampled),
        waiting=[_with_step(parked) for parked in stored.waits],
        parent=begun.origin.transaction if isinstance(begun.origin, Parent) else "",
        schedule=begun.origin.schedule if isinstance(begun.origin, Tick) else "",
        start_ms=begun.start_ms,
        flow=_flow_view(stored.flow, stored.decided) if stored.flow else None,
    )


def with_live_state(view: Timeline, statuses: Sequence[Mapping[str, Any]]) -> Timeline:
    """Add the carried locks, lock waits and failing steps, which only the running actors know."""
    waiters = [] if view.ended_ms else lock_waiters(statuses)
    own = [waiter for waiter in waiters if waiter.transaction == view.transaction]
    caused = [waiter for waiter in waiters if waiter.holder == view.transaction]
    failing = {
        failure.step: failure
        for failure in failing_in(statuses)
        if failure.transaction == view.transaction
    }
    steps = [
        replace(step, attempts=one.attempts, code=one.code, message=one.message)
        if (one := failing.get(step.step))
        else step
        for step in (view.steps if view.decision else _with_carried_locks(view, statuses))
    ]
    lock_waits = own + caused[:LOCKS_SHOWN_MAX]
    return replace(view, lock_waits=lock_waits, failing=list(failing.values()), steps=steps)


def _with_step(wait: Parked) -> Parked:
    """Show a deferral as the wait of the step that caused it."""
    if wait.deferral is None:
        return wait
    message = f"deferred until its service has room ({wait.message})"
    return msgspec.structs.replace(wait, step=wait.deferral.step, message=message, deferral=None)


def _with_carried_locks(view: Timeline, statuses: Sequence[Mapping[str, Any]]) -> list[StepView]:
    steps = {(step.step, step.service): step for step in view.steps}
    for status in statuses:
        for lock in status.get("carried_locks") or ():
            if lock["transaction"] == view.transaction:
                key = lock["step"], status["role"]
                steps[key] = replace(
                    steps.get(key) or StepView(*key, lock["operation"]),
                    locks=[GrantedLock(*granted) for granted in lock["locks"]],
                    **{name: lock[name] for name in ("state", "code", "prepared_ms", "lock_count")},
                )
    return sorted(steps.values(), key=lambda step: bool(view.flow and step.is_performed))


def _logged_locks(log: LogReader, transaction: str) -> list[tuple[str, LockedStep]]:
    entries = (
        entry
        for votes in log.votes()
        if votes.transaction == transaction
        for entry in votes.entries
    )
    return [
        (entry.service, step)
        for entry in entries
        for row in entry.rows
        for step in locked_steps(decode_lock(row))
    ]


def _notes_on_losses(view: Timeline, losses: Iterable[Loss]) -> list[str]:
    """Name each failover or restore that may have lost a part of this transaction."""
    advice = "" if view.ended_ms else "; run `raytx reconcile` before you retry or cancel it"
    return [
        f"a failover or restore at {iso(loss.at_ms)} may have lost what this transaction did after "
        f"{iso(loss.kept_ms)}, such as an event or a decision (docs/how-to/recover.md){advice}"
        for loss in losses
        if view.began_ms <= loss.kept_ms and not 0 < view.ended_ms <= loss.kept_ms
    ]


def tracebacks_of(found: Timeline, logs: Path) -> list[Traceback]:
    """Return the last traceback of each failed step, unless the failure no longer matters."""
    is_refused = found.code and found.code not in CATALOGUE
    if is_refused or (found.ended_ms and found.decision == "COMMIT"):
        return []
    return newest_tracebacks(logs, found.transaction, found.began_ms)


def log_events(stored: StoredRecord) -> Iterator[Ranked]:
    def event(what: str, step: str = "", message: str = "", **more: Any) -> TimelineEvent:
        return TimelineEvent(stored.at_ms, LOG_SOURCE, what, step, message=redact(message), **more)

    match record := stored.record:
        case Begun():
            begun = f"begun: {record.saga} version {record.version}"
            yield _BEGUN, event(begun if record.saga else "key bound by a cancel before its submit")
        case Sent():
            yield _FINISHED, event(f"reached {record.target}", record.step)
        case Decided():
            cause = {"service": record.service, "attempts": record.attempts, "code": record.code}
            what = f"decided {record.decision.name}"
            yield _DECIDED, event(what, record.step, record.message, **cause)
        case Parked():
            what = "acknowledged" if record.kind is ParkedKind.UNPARKED else record.event
            yield _FINISHED, event(what, record.step, record.message, code=record.code)
        case Resolved():
            what = f"resolved as {record.decision.name} by {redact(record.who)}"
            yield _FINISHED, event(what, record.step, record.reason)
        case Act():
            what = f"{record.kind.name.lower()} by {redact(record.who)}"
            served = ", ".join(record.served or ()) or "nothing"
            what += "" if record.served is None else f" (served: {served})"
            yield _FINISHED, event(what, message=record.reason)
        case Staged() | Signalled() | Woken():
            yield _PREPARED, event(_flow_event(record))
        case Ended():
            yield _ENDED, event("ended")


def _flow_event(record: Staged | Signalled | Woken) -> str:
    if isinstance(record, Woken):
        return "woken by its event" if record.by_event else "woken without an event"
    if isinstance(record, Signalled):
        sender = f" from {redact(record.sender)}" if record.sender else ""
        return f"event {event_name(record.event, record.item)}{sender}"
    part = record.part or NO_PART
    held = [answered.step.name for answered in part.steps if not answered.answer.code]
    lists = {
        "roll back ": record.abandoned,
        "undo ": part.undone,
        "hold ": [name for name in held if name not in part.undone],
        "": [step.name for step in record.steps],
    }
    text = "; ".join(verb + ", ".join(names) for verb, names in lists.items() if names)
    wait = f"wait for {awaited(record.wait)}" if record.wait else ""
    actions = "; ".join(filter(None, (clipped(text, _NAMES_CHARS_MAX), wait)))
    if record.replaces is not None:
        cause = (
            f"a rerun got other results, and replaces stage {record.replaces.first_stage} onwards"
        )
        actions = "; ".join(filter(None, (cause, actions)))
    return f"stage {record.number}: {actions or 'end a part'}"


def _identified(log: LogReader, text: str, notes: list[str]) -> str:
    found = log.named(text)
    if len(found) == 1 or not found or found[0].startswith(text.strip().lower()):
        return log.identify(text)
    notes.append(
        f"{len(found)} transactions have the key {redact(text)}; showing the newest. The older "
        f"ones are {', '.join(found[1:])}"
    )
    return found[0]


def _unknown(transaction: str, services: list[str]) -> DefiniteError:
    if services:
        text = (
            f"the log has no transaction {transaction}, but the ledgers of {', '.join(services)} "
            "do: run `raytx audit`"
        )
    else:
        text = f"there is no transaction {transaction}; it may be older than the retention period"
    return DefiniteError(ErrorCode.UNKNOWN, text)


def _row_events(service: str, row: LedgerRow) -> Iterator[Ranked]:
    """Yield the events for a row's first and last write.

    A tombstone, a refusal and a perform are written only once, so they yield one event.
    """

    def event(at_ms: int, state: str) -> TimelineEvent:
        what, message = f"{row.operation}: {state}", redact(row.message)
        return TimelineEvent(
            at_ms, service, what, row.step, service, row.attempts, row.code, message
        )

    last_ms = row.finished_ms or row.prepared_ms
    if _is_tombstone(row):
        yield _FINISHED, event(last_ms, "ROLLED_BACK (before any prepare)")
    elif row.state in ("PREPARED", "ASKED", "REFUSED"):
        yield _PREPARED, event(last_ms if row.state == "REFUSED" else row.prepared_ms, row.state)
    else:
        if row.state != "DONE":
            yield _PREPARED, event(row.prepared_ms, "PREPARED")
        yield _FINISHED, event(last_ms, row.state)


def _steps(
    app: App,
    stored: StoredTransaction,
    rows: Sequence[tuple[str, LedgerRow]],
    locks: Sequence[tuple[str, LockedStep]],
) -> list[StepView]:
    """Return the known steps in order, followed by steps that appear only in the ledgers."""
    begun = stored.begun
    defined = [
        StepView(
            step.name,
            step.service,
            step.operation,
            after=list(step.after),
            after_commit=step.after_commit,
            after_abort=step.after_abort,
        )
        for saga in app.sagas
        if (saga.name, saga.version) == (begun.saga, begun.version)
        for step in saga.steps
    ]
    logged = _flow_steps(stored.begun, stored.flow, stored.decided) if stored.flow else []
    databases = {*app.databases, *(stored.decided.sealed if stored.decided else ())}
    databases.update(app.database_names if isinstance(app, AppOutline) else ())
    logged = [_sql_step(step, stored) if step.service in databases else step for step in logged]
    # Two executions of a flow may have run the same step name at different services.
    views = {(step.step, step.service): step for step in (*logged, *defined)}
    has_committed = stored.state in (TransactionState.COMMITTING, TransactionState.COMMITTED)
    for service, row in rows:
        is_done = row.state == "DONE"
        planned = views.get((row.step, service)) or StepView(
            row.step,
            service,
            row.operation,
            after_commit=is_done and has_committed,
            after_abort=is_done and not has_committed,
            abandoned=has_committed and stored.flow is not None,
        )
        views[row.step, service] = replace(
            planned,
            code=row.code or planned.code,
            message=redact(row.message) or planned.message,
            request=redact(_json(row.request)),
            result=redact(_json(to_plain(row.result))),
            finished_ms=planned.finished_ms or row.finished_ms,
            **{name: getattr(row, name) for name in _ROW_FIELDS},
        )
    for service, lock in locks:
        views[lock.row.step, service] = _with_locks(views[lock.row.step, service], lock)
    found = list(views.values())
    return _in_flow_order(found, stored.flow, begun.began_ms) if stored.flow else found


def _sql_step(step: StepView, stored: StoredTransaction) -> StepView:
    """Derive the state of a step in a service's own database, which has no ledger row."""
    if step.code or stored.decided is None:
        return replace(step, state="REFUSED" if step.code and step.code not in CATALOGUE else "")
    commits = step.service in stored.decided.sealed and not step.abandoned
    if any(parked.step == seal_name(step.service) for parked in stored.parked):
        return step
    if not stored.ended_ms:
        return replace(step, state="COMMITTING" if commits else "ABORTING")
    state = "COMMITTED" if commits else "ROLLED_BACK"
    return replace(step, state=state, prepared_ms=stored.decided.at_ms, finished_ms=stored.ended_ms)


def _is_tombstone(step: StepView | LedgerRow) -> bool:
    # A request may itself be None, but a prepared row was written before it was finished.
    is_written_once = step.prepared_ms in (0, step.finished_ms)
    return step.state == "ROLLED_BACK" and step.request is step.result is None and is_written_once


def _with_locks(step: StepView, lock: LockedStep) -> StepView:
    if not lock.is_held:
        first = islice(lock.locks.items(), LOCKS_SHOWN_MAX)
        locks = [GrantedLock(redact(key), mode) for key, mode in first]
        return replace(step, locks=locks, lock_count=len(lock.locks))
    changes: dict[str, int | None] = {**lock.amounts, **dict.fromkeys(lock.writes)}
    holds = [
        HeldKey(redact(key), amount) for key, amount in islice(changes.items(), LOCKS_SHOWN_MAX)
    ]
    return replace(step, holds=holds, hold_count=len(changes))


def _flow_steps(begun: Begun, records: FlowRecords, decided: Decided | None) -> list[StepView]:
    """Return a flow's steps from the log.

    The log still has the steps after their ledger rows have been purged.
    """
    end = (decided and decided.flow) or FlowEnd()
    left_out = [answered for stage in records.stages for answered in stage.left_out]
    answers = {answered.step.name: answered.answer for answered in left_out}
    answers |= {answer.step: answer for answer in (*logged_answers(records), *end.answers)}
    parts = [(stage, stage.part) for stage in records.stages if stage.part is not None]
    undone_ms = {name: stage.at_ms for stage, part in parts for name in part.undone}
    answered_ms = {answer.step: stage.at_ms for stage in records.stages for answer in stage.answers}
    answered_ms |= {
        answered.step.name: stage.at_ms for stage, part in parts for answered in part.steps
    }
    abandoned, sent = {*records.abandoned(), *undone_ms}, {sent.step: sent for sent in records.sent}
    commits = None if decided is None or decided.commits is None else set(decided.commits)

    def view(step: LoggedStep, **more: Any) -> StepView:
        answer = answers.get(step.name) or StepAnswer(step.name)
        return StepView(
            step.name,
            step.service,
            step.operation,
            code=answer.code,
            message=redact(answer.message),
            request=redact(_plain(step.request)),
            result=redact(_plain(answer.result)),
            answered_ms=answered_ms.get(step.name, 0),
            finished_ms=undone_ms.get(step.name, 0),
            **more,
        )

    def is_abandoned(step: LoggedStep) -> bool:
        return step.name in abandoned or (commits is not None and step.name not in commits)

    return [
        *(
            view(step, stage=stage.number, started_ms=stage.at_ms, abandoned=is_abandoned(step))
            for stage in records.stages
            for step in stage.steps
        ),
        *(view(answered.step, abandoned=True) for answered in left_out),
        *(
            view(answered.step, part=stage.number, abandoned=is_abandoned(answered.step))
            for stage, part in parts
            for answered in part.steps
        ),
        *(
            view(step, abandoned=is_abandoned(step))
            for step in end.locking
            if step.operation not in BUILT_IN
        ),
        *(
            _send_view(step, sent.get(step.name))
            if step.service == OWN_SERVICE
            else view(step, after_commit=True)
            for step in end.performs
        ),
        *(view(step, after_abort=True) for step in begun.after_abort),
    ]


def _send_view(step: LoggedStep, sent: Sent | None) -> StepView:
    """Show a start or signal, which has a record in the log instead of a ledger row."""
    send = decode_send(step.request)
    request: dict[str, Any] = {"key": send.key}
    if isinstance(send, StartStep):
        at = iso(send.at_ms) if send.at_ms else None
        request |= {"saga": send.saga, "input": _plain(send.input), "at": at}
    else:
        request |= {"event": send.event, "item": send.item, "body": _plain(send.body)}
    view = StepView(
        step.name, step.service, step.operation, request=redact(request), after_commit=True
    )
    if sent is None:
        return view
    return replace(view, state="DONE", finished_ms=sent.at_ms, target=sent.target)


def _in_flow_order(steps: list[StepView], records: FlowRecords, began_ms: int) -> list[StepView]:
    """Sort a flow's steps by start time.

    A locking step has no recorded start, so it is assumed to start at the last event before its
    vote. A stage that voted in the same millisecond counts as earlier.
    """
    staged_votes = {step.prepared_ms for step in steps if step.started_ms}
    votes = {step.prepared_ms for step in steps if not step.is_performed}
    known = sorted({began_ms, *(wake.at_ms for wake in records.wakes), *votes} - {0})
    started = []
    for step in steps:
        voted_ms = step.prepared_ms or step.answered_ms
        earlier = known[: bisect_left(known, voted_ms)] if voted_ms else known
        if step.prepared_ms and step.prepared_ms in staged_votes:
            earlier = [step.prepared_ms]
        started_ms = step.started_ms or max(earlier[-1:], default=began_ms)
        started.append(replace(step, started_ms=started_ms))
    waits = [stage.number for stage in records.stages if stage.wait is not None]
    prepared = sorted(
        (step for step in started if not step.is_performed),
        key=lambda step: (
            bisect_left(waits, position_in_flow(step)),
            step.started_ms,
            step.stage is None,
        ),
    )
    return prepared + [step for step in started if step.is_performed]


def _flow_view(records: FlowRecords, decided: Decided | None) -> FlowView:
    wakes = {wake.stage: wake for wake in records.wakes}
    cancelled_ms = decided.at_ms if decided and decided.code == ErrorCode.CANCELLED else inf
    stages = []
    for stage in records.stages:
        view = StageView(stage.number, stage.at_ms, [step.name for step in stage.steps], stage.wait)
        if stage.wait is not None and (woken := wakes.get(stage.number)):
            cause = "event" if woken.by_event else "timeout" if stage.wait.event else "timer"
            if stage is records.stages[-1] and cancelled_ms <= woken.at_ms:
                cause = "cancel"
            view = replace(view, woken_ms=woken.at_ms, woken_by=cause)
        stages.append(view)
    taken = records.taken(decided.flow if decided else None)
    events = [
        EventView(
            event.event,
            redact(event.item),
            redact(_plain(event.body)),
            redact(event.sender),
            event.at_ms,
            event.body == ERASED or (event.event, event.item) in taken,
        )
        for event in records.events
    ]
    value = redact(_plain(decided.flow.value)) if decided and decided.flow else None
    is_due = records.wake_ms in (WAKE_CANCELLED, WAKE_SIGNALLED)
    return FlowView(stages, events, records.wait, is_due, value)


def _deadline_ms(stored: StoredTransaction) -> int:
    """Return a transaction's deadline.

    The deadline of a sleeping flow is the end of its wait. Each time a flow wakes, it gets a new
    deadline.
    """
    records = stored.flow or FlowRecords()
    if records.wait is not None:
        return records.wait.until_ms
    if stored.woken_ms:
        return stored.woken_ms + stored.begun.duration_ms
    return records.wakes[-1].at_ms + WAKE_DEADLINE_MS if records.wakes else stored.begun.deadline_ms


def _plain(payload: bytes) -> Any:
    try:
        return _json(to_plain(decode_plain(payload)))
    except (msgspec.DecodeError, ValueError):
        return f"{len(payload)} bytes that are not msgpack"


def _json(value: Any) -> Any:
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    if isinstance(value, dict):
        return {str(key): _json(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_json(item) for item in value]
    return value


def position_in_flow(step: StepView) -> float:
    """Return the stage that logged a step. The last part and the performs follow every stage."""
    return next((number for number in (step.stage, step.part) if number is not None), inf)
