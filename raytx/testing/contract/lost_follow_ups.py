"""Finds a direct step that outlasts an abort, although the flow's after-commit steps do not."""

from collections.abc import Iterator, Sequence

from raytx.orchestrator.core.flows.moves import Commit
from raytx.orchestrator.definitions.asked import FlowStep
from raytx.orchestrator.wire.direct_steps import is_kept
from raytx.orchestrator.wire.records import LoggedStep
from raytx.orchestrator.wire.sends import OWN_SERVICE


def lost_follow_ups(steps: Sequence[FlowStep], commit: Commit) -> Iterator[str]:
    """Yield a note for each step of a committed path that a cancel could leave without its sequel.

    The typical case sets an order's status to "cancelled", and refunds it in `tx.after_commit`.
    """
    if not commit.end.performs:
        return
    lost = " and ".join(dict.fromkeys(map(_spelled, commit.end.performs)))
    # An abort runs the undo of an earlier step at these services, which can set the final status.
    with_undo = set()
    for step in (step for step in steps if step.direct and step.name in commit.commits):
        if not is_kept(step.direct):
            with_undo.add(step.service)
        elif step.service not in with_undo:
            yield (
                f"{step.service}.prepare_{step.operation} ({step.site}) has no undo, so if the "
                f"flow is cancelled or aborts after it, its changes stay without {lost}. If they "
                "belong together, as a status and its refund do, make the changes in a transact_ "
                "step, which commits together with tx.after_commit"
            )


def _spelled(step: LoggedStep) -> str:
    if step.service == OWN_SERVICE:
        return f"tx.{step.operation}"
    return f"{step.service}.perform_{step.operation}"
