"""Check the losses that a deployment reports against the outcomes that its callers got.

An outcome is lost if the log has no decision of its transaction, or only one that was made after
the caller got the outcome. That needs one clock for callers and log, and none of the counters by
which the deployment finds its losses.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from raytx.loadgen.clients.history import History, Operation
from raytx.loadgen.workloads.workload import Answer
from raytx.orchestrator.storage.place import Loss


class Failover(NamedTuple):
    """The times of one failover, Unix ms.

    Attributes:
        safe_ms: the standby had all that was committed before.
        stopped_ms: the primary had ended.
    """

    safe_ms: int
    stopped_ms: int


class Comparison(NamedTuple):
    """What one failover lost.

    Attributes:
        lost: transactions whose outcome a caller got and the log lacks.
        reported: lost decisions, as the deployment counts them.
        problem: what is wrong with the report; "" if nothing.
    """

    lost: int
    reported: int
    problem: str


def settle_losses(
    history: History,
    decided_ms: Mapping[str, int],
    failovers: Sequence[Failover],
    losses: Sequence[Loss],
) -> list[Comparison]:
    """Compare each failover with its report, and make the outcomes that it lost unknown.

    Args:
        history: is changed, so that the other checks judge what was not lost.
        decided_ms: by transaction, when the log stored its decision.
        failovers: the oldest first.
        losses: as the deployment reports them.
    """
    safe_ms, stopped_ms = [one.safe_ms for one in failovers], [one.stopped_ms for one in failovers]
    # By failover; -1 is the time before the first one
    lost: defaultdict[int, list[Operation]] = defaultdict(list)
    waiting: defaultdict[int, set[str]] = defaultdict(set)
    reported: defaultdict[int, list[Loss]] = defaultdict(list)
    for one in history.operations:
        if one.transaction and one.ended_ms < decided_ms.get(one.transaction, math.inf):
            lost[bisect_right(safe_ms, one.ended_ms) - 1].append(one)
        end = bisect_right(stopped_ms, one.ended_ms or math.inf)
        for number in range(bisect_left(stopped_ms, one.invoked_ms), end):
            waiting[number].add(one.key)
    for loss in losses:
        reported[bisect_right(safe_ms, loss.at_ms) - 1].append(loss)
    found = []
    for number in range(len(failovers)):
        found.append(_compare(lost[number], len(waiting[number]), reported[number]))
        for one in lost[number]:
            one.outcome, one.transaction = Answer.UNKNOWN, ""
    return found


def _compare(lost: Sequence[Operation], waiting: int, losses: Sequence[Loss]) -> Comparison:
    count, reported = len({one.transaction for one in lost}), sum(one.decisions for one in losses)
    problem = ""
    if not all(one.is_counted for one in losses):
        problem = "the loss is reported without its number"
    # A decision may be lost before it reaches a caller who waits for it
    elif not count <= reported <= count + waiting:
        problem = f"callers lost {count} outcomes, but {reported} decisions are reported"
    elif any(one.ended_ms < losses[0].kept_ms for one in lost):
        problem = "an outcome is lost that a caller got before the reported time"
    return Comparison(count, reported, problem)
