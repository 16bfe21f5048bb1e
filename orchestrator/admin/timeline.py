"""The timeline of one transaction: its log records, its ledger rows, and the spans of each step.

Only writes have a stored time: a step's vote and its completion. The time at which a prepare was
sent is not stored, so its span starts at the earliest possible time, when the preceding steps had
voted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from enum import StrEnum
from itertools import accumulate, pairwise
from math import log1p
from pathlib import Path
from typing import Any

import msgspec

from raytx.orchestrator.core.records import Act, Begun, Decided, Decision, Ended, Parked, Resolved
from raytx.orchestrator.core.saga import decode_plain
from raytx.orchestrator.core.trace_context import parse
from raytx.orchestrator.errors import CATALOGUE, DefiniteError, ErrorCode
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import LedgerReader, LedgerRow
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.telemetry.event_log import Traceback, iso, newest_tracebacks
from raytx.orchestrator.transaction_log.reader import LogReader, StoredRecord
from raytx.orchestrator.values.codec import to_plain
from raytx.orchestrator.values.redaction import redact

LOG_SOURCE = "log"
# Events of the same millisecond are sorted by these ranks.
_BEGUN, _PREPARED, _DECIDED, _FINISHED, _ENDED = range(5)
# Where the longest gap is so many times the sum of all others, a true scale would show only it.
_SKEWED = 12


_ROW_FIELDS = ("operation", "state", "attempts", "code", "prepared_ms", "finished_ms")


class TimelineEvent(msgspec.Struct, frozen=True):
    """An event; `at_ms` comes from the clock of the process that stored it."""

    at_ms: int
    # "log", or the service whose ledger has it.
    source: str
    what: str
    step: str = ""
    service: str = ""
    attempts: int = 0
    code: str = ""
    message: str = ""


# An event, and its rank among those of the same millisecond.
Ranked = tuple[int, TimelineEvent]


class StepView(msgspec.Struct, frozen=True):
    """A step according to its ledger; `state` is "" if the ledger has no row."""

    step: str
    service: str
    operation: str
    state: str = ""
    attempts: int = 0
    code: str = ""
    message: str = ""
    # Plain data, redacted.
    request: Any = None
    result: Any = None
    # When the vote was stored, in Unix ms.
    prepared_ms: int = 0
    # When it was refused, committed, rolled back or performed.
    finished_ms: int = 0
    # The steps that it waits for.
    after: list[str] = []
    after_commit: bool = False

    @property
    def is_tombstone(self) -> bool:
        """Whether the step was rolled back before any prepare arrived."""
        return self.state == "ROLLED_BACK" and self.request is None


class Timeline(msgspec.Struct, frozen=True):
    """A transaction with its secrets redacted; times are Unix ms, or 0 for "not yet".

    `code`, `message`, `service`, `step` and `attempts` describe an abort. `waiting` lists the steps
    whose service answered `NotYet`, and `notes` lists data that could not be read.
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

    def to_json(self) -> dict[str, Any]:
        plain: dict[str, Any] = msgspec.to_builtins(self)
        plain["events"] = [{"time": iso(event["at_ms"]), **event} for event in plain["events"]]
        plain["parked"] = [
            {"step": one.step, "code": one.code, "message": redact(one.message), "at_ms": one.at_ms}
            for one in self.parked
        ]
        plain["waiting"] = [
            {"step": one.step, "reason": redact(one.message), "since_ms": one.at_ms}
            for one in self.waiting
        ]
        return plain


def timeline(data_dir: Path, app: App, transaction: str) -> Timeline:
    """Read a timeline by id, id prefix or key. If several share the key, the newest is used.

    Raises:
        DefiniteError: E_UNKNOWN if nothing matches; E_INVALID_INPUT if the prefix is ambiguous;
            E_STORE_REFUSED if the log is unreadable.
    """
    notes: list[str] = []
    with closing(LogReader(place_at(data_dir).read_log())) as log:
        transaction = _identified(log, transaction, notes)
    with ExitStack() as stack:
        # The log is read last: it then has the cause of every row in the ledgers.
        place = place_at(data_dir)
        ledgers = {
            name: stack.enter_context(closing(reader))
            for name, reader in _open_ledgers(place, app, notes)
        }
        log = stack.enter_context(closing(LogReader(place.read_log())))
        return join_timeline(app, log, ledgers, transaction, notes)


def join_timeline(
    app: App,
    log: LogReader,
    ledgers: Mapping[str, LedgerReader],
    transaction: str,
    notes: Sequence[str] = (),
) -> Timeline:
    rows = [(name, row) for name, reader in ledgers.items() for row in reader.rows(transaction)]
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
        began_ms=begun.began_ms,
        deadline_ms=begun.deadline_ms,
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
        steps=_steps(app, begun, rows),
        events=[event for _, event in sorted(events, key=lambda one: (one[1].at_ms, one[0]))],
        notes=list(notes),
        trace_id=place.trace_id if place else "",
        sampled=bool(place and place.sampled),
        waiting=list(stored.waits),
    )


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
        case Begun(saga=""):
            yield _BEGUN, event("key reserved by a cancel that arrived before its submit")
        case Begun():
            yield _BEGUN, event(f"begun: {record.saga} version {record.version}")
        case Decided():
            cause = {"service": record.service, "attempts": record.attempts, "code": record.code}
            what = f"decided {record.decision.name}"
            yield _DECIDED, event(what, record.step, record.message, **cause)
        case Parked():
            what = record.event if record.code or record.is_wait else "acknowledged"
            yield _FINISHED, event(what, record.step, record.message, code=record.code)
        case Resolved():
            what = f"resolved as {record.decision.name} by {redact(record.who)}"
            yield _FINISHED, event(what, record.step, record.reason)
        case Act():
            what = f"{record.kind.name.lower()} by {redact(record.who)}"
            yield _FINISHED, event(what, message=record.reason)
        case Ended():
            yield _ENDED, event("ended")


def _identified(log: LogReader, text: str, notes: list[str]) -> str:
    found = log.named(text)
    if len(found) == 1 or not found or found[0].startswith(text.strip().lower()):
        return log.identify(text)
    notes.append(
        f"{len(found)} transactions have the key {redact(text)}, this is the newest; "
        f"the older ones: {', '.join(found[1:])}"
    )
    return found[0]


def _open_ledgers(place: Place, app: App, notes: list[str]) -> Iterator[tuple[str, LedgerReader]]:
    for name, service in app.by_service.items():
        try:
            yield name, service.reader(place.read_service(name))
        except DefiniteError as error:
            notes.append(f"the ledger of {name} cannot be read: {error}")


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
    """Yield a row's first and last write; a tombstone, a refusal and a perform have only one."""

    def event(at_ms: int, state: str) -> TimelineEvent:
        what, message = f"{row.operation}: {state}", redact(row.message)
        return TimelineEvent(
            at_ms, service, what, row.step, service, row.attempts, row.code, message
        )

    last_ms = row.finished_ms or row.prepared_ms
    if row.state == "ROLLED_BACK" and row.request is None:
        yield _FINISHED, event(last_ms, "ROLLED_BACK (before any prepare)")
    elif row.state in ("PREPARED", "ASKED", "REFUSED"):
        yield _PREPARED, event(last_ms if row.state == "REFUSED" else row.prepared_ms, row.state)
    else:
        if row.state != "DONE":
            yield _PREPARED, event(row.prepared_ms, "PREPARED")
        yield _FINISHED, event(last_ms, row.state)


def _steps(app: App, begun: Begun, rows: Sequence[tuple[str, LedgerRow]]) -> list[StepView]:
    """Return the saga's steps in order, followed by steps that only the ledgers have."""
    views = {
        step.name: StepView(
            step.name,
            step.service,
            step.operation,
            after=list(step.after),
            after_commit=step.after_commit,
        )
        for saga in app.sagas
        if (saga.name, saga.version) == (begun.saga, begun.version)
        for step in saga.steps
    }
    for service, row in rows:
        planned = views.get(row.step) or StepView(
            row.step, "", "", after_commit=row.state == "DONE"
        )
        views[row.step] = msgspec.structs.replace(
            planned,
            service=service,
            message=redact(row.message),
            request=redact(_json(row.request)),
            result=redact(_json(to_plain(row.result))),
            **{name: getattr(row, name) for name in _ROW_FIELDS},
        )
    return list(views.values())


def _plain(payload: bytes) -> Any:
    try:
        return _json(decode_plain(payload))
    except (msgspec.DecodeError, ValueError):
        return f"{len(payload)} bytes that are not msgpack"


def _json(value: Any) -> Any:
    """Replace bytes, which JSON cannot hold."""
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    if isinstance(value, dict):
        return {str(key): _json(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_json(item) for item in value]
    return value


class Phase(StrEnum):
    # For the steps before it.
    WAIT = "waits"
    # From when the prepare could be sent to the stored vote.
    PREPARE = "prepare"
    # Prepared, but undecided.
    HELD = "held"
    # From the decision to the stored commit.
    COMMIT = "commit"
    ROLLBACK = "rollback"
    PERFORM = "perform"


class Span(msgspec.Struct, frozen=True):
    """One phase of a step; `going` means that it has not ended yet."""

    phase: Phase
    from_ms: int
    to_ms: int
    going: bool = False


class Lane(msgspec.Struct, frozen=True):
    step: str
    service: str
    spans: list[Span]
    parked_ms: list[int]


def lanes(view: Timeline, now_ms: int) -> list[Lane]:
    """Return the spans of every step; those that have not ended extend to `now_ms`."""
    by_name = {one.step: one for one in view.steps}
    found = []
    for step in view.steps:
        before = [by_name[name] for name in step.after if name in by_name]
        spans = (_perform_spans if step.after_commit else _spans)(step, before, view, now_ms)
        parked = [one.at_ms for one in view.events if (one.what, one.step) == ("parked", step.step)]
        found.append(Lane(step.step, step.service, _without_overlaps(spans), parked))
    return found


def times_of(view: Timeline, drawn: Sequence[Lane]) -> set[int]:
    """Return every time that a picture of these lanes shows, none before the transaction began."""
    times = {view.began_ms, view.decided_ms, view.ended_ms}
    for lane in drawn:
        times.update(lane.parked_ms, *((span.from_ms, span.to_ms) for span in lane.spans))
    return {max(at_ms, view.began_ms) for at_ms in times}


def _spans(step: StepView, before: list[StepView], view: Timeline, now_ms: int) -> Iterator[Span]:
    votes = [one.prepared_ms for one in before if one.state != "ASKED"]
    could_start = all(_voted_yes(one) for one in before)
    ready_ms = max(votes, default=view.began_ms) if could_start else view.decided_ms or now_ms
    if ready_ms > view.began_ms:
        yield Span(Phase.WAIT, view.began_ms, ready_ms, not could_start and not view.decided_ms)
    if could_start and not step.is_tombstone:
        voted_ms = 0 if step.state == "ASKED" else step.prepared_ms
        yield _span(Phase.PREPARE, ready_ms, voted_ms, view.decided_ms, now_ms)
    if step.state in ("PREPARED", "COMMITTED", "ROLLED_BACK"):
        if _voted_yes(step):
            yield _span(Phase.HELD, step.prepared_ms, view.decided_ms, 0, now_ms)
        if view.decided_ms:
            phase = Phase.COMMIT if view.decision == "COMMIT" else Phase.ROLLBACK
            finished_ms = 0 if step.state == "PREPARED" else step.finished_ms
            yield _span(phase, view.decided_ms, finished_ms, view.ended_ms, now_ms)


def _perform_spans(
    step: StepView, before: list[StepView], view: Timeline, now_ms: int
) -> Iterator[Span]:
    if view.decision != "COMMIT":
        return
    finished = [one.finished_ms or now_ms for one in before]
    ready_ms = max([view.decided_ms, *finished])
    if step.finished_ms:
        # It waits only for the steps whose results it reads.
        ready_ms = min(ready_ms, step.finished_ms)
    yield Span(Phase.WAIT, view.began_ms, ready_ms)
    yield _span(Phase.PERFORM, ready_ms, step.finished_ms, view.ended_ms, now_ms)


def _voted_yes(step: StepView) -> bool:
    return step.state in ("PREPARED", "COMMITTED", "ROLLED_BACK") and not step.is_tombstone


def _span(phase: Phase, from_ms: int, to_ms: int, cut_ms: int, now_ms: int) -> Span:
    """Return a span that ends at `to_ms`, or else at `cut_ms`; with neither, it is ongoing."""
    if to_ms or cut_ms:
        return Span(phase, from_ms, max(to_ms or cut_ms, from_ms))
    return Span(phase, from_ms, max(now_ms, from_ms), going=True)


def _without_overlaps(spans: Iterable[Span]) -> list[Span]:
    """Start each span no earlier than the previous one ends, since clocks differ."""
    found: list[Span] = []
    for span in spans:
        from_ms = max(span.from_ms, found[-1].to_ms) if found else span.from_ms
        found.append(Span(span.phase, from_ms, max(span.to_ms, from_ms), span.going))
    return found


class Scale:
    """Maps the given times to columns, compressing long gaps if one of them would dominate."""

    def __init__(self, times: Iterable[int], width: int) -> None:
        self._times = sorted(set(times))
        gaps: list[float] = [later - earlier for earlier, later in pairwise(self._times)]
        longest = max(gaps, default=0.0)
        self.compressed = len(gaps) > 1 and longest > _SKEWED * (sum(gaps) - longest)
        if self.compressed:
            gaps = [log1p(gap) for gap in gaps]
        whole = sum(gaps) or 1.0
        self._columns = [round(passed / whole * width) for passed in accumulate(gaps, initial=0.0)]

    def column(self, at_ms: int) -> int:
        return self._columns[self._times.index(max(at_ms, self._times[0]))]
