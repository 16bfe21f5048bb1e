"""A service's log lines about its ordinary work: its compensations, and a summary while busy."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from raytx.telemetry.traffic_log import TrafficLog
from raytx.values.redaction import redact
from raytx.wire.messages import Command, Kind, Status

SUMMARY_S: Final = 5
# The replies that each number of a summary counts.
_COUNTED: Final = {
    "prepares": [(Kind.PREPARE, Status.YES)],
    "refusals": [(kind, Status.NO) for kind in Kind],
    "commits": [(Kind.COMMIT, Status.ACK)],
    "rollbacks": [(Kind.ROLLBACK, Status.ACK)],
    "performs": [(Kind.PERFORM, Status.ACK)],
    "errors": [(kind, Status.ERROR) for kind in Kind],
}


class ServiceTraffic:
    """Used from the service's event loop. An idle service has no timer, and writes nothing.

    `answers` counts the service's replies, by their `Kind` and `Status`.
    """

    def __init__(
        self,
        service: str,
        log: TrafficLog,
        answers: Sequence[Sequence[int]],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._service = service
        self._log = log
        self._answers = answers
        self._spawn = spawn
        self._summarized: Counter[str] = Counter()
        self._is_busy = False

    def note_replies(self) -> None:
        if not self._is_busy:
            self._is_busy = True
            self._spawn(self._summarize())

    def note_undone(self, rollbacks: Sequence[Command]) -> None:
        lines = [
            {"transaction": one.transaction, "service": self._service, "step": redact(one.step)}
            for one in rollbacks
        ]
        self._log.write("rolled_back", lines)

    async def _summarize(self) -> None:
        await asyncio.sleep(SUMMARY_S)
        self._is_busy = False
        totals: Counter[str] = Counter()
        for name, replies in _COUNTED.items():
            totals[name] = sum(self._answers[kind][status] for kind, status in replies)
        if recent := totals - self._summarized:
            self._log.write("busy", [{"service": self._service, "seconds": SUMMARY_S, **recent}])
        self._summarized = totals
