"""The state of each schedule, combined from the statuses of the log and of shard 0."""

from collections.abc import Sequence
from typing import NamedTuple

from raytx.application.cron import needs_both_days, tick_text
from raytx.errors import ErrorCode, invalid_input
from raytx.telemetry.event_log import iso
from raytx.wire.statuses import ActorStatus, LoggedSchedule, RunningSchedule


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
    # The transaction of the previous tick, if the next tick is due and waits for it.
    behind: str = ""
    # The id and key of a transaction, such as a batch's child, that keeps the last tick open.
    kept_open_by: str = ""
    kept_open_by_key: str = ""

    @property
    def next_tick(self) -> str:
        """The next tick's time as its key has it."""
        return tick_text(self.next_ms)

    def describe(self) -> str:
        following = f"next tick {iso(self.next_ms)}" if self.next_ms else "next tick unknown"
        following += " (queued)" if self.behind else ""
        last = (
            f"{iso(self.last_ms)} {self.outcome} ({self.transaction})" if self.outcome else "none"
        )
        if self.kept_open_by:
            last += f", kept open by {self.kept_open_by_key!r} ({self.kept_open_by})"
        note = "; a day must match both day fields" if needs_both_days(self.rule) else ""
        return f"schedule {self.name} ({self.rule}{note}): {following}, last tick {last}"


def schedule_reports(statuses: Sequence[ActorStatus]) -> list[ScheduleReport]:
    running = {schedule.name: schedule for status in statuses for schedule in status.schedules}
    return [
        _report(state, running.get(state.name, RunningSchedule(state.name)))
        for status in statuses
        for state in status.schedule_states
    ]


def stuck_tick(statuses: Sequence[ActorStatus], schedule: str, tick: str) -> int:
    """Return the time of the tick at which a schedule is stuck, given as its time or its key.

    The operator names the tick, so that a repeated command cannot drop a second one.

    Raises:
        DefiniteError: E_INVALID_INPUT if the schedule is not stuck at this tick.
    """
    report = next(
        (report for report in schedule_reports(statuses) if report.name == schedule), None
    )
    if report is None:
        raise invalid_input(f"schedule: there is no {schedule!r}; `raytx status` lists them")
    if not report.code:
        problem = "it is not stuck at any tick"
    elif report.code == ErrorCode.SCHEDULE_HELD:
        problem = "it is held until you confirm the clock: run the command without this option"
    elif tick not in (report.next_tick, f"{schedule}/{report.next_tick}"):
        problem = f"it is stuck at {report.next_tick}"
    else:
        return report.next_ms
    raise invalid_input(f"skip_tick: schedule {schedule} cannot drop {tick!r}, because {problem}")


def _report(state: LoggedSchedule, running: RunningSchedule) -> ScheduleReport:
    return ScheduleReport(
        name=state.name,
        rule=state.rule,
        saga=running.saga,
        next_ms=running.next_ms,
        last_ms=state.tick_ms,
        transaction=state.transaction,
        outcome=state.outcome or ("OPEN" if state.transaction else ""),
        code=running.code,
        message=running.message,
        behind=running.behind,
        kept_open_by=running.kept_open_by,
        kept_open_by_key=running.kept_open_by_key,
    )
