"""Turns exceptions into findings, so that a search can shrink their schedules and go on."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager

from raytx.orchestrator.app_code.time_limit import TookTooLongError
from raytx.orchestrator.app_code.user_code import failed_in_app
from raytx.orchestrator.errors import InvariantViolation
from raytx.testing.simulation.checks.guarantees import Guarantee
from raytx.testing.simulation.clusters.world import ViolationError, World


@contextmanager
def exceptions_as_findings(world: World) -> Iterator[None]:
    """Report whatever a check, a fault or a reader raises. The usual cause is impossible data."""
    try:
        yield
    except ViolationError:
        raise
    except (Exception, InvariantViolation, TookTooLongError) as error:
        # `raytx test` reports an error in the app's own code with its file and line.
        if isinstance(error, Exception) and failed_in_app(error):
            raise
        where = "".join(traceback.format_tb(error.__traceback__)[-3:])
        text = f"the simulation raised {type(error).__name__}: {error}\n{where}"
        world.violation(Guarantee.NO_BUG, text)
