"""Check the losses that a deployment reports against the outcomes that its callers got.

An outcome is lost if the log has no decision for its transaction, or only a decision that was made
after the caller got the outcome. This check needs the callers and the log to share a clock. It does
not rely on the counters that the deployment uses to detect losses.
"""

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from raytx.loadgen.clients.history import History, RecordedOperation
from raytx.loadgen.workloads.workload import Answer
from raytx.storage.place import Loss


class Failover(NamedTuple):
    """The times of one failover, in Unix ms.

    The standby had caught up by `safe_ms`, and the primary had exited by `stopped_ms`.
    """

    safe_ms: int
    stopped_ms: int


class OutcomeComparison(NamedTuple):
    """Compares the outcomes that callers lost in one failover with the reported losses.

    `problem` says what is wrong with the deployment's report. It is empty if the report is right.
    """

    lost: int
    reported: int
    problem: str


def settle_losses(
    history: History,
    decided_ms: Mapping[str, int],
    failovers: Sequence[Failover],
    losses: Sequence[Loss],
) -> list[OutcomeComparison]:
    """Compare each failover (oldest first) with its report, and mark lost outcomes as unknown.

    This function modifies `history`, so that the other checks judge only the surviving outcomes.
    `decided_ms` has the time of each transaction's decision in the log.
    """
    safe_ms = [failover.safe_ms for failover in failovers]
    stopped_ms = [failover.stopped_ms for failover in failovers]
    # Lost outcomes by failover index, where -1 stands for the time before the first failover.
    lost: defaultdict[int, list[RecordedOperation]] = defaultdict(list)
    waiting: defaultdict[int, set[str]] = defaultdict(set)
    reported: defaultdict[int, list[Loss]] = defaultdict(list)
    for operation in history.operations:
        if operation.transaction and operation.ended_ms < decided_ms.get(
            operation.transaction, math.inf
        ):
            lost[bisect_right(safe_ms, operation.ended_ms) - 1].append(operation)
        end = bisect_right(stopped_ms, operation.ended_ms or math.inf)
        for number in range(bisect_left(stopped_ms, operation.invoked_ms), end):
            waiting[number].add(operation.key)
    for loss in losses:
        reported[bisect_right(safe_ms, loss.at_ms) - 1].append(loss)
    found = []
    for number in range(len(failovers)):
        found.append(_compare(lost[number], len(waiting[number]), reported[number]))
        for operation in lost[number]:
            operation.outcome = Answer.UNKNOWN
            operation.transaction = ""
    return found


def _compare(
    lost: Sequence[RecordedOperation], waiting: int, losses: Sequence[Loss]
) -> OutcomeComparison:
    count = len({operation.transaction for operation in lost})
    reported = sum(loss.decisions for loss in losses)
    problem = ""
    if not all(loss.is_counted for loss in losses):
        problem = "the loss is reported without a count"
    # The report may exceed the callers' count, because a decision may be lost before its caller
    # hears of it.
    elif not count <= reported <= count + waiting:
        problem = f"callers lost {count} outcomes, but {reported} decisions are reported"
    elif any(operation.ended_ms < losses[0].kept_ms for operation in lost):
        problem = "an outcome was lost although a caller received it before the reported time"
    return OutcomeComparison(count, reported, problem)
