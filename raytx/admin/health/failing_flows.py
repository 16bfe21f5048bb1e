"""Finds the flows whose recent transactions abort for technical reasons.

A transaction is recent if it is among the last 100 of its flow that a shard has decided since it
started, and was decided in the last 15 minutes. An abort is not technical if it has one of the
app's own codes, or E_CANCELLED, E_TOO_LITTLE, E_HELD or E_WAIT_TIMEOUT.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.statuses import ActorStatus, RecentDecision

RECENT_MINUTES: Final = 15
# The same share as in the alert RaytxFailing.
FAILED_SHARE_MAX: Final = 0.05
_OUT_OF_TIME: Final = frozenset(
    {ErrorCode.TIMEOUT, ErrorCode.SERVICE_UNAVAILABLE, ErrorCode.UNAVAILABLE}
)


class FailingFlow(NamedTuple):
    flow: str
    failed: int
    decided: int
    # The most frequent code comes first.
    codes: Sequence[str]
    # The latest transaction that aborted with that code, and its message if it is known.
    example: str
    message: str = ""
    # When that transaction began in Unix ms, or 0 if that is not known.
    began_ms: int = 0
    # The service that caused its abort, if that is known.
    service: str = ""
    # Whether that abort was caused by an outage, and not by a bug.
    is_outage: bool = False

    @property
    def unavailable_service(self) -> str:
        is_unavailable = self.is_outage and self.codes[0] == ErrorCode.SERVICE_UNAVAILABLE
        return self.service if is_unavailable else ""

    def is_explained_by_restart(self, restarted_ms: int) -> bool:
        """Whether the transactions ran out of time, and the latest was open during a restart."""
        is_out_of_time = self.is_outage and _OUT_OF_TIME.issuperset(self.codes)
        return is_out_of_time and 0 < self.began_ms < restarted_ms


def failing_flows(statuses: Sequence[ActorStatus], now_ms: int) -> Iterator[FailingFlow]:
    """Every deploy replaces the shards, so all of their decisions belong to the running release."""
    recent: defaultdict[str, list[RecentDecision]] = defaultdict(list)
    for status in statuses:
        for flow, decisions in status.recent_decisions.items():
            recent[flow] += [
                decision
                for decision in decisions
                if abs(now_ms - decision.at_ms) < RECENT_MINUTES * 60_000
            ]
    for flow, decisions in sorted(recent.items()):
        failed = [decision for decision in sorted(decisions) if _is_technical(decision.code)]
        if len(failed) > FAILED_SHARE_MAX * len(decisions):
            codes = [code for code, _ in Counter(one.code for one in failed).most_common()]
            latest = next(one for one in reversed(failed) if one.code == codes[0])
            is_outage = abort_kind(latest.code) is AbortKind.OUTAGE
            yield FailingFlow(
                flow, len(failed), len(decisions), codes, latest.transaction, is_outage=is_outage
            )


def _is_technical(code: str) -> bool:
    return abort_kind(code) is not AbortKind.BUSINESS
