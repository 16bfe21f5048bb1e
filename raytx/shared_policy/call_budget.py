"""Counts the calls that an order has replaced, and has their limits; see `core/policy/calls.py`."""

from collections.abc import Sequence
from typing import Final

import msgspec

from raytx.shared_policy.standing import WOKEN_OR_STARTED, Standing
from raytx.wire.messages import NO_KEYS, KeyCount
from raytx.wire.records import Staged
from raytx.wire.step_names import AT_TURNS

# The usual limit: one part may replace answered calls ten times, which makes eleven charges.
REPLACEMENTS_MAX = 10
# Calls that got no answer have rarely charged anybody, so the limit that includes them is higher.
UNANSWERED_REPLACEMENTS_MAX = 100
# The lower limit, which makes five charges. It applies where conflicts can repeat quickly.
LOST_CALLS_MAX = 4
# A stalled order pauses before a rerun, so that an outage rarely reaches a limit. Each answered
# replacement quadruples the pause, up to 17 minutes. Ten of these pauses add up to 108 minutes.
PAUSE_MS: Final = 1_000
PAUSE_GROWTH: Final = 4
PAUSE_MS_MAX: Final = 1_024_000
# The pause is at least this, times the square of all replacements. A hundred add up to two days.
UNANSWERED_PAUSE_MS: Final = 500


class CallBudget(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The replacements that an order has logged, over each period that a limit refers to."""

    # Since the latest part, wait or rewind.
    in_part: int = 0
    answered_in_part: int = 0
    # Since the latest wait, or since the order began. Rewinds count as answered.
    since_wait: int = 0
    answered_since_wait: int = 0
    rewinds_since_wait: int = 0
    # The service of each serialization failure that has caused a replacement.
    stale_at: tuple[str, ...] = ()
    # The Unix time of the latest replacement.
    latest_ms: int | None = None

    @property
    def pause_ms(self) -> int:
        """How long to pause before a rerun that may replace a call again."""
        if not self.in_part:
            return 0
        answered_ms: int = min(PAUSE_MS * PAUSE_GROWTH**self.answered_in_part, PAUSE_MS_MAX)
        return max(answered_ms, UNANSWERED_PAUSE_MS * self.in_part**2)

    @property
    def exceeds_usual_limit(self) -> bool:
        # A rewind begins a new part, but repeats the calls of the earlier ones.
        answered = self.answered_since_wait if self.rewinds_since_wait else self.answered_in_part
        return answered > REPLACEMENTS_MAX or self.in_part > UNANSWERED_REPLACEMENTS_MAX

    @property
    def exceeds_rewinds(self) -> bool:
        return self.answered_since_wait > LOST_CALLS_MAX

    def allows_rewind(self, standing: Standing) -> bool:
        """Whether a flow may still rewind. A woken or started one may, but is then parked."""
        if standing.is_in_doubt:
            return False
        return self.answered_since_wait < LOST_CALLS_MAX or standing.is_among(WOKEN_OR_STARTED)


_UNUSED: Final = CallBudget()


def budget_of(stages: Sequence[Staged], earlier: KeyCount = NO_KEYS) -> CallBudget:
    """For a subflow's child, each key of its `earlier` tries counts as a replacement."""
    replacements = [stage for stage in stages if stage.replaces]
    if not (replacements or earlier.total):
        return _UNUSED
    in_part = stages[pinned_count(stages) :]
    since_wait = stages[count_to_wait(stages) :]
    return CallBudget(
        in_part=earlier.total + sum(stage.replaces is not None for stage in in_part),
        answered_in_part=earlier.answered + sum(map(_replaces_answered_call, in_part)),
        since_wait=earlier.total + sum(stage.replaces is not None for stage in since_wait),
        answered_since_wait=earlier.answered + sum(map(_replaces_answered_call, since_wait)),
        rewinds_since_wait=sum(stage.is_rewind for stage in since_wait),
        stale_at=tuple(filter(None, map(_stale_at, since_wait))),
        latest_ms=replacements[-1].at_ms if replacements else None,
    )


def pinned_count(stages: Sequence[Staged]) -> int:
    """Count the stages up to the latest wait, pivot or part, which no rerun can replace."""
    pins = (stage for stage in reversed(stages) if stage.wait or stage.pivot or stage.part)
    return next((stage.number + 1 for stage in pins), 0)


def count_to_wait(stages: Sequence[Staged]) -> int:
    """Count the stages up to the latest wait, pivot or turn, which not even a rewind replaces."""
    pins = (stage for stage in reversed(stages) if stage.wait or stage.pivot or _is_at_turns(stage))
    return next((stage.number + 1 for stage in pins), 0)


def _is_at_turns(stage: Staged) -> bool:
    return any(step.kind in AT_TURNS for step in stage.steps)


def _replaces_answered_call(stage: Staged) -> bool:
    return stage.replaces is not None and not stage.replaces.was_unanswered


def _stale_at(stage: Staged) -> str:
    return stage.replaces.stale_at if stage.replaces else ""
