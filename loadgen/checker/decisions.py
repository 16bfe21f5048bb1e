"""Check the clients' outcomes and the ledgers' rows against the log's decisions."""

from collections.abc import Iterable, Iterator
from functools import partial

import msgspec

from raytx.application.app import App
from raytx.application.participant import LedgerRow
from raytx.errors import ErrorCode
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.stores import Logged, Transactions
from raytx.loadgen.clients.history import ClientCall, History, RecordedOperation
from raytx.loadgen.workloads.workload import Answer
from raytx.wire.ids import began_ms_of, oldest_id


class Claims(msgspec.Struct):
    """All outcomes that clients got for one key.

    Attributes:
        transaction: the transaction of the first outcome.
        outcome: the first outcome.
        calls: all calls with this key.
        submits: the number of submits and cancels, which are the calls that may bind the key.
        rejections: how many of those submits and cancels began no transaction.
        conflicts: the number of replies saying that the key is bound to another input.
        asked: the integers from the first submit that the checker compares with the log.
    """

    calls: int = 0
    submits: int = 0
    rejections: int = 0
    conflicts: int = 0
    transaction: str = ""
    outcome: Answer = Answer.UNKNOWN
    asked: dict[str, int] = msgspec.field(default_factory=dict)


def check_answers(history: History, found: Transactions, report: CheckReport) -> dict[str, Claims]:
    """Check each key's outcomes against the log and each other; return the outcomes by key."""
    claims: dict[str, Claims] = {}
    for operation in history.operations:
        _gather(claims.setdefault(operation.key, Claims()), operation, report)
        report.counts["operations"] += 1
        report.counts[f"told_{operation.outcome.name.lower()}"] += 1
    whole = not history.killed
    for key, claim in claims.items():
        _check_key(key, claim, found.by_key.get(key), report, whole=whole)
        report.counts["duplicates"] += 1 if claim.calls > 1 else 0
    if not whole:
        names = ", ".join(sorted(set(history.killed)))
        report.left_out.append(
            f"refusals before anything began: {names} was killed, so its history may lack requests"
        )
    return claims


def _gather(claim: Claims, operation: RecordedOperation, report: CheckReport) -> None:
    claim.calls += 1
    if operation.call is not ClientCall.LOOKUP:
        claim.submits += 1
        if operation.outcome is Answer.REJECTED:
            claim.rejections += 1
        if operation.code == ErrorCode.KEY_CONFLICT:
            claim.conflicts += 1
    if operation.call is ClientCall.SUBMIT and operation.code != ErrorCode.KEY_CONFLICT:
        claim.asked = claim.asked or operation.asked
    if operation.outcome not in (Answer.COMMITTED, Answer.ABORTED):
        return
    if claim.outcome is Answer.UNKNOWN:
        claim.transaction = operation.transaction
        claim.outcome = operation.outcome
        return
    if operation.outcome is not claim.outcome:
        text = (
            f"one client received {claim.outcome.name}, "
            f"another {operation.outcome.name} ({operation.process})"
        )
        report.add(Invariant.DECIDED, operation.key, text)
    if operation.transaction != claim.transaction:
        text = (
            f"one client received transaction {claim.transaction}, another {operation.transaction}"
        )
        report.add(Invariant.EXACTLY_ONCE, operation.key, text)


def _check_key(
    key: str, claim: Claims, logged: Logged | None, report: CheckReport, *, whole: bool
) -> None:
    not_kept = partial(report.add, Invariant.KEPT, key)
    received = f"a client received {claim.outcome.name}"
    if claim.outcome is Answer.UNKNOWN:
        _check_unanswered(key, claim, logged, report, whole=whole)
    elif logged is None:
        not_kept(f"{received} ({claim.transaction}), but the log does not know the key")
    else:
        if claim.transaction != logged.transaction:
            bound = f"the log has bound the key to {logged.transaction}"
            not_kept(f"{received} of {claim.transaction}, but {bound}")
        if not (logged.committed if claim.outcome is Answer.COMMITTED else logged.aborted):
            not_kept(f"{received}, but the log says {logged}")


def _check_unanswered(
    key: str, claim: Claims, logged: Logged | None, report: CheckReport, *, whole: bool
) -> None:
    not_kept = partial(report.add, Invariant.KEPT, key)
    if claim.conflicts and logged is None:
        not_kept(
            "a client was refused since the key is bound already, but the log does not know it"
        )
    if claim.submits and claim.rejections == claim.submits:
        report.counts["keys_refused"] += 1
        if logged is not None and whole and not claim.conflicts:
            not_kept(f"a client was refused, so nothing may have begun, but the log says {logged}")
        return
    if logged is None:
        state = "absent"
    elif logged.committed:
        state = "committed"
    else:
        state = "aborted" if logged.aborted else "open"
    report.counts[f"unknown_{state}"] += 1


def check_events(
    signals: Iterable[RecordedOperation], found: Transactions, report: CheckReport
) -> None:
    """Check that the log has all accepted events, no late events, and one event per flow."""
    for signal in signals:
        logged = found.by_key.get(signal.key)
        is_stored = bool(logged and logged.flow and logged.flow.events)
        if signal.outcome is Answer.COMMITTED:
            report.counts["events_accepted"] += 1
            if not is_stored:
                report.add(Invariant.KEPT, signal.key, "its event was accepted, but is not logged")
        elif signal.code == ErrorCode.TOO_LATE:
            report.counts["events_too_late"] += 1
            if is_stored:
                report.add(Invariant.KEPT, signal.key, "its event was refused, but is logged")


_APPLIED = frozenset({"COMMITTED", "DONE"})
_HELD = frozenset({"PREPARED", "ASKED"})


class DecisionCheck:
    """Checks ledger rows against the log's decisions.

    The log may have purged transactions older than `watermark_ms`, and the clock may have been set
    back by `clock_ms`.
    """

    def __init__(
        self, found: Transactions, watermark_ms: int, app: App, report: CheckReport, clock_ms: int
    ) -> None:
        self._locking = {service.name for service in app.services if service.raytx_kind.locks}
        # A saga can start before its Begun is stored only if all its prepares are locking steps.
        self._never_early = {flow.name for flow in app.flows} - {
            flow.name
            for flow in app.flows
            if all(step.service in self._locking for step in flow.prepares)
        }
        self._after_abort = {
            (flow.name, step.name) for flow in app.flows for step in flow.steps if step.after_abort
        }
        self._found = found.by_id
        self._report = report
        self._clock_ms = clock_ms
        self._purged_below = oldest_id(watermark_ms)
        self._previous: dict[str, tuple[str, str]] = {}

    def row(self, service: str, row: LedgerRow) -> None:
        """Check one row. The rows of each ledger must be passed in id order."""
        for invariant, problem in self._problems(service, row):
            text = f"step {row.step!r} at {service} is {row.state}: {problem}"
            self._report.add(invariant, row.transaction, text)

    def _problems(self, service: str, row: LedgerRow) -> Iterator[tuple[Invariant, str]]:
        previous = self._previous.get(service)
        self._previous[service] = (row.transaction, row.step)
        if previous and (row.transaction, row.step) <= previous:
            yield Invariant.EXACTLY_ONCE, "it is there twice, or out of order"
        if (logged := self._found.get(row.transaction)) is not None:
            yield from self._against_decision(service, row, logged)
            yield from ((Invariant.LEGAL, text) for text in self._wrong_times(service, row, logged))
        elif row.transaction >= self._purged_below or row.state in _HELD:
            yield Invariant.KEPT, "the log has no such transaction"

    def _against_decision(
        self, service: str, row: LedgerRow, logged: Logged
    ) -> Iterator[tuple[Invariant, str]]:
        commits = logged.commits(row.step)
        says = f"the log says {logged}"
        is_over = logged.ended_ms and not logged.moving and row.step not in logged.resolved
        if logged.committed and not commits:
            says += " without this step"
        if (logged.saga, row.step) in self._after_abort and not commits:
            if not logged.aborted:
                yield Invariant.ATOMIC, says
        elif row.state in _APPLIED and not commits:
            yield Invariant.KEPT if logged.aborted else Invariant.ATOMIC, says
        elif row.state in ("ROLLED_BACK", "REFUSED", "ASKED") and commits:
            yield Invariant.ATOMIC, says
        elif (
            row.state == "ROLLED_BACK"
            and logged.decision is None
            and not logged.abandoned_ms(row.step)
        ):
            yield Invariant.ATOMIC, "nothing was decided"
        elif logged.flow and row.step not in logged.flow.steps and service not in self._locking:
            yield Invariant.LEGAL, "no record of its flow has the step"
        elif row.state in _HELD and is_over:
            yield Invariant.NO_ORPHAN, f"its transaction has ended {logged}"

    def _follows_begun(self, row: LedgerRow, logged: Logged) -> bool:
        """Whether the log shows that a locking step's vote was stored, or followed a stored one.

        Only a carried vote may precede Begun, and a ledger row does not say which kind it had.
        """
        if logged.flow is None:
            return logged.stages.is_delayed or logged.saga in self._never_early
        # A step that does not commit may have voted in an execution before the flow's first stage.
        return row.state == "COMMITTED" and logged.flow.stages > 0

    def _wrong_times(self, service: str, row: LedgerRow, logged: Logged) -> Iterator[str]:
        may_be_early = service in self._locking and not self._follows_begun(row, logged)
        began_ms = began_ms_of(row.transaction) if may_be_early else logged.begun_ms
        if (early_ms := began_ms - row.prepared_ms) > self._clock_ms:
            yield f"it was written {early_ms} ms before its transaction began"
        held = row.state in _HELD
        is_reversed = row.prepared_ms - row.finished_ms > self._clock_ms
        if (row.finished_ms == 0) is not held or (is_reversed and not held):
            yield f"prepared at {row.prepared_ms} ms, finished at {row.finished_ms} ms"
        decided = row.state in _APPLIED or row.state == "ROLLED_BACK"
        from_ms = logged.abandoned_ms(row.step) or logged.decided_ms
        if decided and (early_ms := from_ms - row.finished_ms) > self._clock_ms:
            yield f"it took effect {early_ms} ms before the decision was stored"
