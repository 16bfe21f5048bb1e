"""The state of each schedule, combined from the statuses of the log and of shard 0."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raytx.orchestrator.telemetry.event_log import iso


class ScheduleReport(NamedTuple):
    """One schedule. Times are in Unix ms, or 0 if they are unknown."""

    name: str
    # The cron expression and the time zone.
    rule: str
    saga: str
    next_ms: int
    # The last tick that was started, with its transaction.
    last_ms: int
    transaction: str
    # "COMMITTED", "OPEN" or the code of the abort; empty before the first tick.
    outcome: str
    # Why the next tick cannot start; empty if nothing is wrong.
    code: str
    message: str

    def describe(self) -> str:
        following = f"next tick {iso(self.next_ms)}" if self.next_ms else "next tick unknown"
        last = (
            f"{iso(self.last_ms)} {self.outcome} ({self.transaction})" if self.outcome else "none"
        )
        return f"schedule {self.name} ({self.rule}): {following}, last tick {last}"


def schedule_reports(statuses: Sequence[Mapping[str, Any]]) -> list[ScheduleReport]:
    running = {one["name"]: one for status in statuses for one in status.get("schedules") or ()}
    return [
        _report(state, running.get(state["name"], {}))
        for status in statuses
        for state in status.get("schedule_states") or ()
    ]


def _report(state: Mapping[str, Any], running: Mapping[str, Any]) -> ScheduleReport:
    return ScheduleReport(
        state["name"],
        state["rule"],
        running.get("saga", ""),
        running.get("next_ms", 0),
        state["tick_ms"],
        state["transaction"],
        state["outcome"] or ("OPEN" if state["transaction"] else ""),
        running.get("code", ""),
        running.get("message", ""),
    )
