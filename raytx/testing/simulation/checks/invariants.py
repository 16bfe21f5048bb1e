"""The invariants at the end of a schedule, judged from durable data and the answers to callers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain

from raytx.admin.audit.rules import Found, judge, judge_unknown, plan_of, rows_of
from raytx.application.app import rules_of
from raytx.application.participant import LedgerReader
from raytx.definitions.definition import Context, Step, decode_plain
from raytx.errors import ErrorCode
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.shared_policy.standing import WOKEN_OR_STARTED
from raytx.storage.memory.log_tables import LogContents
from raytx.testing.outside import row_of
from raytx.testing.simulation.checks.amounts import wrong_amounts
from raytx.testing.simulation.checks.isolation import anomalies, differences_from_serial_run
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.workload import Answer, flows_of
from raytx.values.codec import to_plain
from raytx.wire.ids import is_id, oldest_id
from raytx.wire.messages import OutcomeStatus
from raytx.wire.reasons import CURES, SIXTH_CALL
from raytx.wire.records import Begun, LoggedStep, StoredTransaction, TransactionState
from raytx.wire.replacements import plain_name
from raytx.wire.step_names import AT_TURNS, BUILT_IN

# The broken guarantee and a description of the problem.
Finding = tuple[Guarantee, str]


def findings(cluster: SimulatedCluster) -> Iterator[Finding]:
    log = cluster.stores.read_log()
    still_open = cluster.horizon.left_open(log)
    readers = {name: cluster.stores.read_service(name) for name in cluster.app.by_service}
    try:
        yield from _atomicity(cluster, log, readers)
        yield from cluster.further_findings(log, readers)
        for name, reader in readers.items():
            if name in cluster.worked and name not in cluster.databases:
                yield from (
                    (Guarantee.CONSERVED, f"{name}: {text}") for text in reader.audit().violations
                )
        yield from _answers(cluster, log)
        yield from _contents(cluster, log, readers)
        yield from _needless_aborts(cluster)
        yield from _times(cluster)
        if cluster.app.serializable or flows_of(cluster.app) or cluster.snapshots:
            yield from _isolation(cluster, log, readers)
        orphans = _orphans(cluster, log, readers, still_open)
        yield from ((Guarantee.NO_ORPHAN, text) for text in orphans)
        for check in cluster.final_checks:
            check()
        yield from ((Guarantee.CONSERVED, text) for text in wrong_amounts(cluster, log))
    finally:
        for reader in readers.values():
            reader.close()


def _orphans(
    cluster: SimulatedCluster,
    log: LogContents,
    readers: Mapping[str, LedgerReader],
    still_open: set[str],
) -> Iterator[str]:
    """Describe what the providers hold without a reason, or have released too early."""
    outside = cluster.outside
    yield from outside.left(readers, log.watermark_ms, cluster.decisions, still_open)
    yield from outside.wrong_holds(cluster.decisions, still_open, partial(rules_of, cluster.app))
    yield from outside.early_voids()


def _atomicity(
    cluster: SimulatedCluster, log: LogContents, readers: Mapping[str, LedgerReader]
) -> Iterator[Finding]:
    """Check that rows and decisions agree, and that no hold or lock remains."""
    oldest = oldest_id(log.watermark_ms)
    rows: dict[str, list[Found]] = {}
    for name, reader in readers.items():
        for found in rows_of(name, reader):
            rows.setdefault(found.row.transaction, []).append(found)
    for txn, stored in log.transactions.items():
        yield from wrong_rows(cluster, stored, rows.pop(txn, []), purged=txn < oldest)
        has_ended = stored.state in (TransactionState.COMMITTED, TransactionState.ABORTED)
        if not has_ended and not cluster.horizon.is_beyond(stored):
            yield Guarantee.LIVE, f"{txn} is {stored.state.name} at rest"
    for txn, unknown in rows.items():
        yield from (
            (Guarantee.NO_ORPHAN, violation.text)
            for violation in judge_unknown(txn, unknown, purged=txn < oldest)
        )


def wrong_rows(
    cluster: SimulatedCluster, stored: StoredTransaction, rows: list[Found], *, purged: bool
) -> Iterator[Finding]:
    verdict = judge(
        stored.begun.transaction,
        stored.state,
        plan_of(cluster.app, stored),
        rows,
        earlier=lambda: stored.state,
        purged=purged,
        resolved={resolution.step for resolution in stored.resolved},
        execution=stored.decided.execution if stored.decided else 0,
    )
    yield from (
        (Guarantee.ATOMIC, f"{violation.transaction}: {violation.text}")
        for violation in verdict.violations
    )


def _isolation(
    cluster: SimulatedCluster, log: LogContents, readers: Mapping[str, LedgerReader]
) -> Iterator[Finding]:
    """Check that transactions and snapshots are strictly serializable."""
    records = cluster.stores.whole_log()
    # A replay needs the whole history, which the initial state may lack.
    if len(records) == log.meta["last_record"]:
        states = {
            name: cluster.stores.read_state(name) for name in sorted(cluster.app.serializable)
        }
        found = chain(
            differences_from_serial_run(cluster, records, readers, states),
            anomalies(cluster, records, states, log.transactions),
        )
        yield from ((Guarantee.SERIALIZABLE, text) for text in found)


def _times(cluster: SimulatedCluster) -> Iterator[Finding]:
    if flows_of(cluster.app):
        records = (stored.record for stored in cluster.stores.whole_log())
        for text in cluster.flow_times.mistakes(cluster.app, records):
            yield Guarantee.TIMELY, text


def _needless_aborts(cluster: SimulatedCluster) -> Iterator[Finding]:
    """Find aborts whose codes can only result from a bug in the protocol."""
    for txn, decided in cluster.decisions.items():
        # A declared saga with a caller replaces no step. Another program may win every conflict.
        has_diverged = decided.flow and decided.code in (ErrorCode.REPLAY, ErrorCode.FINGERPRINT)
        is_outrun = cluster.options.database_faults and CURES in decided.message
        # Faults may use up the five calls of a flow that has that lower limit.
        is_spent = decided.message.startswith(SIXTH_CALL) and cluster.has_injected_fault()
        if decided.code in (ErrorCode.EXPIRED, ErrorCode.LATE_PREPARE) or (
            has_diverged and not (cluster.options.bad_release or is_outrun or is_spent)
        ):
            yield Guarantee.LIVE, f"{txn} was aborted with {decided.code}: {decided.message}"


def _answers(cluster: SimulatedCluster, log: LogContents) -> Iterator[Finding]:
    """Check that all callers with the same key got the same answer, or a redriven abort."""
    first_answers: dict[str, Answer] = {}
    redriven = {stored.begun.redrive_of for stored in (cluster.ended | log.transactions).values()}
    for answer in cluster.answers:
        outcome = answer.outcome
        if outcome.status is OutcomeStatus.REJECTED:
            continue
        cluster.check_outcome(outcome)
        if outcome.status is OutcomeStatus.ABORTED and outcome.transaction in redriven:
            continue
        before = first_answers.setdefault(answer.key, answer)
        first = before.outcome.transaction
        then = outcome.transaction
        if first != then:
            yield Guarantee.KEPT, f"{answer.key} got the outcome of {first}, then of {then}"


def _contents(
    cluster: SimulatedCluster, log: LogContents, readers: Mapping[str, LedgerReader]
) -> Iterator[Finding]:
    """Check that answers match the requests and stored votes, and recovery changed no request."""
    oldest = oldest_id(log.watermark_ms)
    committed: set[str] = set()
    for answer in cluster.answers:
        outcome = answer.outcome
        entry = log.transactions.get(outcome.transaction)
        if outcome.status is OutcomeStatus.REJECTED or entry is None:
            continue
        if outcome.transaction in cluster.erased_rows:
            continue
        if not answer.cancel and entry.begun.fingerprint and entry.begun.input != answer.input:
            yield (
                Guarantee.KEPT,
                f"{answer.key} got the outcome of {outcome.transaction}, with another input",
            )
        if outcome.status is OutcomeStatus.COMMITTED and outcome.transaction >= oldest:
            yield from _results(cluster, entry, answer, readers)
            committed.add(outcome.transaction)
    for transaction in committed:
        if log.transactions[transaction].recoveries and not log.transactions[transaction].flow:
            yield from _requests(cluster, log.transactions[transaction].begun, readers)


def _results(
    cluster: SimulatedCluster,
    entry: StoredTransaction,
    answer: Answer,
    readers: Mapping[str, LedgerReader],
) -> Iterator[Finding]:
    results = {result.step: decode_plain(result.result) for result in answer.outcome.results}
    steps: Sequence[Step | LoggedStep] = cluster.flows[
        entry.begun.flow, entry.begun.version
    ].prepares
    if entry.flow and entry.decided and entry.decided.flow:
        if answer.outcome.value != entry.decided.flow.value:
            yield Guarantee.KEPT, f"{answer.key} got a different value than its flow returned"
        staged = (step for stage in entry.flow.stages for step in stage.steps)
        held = (answered.step for part in entry.flow.parts for answered in part.steps)
        last = (step for step in entry.decided.flow.locking if step.kind not in BUILT_IN)
        steps = [
            step for step in chain(staged, held, last) if step.name in (entry.decided.commits or ())
        ]
        logged = answers_of(entry)
        for name in (step.name for step in steps if step.service in cluster.databases):
            if results.get(plain_name(name)) != decode_plain(logged[name].result):
                yield (
                    Guarantee.KEPT,
                    f"{answer.key} got another result of {name!r} than the log has",
                )
    for step in (step for step in steps if step.service not in cluster.databases):
        name = plain_name(step.name)
        if name not in results and (entry.begun.transaction, step.name) in cluster.parked:
            # A caller does not wait for a parked step.
            continue
        stored = row_of(readers[step.service], entry.begun.transaction, step.name)
        if stored is None or results.get(name) != to_plain(stored.result):
            got = f"{answer.key} got {results.get(name)!r} from step {step.name!r}"
            yield Guarantee.KEPT, f"{got}, but the ledger has {stored}"


def _requests(
    cluster: SimulatedCluster, begun: Begun, readers: Mapping[str, LedgerReader]
) -> Iterator[Finding]:
    flow = cluster.flows[begun.flow, begun.version]
    rows = {
        step.name: row_of(readers[step.service], begun.transaction, step.name)
        for step in flow.steps
    }
    data = flow.decode_input(begun.input)
    for name, row in rows.items():
        if row is None:
            continue
        results = {
            other: to_plain(found.result)
            for other in sorted(flow.ancestors[name])
            if (found := rows[other]) is not None
        }
        asked = decode_plain(flow.by_name[name].build(Context(begun.transaction, data, results)))
        if row.request != asked:
            ran = f"{begun.transaction} {name} ran with {row.request!r}"
            yield Guarantee.INTACT, f"{ran}, but its request builder makes {asked!r}"


def behind_sleepers(
    held: Mapping[str, StoredTransaction], awake: Iterable[Transaction]
) -> set[str]:
    """Return the transactions that only wait for a sleeper, in a subflow or for their turn.

    The simulator skips such a sleep as if these orders slept too.
    """
    asleep = {txn for txn, stored in held.items() if stored.sleeper and not stored.decided}
    if not asleep:
        return set()
    by_id = {txn.id: txn for txn in awake}
    found = _in_subflows(held, asleep, by_id)
    holders = {txn.id: holder for txn in by_id.values() if (holder := _awaited_holder(txn))}
    while more := {txn for txn, holder in holders.items() if holder in asleep | found} - found:
        found |= more
    return found


def _awaited_holder(txn: Transaction) -> str:
    """Return the holder of the turn for which a flow without a caller is waiting, or ""."""
    if not _only_waits(txn, is_undo=False):
        return ""
    waits = (wait for step, wait in txn.waits.items() if txn.steps[step].step.kind in AT_TURNS)
    return next((word for wait in waits for word in wait.reason.split() if is_id(word)), "")


def _in_subflows(
    held: Mapping[str, StoredTransaction], asleep: set[str], by_id: Mapping[str, Transaction]
) -> set[str]:
    """Return the children that await a sleeper's key, their parents, and those of sleepers."""
    calls = {txn: call for txn, stored in held.items() if (call := stored.begun.called_by)}
    waiting = {txn for txn in calls if txn in by_id and _awaited_sleeper(by_id[txn]) in asleep}
    idle = (call for txn, call in calls.items() if txn in waiting or txn in asleep)
    return waiting | {
        call.transaction
        for call in idle
        if (parent := by_id.get(call.transaction)) and _only_waits(parent, is_undo=call.is_undo)
    }


def _awaited_sleeper(child: Transaction) -> str:
    wait = child.holds.queued_for(child.execution)
    return wait.terms.holder if wait and wait.is_behind_sleeper and views.is_waiting(child) else ""


def _only_waits(parent: Transaction, *, is_undo: bool) -> bool:
    if is_undo:
        return views.is_parked(parent)
    return (
        parent.is_undecided
        and views.is_waiting(parent)
        and views.standing(parent).is_among(WOKEN_OR_STARTED)
    )
