"""The invariants at the end of a schedule, judged from durable data and the answers to callers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain

from raytx.admin.audit.rules import Found, judge, judge_unknown, plan_of, rows_of
from raytx.orchestrator.application.app import rules_of
from raytx.orchestrator.application.participant import LedgerReader, StepState
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.orchestrator.definitions.flow import flows_run_by, undo_of
from raytx.orchestrator.definitions.saga import Context, Step, decode_plain
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.storage.memory.log_tables import LogContents
from raytx.orchestrator.values.codec import to_plain
from raytx.orchestrator.wire.ids import oldest_id
from raytx.orchestrator.wire.messages import BUILT_IN, ActKind, OutcomeStatus, Redrive
from raytx.orchestrator.wire.reasons import CURES, SIXTH_CALL
from raytx.orchestrator.wire.records import (
    Begun,
    Decision,
    LoggedStep,
    StoredTransaction,
    TransactionState,
)
from raytx.orchestrator.wire.replacements import plain_name
from raytx.testing.outside import row_of
from raytx.testing.simulation.checks.amounts import wrong_amounts
from raytx.testing.simulation.checks.batches import wrong_batches
from raytx.testing.simulation.checks.bystanders import lost_work
from raytx.testing.simulation.checks.isolation import anomalies, differences_from_serial_run
from raytx.testing.simulation.checks.starts import broken_history, missing_ticks, repeated_effects
from raytx.testing.simulation.checks.subflows import excess_keys, repeated_dos, wrong_undos
from raytx.testing.simulation.checks.waits import wrong_events
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.observers.calm_phase import REQUESTS
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.workload import Answer, flows_of

_FIRST = frozenset({"ASKED", "PREPARED", "REFUSED", "ROLLED_BACK", "DONE"})
# The states with which a locking step may first enter the ledger. Until the decision, the step has
# only a lock row.
_FIRST_LOCKING = frozenset({"COMMITTED", "ROLLED_BACK", "REFUSED"})
_NEXT = {
    ("PREPARED", "COMMITTED"),
    ("PREPARED", "ROLLED_BACK"),
    ("ASKED", "PREPARED"),
    ("ASKED", "REFUSED"),
    ("ASKED", "ROLLED_BACK"),
}
# The broken guarantee and a description of the problem.
Finding = tuple[Guarantee, str]
# For each service, every state of every step, in the order in which they were written.
Histories = Mapping[str, list[StepState]]


def findings(cluster: SimulatedCluster) -> Iterator[Finding]:
    log = cluster.stores.read_log()
    still_open = cluster.horizon.left_open(log)
    readers = {name: cluster.stores.read_service(name) for name in cluster.app.by_service}
    try:
        yield from ((Guarantee.INTACT, text) for text in _damages(cluster, readers))
        # Check the histories only on journals, because a database keeps neither earlier states nor
        # purged rows.
        services = cluster.app.by_service if cluster.stores.log_journal else ()
        histories = {name: list(cluster.stores.history_of(name)) for name in services}
        yield from _transitions(cluster, histories)
        yield from _atomicity(cluster, log, readers)
        if histories:
            yield from _purged(cluster, log, histories)
        for name, reader in readers.items():
            if name in cluster.worked and name not in cluster.databases:
                yield from (
                    (Guarantee.CONSERVED, f"{name}: {text}") for text in reader.audit().violations
                )
        attempts = wrong_attempts(
            cluster.ended | log.transactions, log.transactions, cluster.withdrawn
        )
        yield from ((Guarantee.EXACTLY_ONCE, text) for text in attempts)
        yield from _answers(cluster, log)
        yield from _definite_errors(cluster, log)
        yield from _contents(cluster, log, readers)
        yield from _needless_aborts(cluster)
        if flows_of(cluster.app) or cluster.horizon.schedules:
            yield from ((Guarantee.EXACTLY_ONCE, text) for text in _starts(cluster, log))
        yield from ((Guarantee.EXACTLY_ONCE, text) for text in _subflows(cluster, log))
        if cluster.app.serializable or flows_of(cluster.app) or cluster.snapshots:
            yield from _isolation_and_waits(cluster, log, readers)
        orphans = _orphans(cluster, log, readers, still_open)
        yield from ((Guarantee.NO_ORPHAN, text) for text in orphans)
        for check in cluster.final_checks:
            check()
        yield from ((Guarantee.CONSERVED, text) for text in wrong_amounts(cluster, log))
    finally:
        for reader in readers.values():
            reader.close()


def _damages(cluster: SimulatedCluster, readers: Mapping[str, LedgerReader]) -> Iterator[str]:
    """Describe each corruption of the stores, and any content that an erasure has missed."""
    yield from cluster.stores.damages()
    if cluster.erasures.promised:
        yield from cluster.erasures.remains(cluster.stores.read_records(), readers)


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


def _transitions(cluster: SimulatedCluster, histories: Histories) -> Iterator[Finding]:
    """Check that every step follows the ledger's table, and takes each transition only once."""
    for name, history in histories.items():
        now: dict[tuple[str, str], str] = {}
        first = _FIRST_LOCKING if name in cluster.app.serializable else _FIRST
        for row in history:
            key = (row.transaction, row.step)
            before = now.get(key)
            if before in ("REFUSED", "ROLLED_BACK") and _may_be_purged(cluster, row, before):
                before = None
            legal = row.state in first if before is None else (before, row.state) in _NEXT
            if not legal:
                yield (
                    Guarantee.LEGAL,
                    f"{name}: {row.transaction} {row.step} went from {before} to {row.state}",
                )
            if before is None and row.state == "ROLLED_BACK":
                cluster.coverage.fire("rollback_before_prepare")
            now[key] = row.state


def _may_be_purged(cluster: SimulatedCluster, row: StepState, state: str) -> bool:
    """Whether a step's refusal or early rollback may have expired while its flow slept."""
    stored = cluster.ended.get(row.transaction)
    if stored is None or stored.flow is None or not stored.flow.wakes:
        return False
    return state == "REFUSED" or row.step in stored.flow.abandoned()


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
        yield from _judge(cluster, stored, rows.pop(txn, []), purged=txn < oldest)
        has_ended = stored.state in (TransactionState.COMMITTED, TransactionState.ABORTED)
        if not has_ended and not cluster.horizon.is_beyond(stored):
            yield Guarantee.LIVE, f"{txn} is {stored.state.name} at rest"
    for txn, unknown in rows.items():
        yield from (
            (Guarantee.NO_ORPHAN, violation.text)
            for violation in judge_unknown(txn, unknown, purged=txn < oldest)
        )


def _judge(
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


def _purged(cluster: SimulatedCluster, log: LogContents, histories: Histories) -> Iterator[Finding]:
    """Check that the last state of each purged row agrees with its transaction's decision."""
    oldest = oldest_id(log.watermark_ms)
    last: dict[str, dict[tuple[str, str], Found]] = {
        txn: {} for txn in cluster.ended if txn < oldest
    }
    for name, history in histories.items():
        for row in history:
            if row.transaction < oldest:
                last.setdefault(row.transaction, {})[name, row.step] = Found(name, row)
    for txn, found in last.items():
        stored = log.transactions.get(txn) or cluster.ended.get(txn)
        if stored is None:
            yield Guarantee.ATOMIC, f"{txn} was forgotten before its end"
        else:
            rows = _unwritten_rollbacks(stored) | found
            yield from _judge(cluster, stored, list(rows.values()), purged=False)


def _unwritten_rollbacks(stored: StoredTransaction) -> dict[tuple[str, str], Found]:
    """An inquiry can roll back an expired sleeper's hold, for which a service writes no rows."""
    parts = stored.flow.parts if stored.flow and stored.state is TransactionState.ABORTED else ()
    txn = stored.begun.transaction
    held = (answered.step for part in parts for answered in part.steps)
    return {
        (step.service, step.name): Found(
            step.service, StepState(txn, step.name, step.operation, "ROLLED_BACK")
        )
        for step in held
    }


def _isolation_and_waits(
    cluster: SimulatedCluster, log: LogContents, readers: Mapping[str, LedgerReader]
) -> Iterator[Finding]:
    """Check that transactions and snapshots are strictly serializable, and no event is lost."""
    records = cluster.stores.whole_log()
    # After an erasure, a repeated event cannot be compared with the first one, so it is too late.
    answers = [
        (signal, code)
        for signal, code in cluster.signals
        if code != ErrorCode.TOO_LATE or signal.transaction not in cluster.erasures.rows
    ]
    yield from ((Guarantee.WOKEN, text) for text in wrong_events(records, answers))
    yield from ((Guarantee.SPARED, text) for text in lost_work(cluster, records))
    stale = cluster.sql_answers.stale(cluster.decisions.values(), cluster.databases)
    yield from ((Guarantee.SERIALIZABLE, text) for text in stale)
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


def _starts(cluster: SimulatedCluster, log: LogContents) -> Iterator[str]:
    records = [stored.record for stored in cluster.stores.whole_log()]
    yield from broken_history(cluster.ended | log.transactions, oldest_id(log.watermark_ms))
    yield from repeated_effects(records)
    if len(records) == log.meta["last_record"]:
        yield from wrong_batches(records, cluster.ended | log.transactions)
    # A release that lacks a schedule makes the log forget that schedule's ticks.
    if len(records) == log.meta["last_record"] and not cluster.options.bad_release:
        for schedule in cluster.horizon.schedules:
            yield from missing_ticks(schedule, records)


def _subflows(cluster: SimulatedCluster, log: LogContents) -> Iterator[str]:
    if subflows := {service.name for service in cluster.app.services if flows_run_by(service)}:
        history = cluster.ended | log.transactions
        yield from repeated_dos(history)
        without_undo = {name for name in subflows if not undo_of(cluster.app.by_service[name])}
        yield from wrong_undos(history, subflows, cluster.outside.steps_done_by_hand, without_undo)
        services = cluster.app.services
        providers = {(one.name, name) for one in services for name in one.external_operations()}
        acts = (stored.act for stored in log.acts.values())
        retries = Counter(act.transaction for act in acts if act.kind is ActKind.RETRY)
        yield from excess_keys(history, providers, retries)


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


def _definite_errors(cluster: SimulatedCluster, log: LogContents) -> Iterator[Finding]:
    """Check that a key's transaction did not commit if all its submits got a definite error."""
    rejected = Counter(
        answer.key
        for answer in cluster.answers
        if answer.outcome.status is OutcomeStatus.REJECTED and not answer.cancel
    )
    # A copy that the network made is a further submit, whose answer nobody sees.
    copies = Counter(
        submit.key
        for message in cluster.doubled
        if message.method == "exchange"
        for submit in REQUESTS.decode(message.body).submits
    )
    for key, times in rejected.items():
        stored = log.by_key(key)
        submits = sum(submit.key == key for submit in cluster.submits) + copies[key]
        if times == submits and stored and stored.state is TransactionState.COMMITTED:
            yield (
                Guarantee.KEPT,
                f"{key} got a definite error, but {stored.begun.transaction} committed",
            )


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
        if outcome.transaction in cluster.erasures.rows:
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
    steps: Sequence[Step | LoggedStep] = cluster.sagas[
        entry.begun.saga, entry.begun.version
    ].prepares
    if entry.flow and entry.decided and entry.decided.flow:
        if answer.outcome.value != entry.decided.flow.value:
            yield Guarantee.KEPT, f"{answer.key} got a different value than its flow returned"
        staged = (step for stage in entry.flow.stages for step in stage.steps)
        held = (answered.step for part in entry.flow.parts for answered in part.steps)
        last = (step for step in entry.decided.flow.locking if step.operation not in BUILT_IN)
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
    saga = cluster.sagas[begun.saga, begun.version]
    rows = {
        step.name: row_of(readers[step.service], begun.transaction, step.name)
        for step in saga.steps
    }
    data = saga.decode_input(begun.input)
    for name, row in rows.items():
        if row is None:
            continue
        results = {
            other: to_plain(found.result)
            for other in sorted(saga.ancestors[name])
            if (found := rows[other]) is not None
        }
        asked = decode_plain(saga.by_name[name].build(Context(begun.transaction, data, results)))
        if row.request != asked:
            ran = f"{begun.transaction} {name} ran with {row.request!r}"
            yield Guarantee.INTACT, f"{ran}, but its request builder makes {asked!r}"


def wrong_attempts(
    history: Mapping[str, StoredTransaction],
    remembered: Collection[str],
    withdrawn: Collection[str],
) -> Iterator[str]:
    """Check that at most one attempt of a key commits, and that no cancel is overridden.

    `history` has all transactions, and `remembered` those that the log has not purged. `withdrawn`
    has the transactions whose cancel was answered with ABORTED.
    """
    commits = [txn for txn, stored in history.items() if _has_committed(stored)]
    by_key = Counter(history[txn].begun.key for txn in commits if txn in remembered)
    # An expired key may begin a new order, but the attempts of one order are linked for ever.
    by_order = Counter(_first_attempt(history, txn) for txn in commits)
    for name, count in (*by_key.items(), *by_order.items()):
        if count > 1:
            yield f"{count} attempts of {name} have committed"
    replaced = Counter(stored.begun.redrive_of for stored in history.values())
    for txn, stored in history.items():
        origin = stored.begun.origin
        if isinstance(origin, Redrive):
            old = history.get(origin.transaction)
            if old is not None and old.begun.called_by:
                yield f"{txn} replaces {origin.transaction}, which only its parent may run"
            if old is not None and old.state is not TransactionState.ABORTED:
                yield f"{txn} replaces {origin.transaction}, which is {old.state.name}"
            if replaced[origin.transaction] > 1:
                yield f"{txn} is one of several attempts that replace {origin.transaction}"
            if origin.transaction in withdrawn and "cancelled" not in origin.include:
                yield f"{txn} revives {origin.transaction}, although a cancel was confirmed"


def _has_committed(stored: StoredTransaction) -> bool:
    return stored.decided is not None and stored.decided.decision is Decision.COMMIT


def _first_attempt(history: Mapping[str, StoredTransaction], transaction: str) -> str:
    while transaction in history and (earlier := history[transaction].begun.redrive_of):
        transaction = earlier
    return transaction
