"""The invariants at the end of a run that only a bug in raytx can break."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from raytx.admin.audit.rules import Found
from raytx.application.participant import LedgerReader, StepState
from raytx.definitions.flow import flows_run_by, undo_of
from raytx.errors import ErrorCode
from raytx.storage.memory.log_tables import LogContents
from raytx.testing.simulation.checks.invariants import Finding, wrong_rows
from raytx.testing.simulation.decoders import REQUESTS
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.workload import flows_of
from raytx.wire.ids import oldest_id
from raytx.wire.messages import ActKind, OutcomeStatus, Redrive
from raytx.wire.records import Decision, StoredTransaction, TransactionState
from simulation.engine.checks.batches import wrong_batches
from simulation.engine.checks.bystanders import lost_work
from simulation.engine.checks.starts import broken_history, missing_ticks, repeated_effects
from simulation.engine.checks.subflows import excess_keys, repeated_dos, wrong_undos
from simulation.engine.checks.waits import wrong_events
from simulation.engine.layered import SimulatedCluster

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
# For each service, every state of every step, in the order in which they were written.
Histories = Mapping[str, list[StepState]]


def engine_findings(
    cluster: SimulatedCluster, log: LogContents, readers: Mapping[str, LedgerReader]
) -> Iterator[Finding]:
    yield from ((Guarantee.INTACT, text) for text in _damages(cluster, readers))
    # Check the histories only on journals, because a database keeps neither earlier states nor
    # purged rows.
    services = cluster.app.by_service if cluster.stores.log_journal else ()
    histories = {name: list(cluster.stores.history_of(name)) for name in services}
    yield from _transitions(cluster, histories)
    if histories:
        yield from _purged(cluster, log, histories)
    attempts = wrong_attempts(cluster.ended | log.transactions, log.transactions, cluster.withdrawn)
    yield from ((Guarantee.EXACTLY_ONCE, text) for text in attempts)
    yield from _definite_errors(cluster, log)
    if flows_of(cluster.app) or cluster.horizon.schedules:
        yield from ((Guarantee.EXACTLY_ONCE, text) for text in _starts(cluster, log))
    yield from ((Guarantee.EXACTLY_ONCE, text) for text in _subflows(cluster, log))
    if cluster.app.serializable or flows_of(cluster.app) or cluster.snapshots:
        yield from _waits(cluster)


def _waits(cluster: SimulatedCluster) -> Iterator[Finding]:
    """Check that no event or background work is lost, and that no stale answer commits."""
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


def _damages(cluster: SimulatedCluster, readers: Mapping[str, LedgerReader]) -> Iterator[str]:
    """Describe each corruption of the stores, and any content that an erasure has missed."""
    yield from cluster.stores.damages()
    if cluster.erasures.promised:
        yield from cluster.erasures.remains(cluster.stores.read_records(), readers)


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
            yield from wrong_rows(cluster, stored, list(rows.values()), purged=False)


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
