"""Checks a handler's `NotSent`, and advises it where it is missing.

raytx never concludes by itself that a call has sent nothing. It may only overrule the handler.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raytx.actors.runtime.handler_state.cache import LruCache
from raytx.actors.runtime.providers.call_errors import has_failed_to_connect
from raytx.actors.runtime.providers.not_sent import NotSent
from raytx.actors.runtime.providers.thread_jobs import JOBS, ThreadJobs
from raytx.wire.messages import Command, Kind

# The number of failing steps to remember.
STEPS_MAX: Final = 65_536
_IGNORED: Final = "NotSent is ignored, because a task or thread of the call is still running"
_ADVICE: Final = (
    ". The handler has failed to connect, but may have sent another request before. If it raises "
    "`raytx.NotSent` when its first request cannot connect, such an outage parks nothing"
)


async def checking_not_sent[T](call: Callable[[], Awaitable[T]], jobs: ThreadJobs) -> T:
    """Make a call on its handler's loop, and overrule a `NotSent` while it may yet send."""
    try:
        return await call()
    except NotSent as error:
        if jobs.is_idle and not _has_other_tasks(jobs):
            raise
        raise ConnectionError(f"{_IGNORED}: {error}").with_traceback(error.__traceback__) from error


class FailedConnections:
    """Remembers the steps whose calls in this process have all failed to connect.

    This changes only the message of a parked step.
    """

    def __init__(self) -> None:
        self._has_only_those: LruCache[tuple[str, str, Kind], bool] = LruCache(STEPS_MAX)

    def note_failure(self, command: Command, error: BaseException) -> None:
        if not has_failed_to_connect(error):
            self.note_connection(command)
        elif not isinstance(error, NotSent):
            key = _key_of(command)
            self._has_only_those.put(key, self._has_only_those.peek(key, default=True))

    def note_connection(self, command: Command) -> None:
        self._has_only_those.put(_key_of(command), False)

    def advice(self, command: Command) -> str:
        """Return the end of the message for a step whose key is forgotten, which may be empty."""
        return _ADVICE if self._has_only_those.peek(_key_of(command), default=False) else ""


def _has_other_tasks(jobs: ThreadJobs) -> bool:
    """A `gather` raises its first error while its other requests are still under way."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    return any(task.get_context().get(JOBS) is jobs for task in others)


def _key_of(command: Command) -> tuple[str, str, Kind]:
    return command.transaction, command.step, command.kind
