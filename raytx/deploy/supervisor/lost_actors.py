"""Replaces Ray's report of an actor's exit, which blames a lack of memory for every exit.

raytx's actors exit on purpose, for example when PostgreSQL has restarted, and log the reason first.
"""

import re
from collections.abc import Callable
from typing import Any, Final

from ray._private import worker

from raytx.lending import patches
from raytx.orchestrator.telemetry.event_log import has_explained_exit, log_event

_PRINTER: Final = "ray._private.worker:print_to_stdstream"
_EXIT: Final = re.compile(r"A worker died.*?Worker PID: (\d+)", re.DOTALL)


def report_lost_actors() -> Callable[[], None]:
    """Take over the reports that Ray prints in this process; return a function that undoes it."""
    printer = worker.print_to_stdstream

    def report(data: dict[str, Any], *more: Any, **options: Any) -> None:
        if (found := _EXIT.search(" ".join(data["lines"]))) is None:
            printer(data, *more, **options)
            return
        pid = int(found[1])
        if not has_explained_exit(pid):
            message = f"process {pid} was killed or has crashed, and Ray restarts its actor"
            log_event("actor_lost", level="WARNING", message=message)

    patches.install(_PRINTER, report)
    return lambda: patches.install(_PRINTER, printer)
