"""When a service refuses a failed step for good, and when it has the step or its flow run again.

Only the service knows how the step has failed, so it applies these rules to the shard's command.
"""

from typing import Final, NamedTuple

from raytx.errors import ErrorCode
from raytx.wire.messages import Command, Kind
from raytx.wire.step_names import StepKind

CONSTRAINT_ATTEMPTS: Final = 3
# A flow that has lost this many runs in a row to conflicts keeps others out for its next run.
LOST_RUNS_TO_ALONE: Final = 4
# After this many, it is probably losing to another program, and pauses between its runs.
LOST_RUNS_TO_PAUSE: Final = 16
# A flow whose lost runs have worked for this long keeps all others out, since few more would fit
# into its deadline.
LOST_WORK_MS_TO_ALONE: Final = 2_000
# An order that has lost to other programs for this long would probably go on until its deadline.
STARVED_MS: Final = 3_000
_MISTAKES: Final = (ErrorCode.SERVICE_DEFINITION, ErrorCode.INVALID_INPUT, ErrorCode.TOO_LARGE)
# A spared flow gives way without a known deadlock once its wait has made no progress for this long.
STANDSTILL_MS: Final = 5_000


class Losses(NamedTuple):
    """The runs that a flow, or a line of them, has lost in a row to conflicts in one database."""

    runs: int = 0
    # How long their steps have taken, without the waits for locks.
    work_ms: int = 0
    # How many were lost while no other flow of the service committed, and so to another program.
    to_outsiders: int = 0
    # When the first rerun began. The wait for it says nothing about the chances of a run.
    since_ms: int = 0
    # When the latest run was lost, and when the latest of `to_outsiders` was.
    latest_ms: int = 0
    outsider_ms: int = 0


def refuses_after_permanent_error(command: Command) -> bool:
    """The first attempts may only have lost a race, as for a unique key."""
    return not command.may_park and command.attempt >= CONSTRAINT_ATTEMPTS


def needs_new_snapshot(steps: int, *, is_repeated: bool) -> bool:
    """Whether a flow runs again after a step has violated a key, instead of only that step.

    If the transaction has other `steps`, a retry would keep its snapshot, and so never see the row
    that has won the race. A flow gets only one such rerun, because that may replace a call.
    """
    return steps > 1 and not is_repeated


def refuses_web_misfit(command: Command, code: str) -> bool:
    """Otherwise a flow that caught this would rerun, get other ids, and fail again without end."""
    return not command.may_park and code in _MISTAKES and command.step_kind is not StepKind.SEAL


def fails_after_expiry(command: Command, *, is_repeated: bool) -> bool:
    """A web app has ended a slow flow's transaction. A flow that is slow twice usually stays so."""
    return is_repeated and not (command.may_park or command.is_background)


def repeats_after_lock_timeout(command: Command) -> bool:
    """Whether only the step runs again, because a rerun of its flow might replace a call."""
    return command.sql.has_called and command.step_kind is not StepKind.SEAL


def reruns_at_once(lost_runs: int) -> bool:
    """Whether a serialization failure costs neither a pause nor an attempt."""
    return lost_runs < LOST_RUNS_TO_PAUSE


def reruns_alone(lost_runs: int) -> bool:
    """Only some reruns keep others out, because that does not help against another program."""
    return lost_runs > 0 and lost_runs % LOST_RUNS_TO_ALONE == 0


def keeps_all_out(lost: Losses) -> bool:
    """Whether a rerun excludes every other flow, and not only those with its first operation."""
    # That does not help against another program, so each loss to one quarters the work that counts.
    if lost.work_ms >> 2 * lost.to_outsiders >= LOST_WORK_MS_TO_ALONE:
        return True
    if not reruns_alone(lost.runs):
        return False
    if not lost.to_outsiders:
        return lost.runs > LOST_RUNS_TO_ALONE
    # Only a run without rivals shows whether that program is still writing. Such runs get rarer.
    return lost.latest_ms - lost.outsider_ms >= max(STARVED_MS, lost.outsider_ms - lost.since_ms)


def is_starved(lost: Losses) -> bool:
    """Whether other programs change the rows so often that further reruns are of no use."""
    is_lasting = lost.runs >= LOST_RUNS_TO_ALONE and lost.outsider_ms - lost.since_ms >= STARVED_MS
    return is_lasting and lost.to_outsiders > 1


def fails_when_starved(command: Command) -> bool:
    """A caller prefers a quick answer. Any other work goes on, and so does an undo."""
    return command.kind is Kind.PREPARE and not (command.may_park or command.is_background)


def may_give_up_connection(command: Command) -> bool:
    """Whether a waiting step may make room for other flows, although its own must then rerun."""
    return not command.sql.has_called


def stores_misfit(command: Command, code: str) -> bool:
    """Whether the ledger keeps the refusal. A parked step must run once its code has been fixed."""
    return not command.may_park or code == ErrorCode.TOO_LARGE
