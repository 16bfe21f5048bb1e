"""Finds a flow that goes on without a failed step, only because a clause catches everything.

For each await whose failure the function has caught, a *probe* replays the function. There the step
raises an error that no clause can name. If that changes nothing, the failure has been swallowed.
"""

from collections.abc import Callable

from raytx.definitions.asked import FlowStep
from raytx.orchestrator.core.flows.moves import Fail, swallowed_failure


class CaughtFailures:
    """The check of one run.

    Attributes:
        covers_all_steps: whether the failures of compensating steps are checked too.
        unnamed_step: in a probe, the step that raises the unnamed error.
    """

    __slots__ = ("_catchers", "covers_all_steps", "unnamed_step")

    def __init__(self, unnamed_step: str = "") -> None:
        self.covers_all_steps = False
        self.unnamed_step = unnamed_step
        # The awaits whose failure the function has caught, and that need no further check.
        self._catchers: tuple[object, ...] = ()

    def first_swallowed(
        self,
        raised: list[tuple[FlowStep, BaseException]],
        probe: Callable[[CaughtFailures], Fail | None],
    ) -> Fail | None:
        """`probe` replays with another check, and returns its failure if no request has changed."""
        for step, error in raised:
            catcher = _catcher_of(error)
            if step.name == self.unnamed_step:
                self._catchers = (catcher,)
                return swallowed_failure(step, error)
            is_checked = (step.locking or self.covers_all_steps) and not self.unnamed_step
            if is_checked and catcher not in self._catchers:
                probed = CaughtFailures(step.name)
                failure = probe(probed)
                if failure and catcher in probed._catchers:
                    return failure
                self._catchers += (catcher,)
        return None


def _catcher_of(error: BaseException) -> object:
    """Identify the await at which an error was caught. A traceback begins at that frame."""
    caught = error.__traceback__
    return caught and (caught.tb_frame.f_code, caught.tb_lasti)
