"""Run the checkers of `raytx.checkers` on a run's history and stores.

Serial replay applies to apps with serializable services and to runs with snapshots. The cycle check
includes the black-box check of the workload `append`, which reads only the history.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from raytx.application.app import App
from raytx.application.participant import LedgerRow
from raytx.checkers.list_append import SIDES, Observed, Read, check_appends, operations_of
from raytx.checkers.serial_replay import TakenSnapshot, replay_serially
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.stores import Stores, Transactions
from raytx.loadgen.clients.history import History, RecordedOperation, SnapshotRead
from raytx.loadgen.workloads.workload import Answer

SERIAL: Final = "serial replay"
_COMMITTED: Final = {Answer.COMMITTED: True, Answer.ABORTED: False}


def check_serial(
    history: History, stores: Stores, found: Transactions, app: App, report: CheckReport
) -> None:
    """Run the serial replay. Compensating services are replayed only as far as snapshots need.

    The refusals and the final state of a compensating service are not compared, because they may
    depend on holds.
    """
    serializable = sorted(app.serializable - app.databases.keys())
    queried = {answer.service for read in history.snapshots for answer in read.answers}
    if not serializable and not queried:
        return
    if not found.whole or any(ledger.purged() for ledger in stores.ledgers.values()):
        report.left_out.append(f"{SERIAL}: the oldest transactions were purged")
        return

    def rows_of(transactions: Sequence[str]) -> Iterator[LedgerRow]:
        for ledger in stores.ledgers.values():
            yield from ledger.rows_of(transactions)

    is_applied = not any(found.by_id[transaction].committed for transaction in found.open)
    if not is_applied:
        report.left_out.append(f"{SERIAL} of the final state: a commit is not applied yet")
    replayed = replay_serially(
        app,
        stores.log.records,
        rows_of,
        states={name: stores.ledgers[name].state() for name in serializable if is_applied},
        snapshots=[TakenSnapshot(read.sequence, read.answers) for read in history.snapshots],
        services={*serializable, *queried},
        refusing=serializable,
    )
    report.counts.update({f"serial_{name}": count for name, count in replayed.counts.items()})
    first = _first_of_run(history, found)
    for kind, about, text in replayed.differences:
        if about in found.by_id and about < first:
            # This is not a violation, because the app may have had different rules before this run.
            report.left_out.append(f"{SERIAL} of {about}, from before this run: {text}")
        else:
            report.add(Invariant.SERIAL, about, f"{kind}: {text}")
    if replayed.stopped:
        report.left_out.append(f"the rest of the {SERIAL}: {replayed.stopped}")
    else:
        report.counts["serial_replays"] += 1


def _first_of_run(history: History, found: Transactions) -> str:
    """Return the lowest transaction id of the run; ids rise with their start time."""
    keys = (operation.key for operation in history.operations)
    return min((found.by_key[key].transaction for key in keys if key in found.by_key), default="")


def check_lists(history: History, report: CheckReport) -> None:
    """Look for anomalies in the results that the callers of the workload `append` received."""
    by_key: dict[str, list[RecordedOperation]] = {}
    for operation in history.operations:
        if operation.input is not None:
            by_key.setdefault(operation.key, []).append(operation)
    if not by_key:
        return
    observed = [_transaction(key, operations) for key, operations in by_key.items()]
    observed += [_snapshot(number, read) for number, read in enumerate(history.snapshots, 1)]
    for anomaly, names, text in check_appends(observed):
        report.add(Invariant.ACYCLIC, names[0], f"{anomaly}: {text}")
    report.counts["list_transactions"] += len(by_key)


def _transaction(key: str, submits: Collection[RecordedOperation]) -> Observed:
    answered = [operation for operation in submits if operation.outcome in _COMMITTED]
    results = {
        step: result for operation in answered for step, result in (operation.results or {}).items()
    }
    committed = _COMMITTED[answered[0].outcome] if answered else None
    if all(operation.outcome is Answer.REJECTED for operation in submits):
        committed = False
    return Observed(
        key,
        operations_of(next(iter(submits)).input, results),
        committed,
        min(operation.invoked_us for operation in submits),
        min((operation.ended_us for operation in answered), default=math.inf),
    )


def _snapshot(number: int, snapshot: SnapshotRead) -> Observed:
    reads = [
        Read(key, values)
        for answer in snapshot.answers
        if answer.service in SIDES
        for key, values in zip(answer.request["keys"], answer.answer["lists"], strict=True)
    ]
    return Observed(
        f"snapshot {number}", reads, committed=True, began=snapshot.began_us, ended=snapshot.mono_us
    )
