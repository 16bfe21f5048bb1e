"""Tells the watcher whether a connection is waiting for its server."""

import weakref
from asyncio import AbstractEventLoop
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Final

_ATTRIBUTE: Final = "raytx_activity"
# A loop counts as blocked if it has ignored more calls than this.
_UNANSWERED_MAX: Final = 3


class Activity:
    """Surround each blocking call with this object. Any thread may read it.

    `is_busy` reveals the calls that cannot be surrounded, such as the app's own.

    Attributes:
        events: grows when a call begins, and when it is known to have made progress.
    """

    def __init__(self, is_busy: Callable[[], bool] = lambda: False) -> None:
        self.events = 0
        self._is_busy = is_busy
        self._call: object = None

    def __enter__(self) -> None:
        self.events += 1
        self._call = True

    def __exit__(self, *_: object) -> None:
        self._call = None

    def is_waiting(self) -> bool:
        return self._call is not None or self._is_busy()

    def following(self, steps: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        """Wrap one of psycopg's generators, which yields whenever it needs the socket."""
        self.events += 1
        self._call = steps
        try:
            wanted = next(steps)
            while True:
                if ready := (yield wanted):
                    self.events += 1
                wanted = steps.send(ready)
        except StopIteration as end:
            return end.value
        finally:
            # After an interruption, the garbage collector may get here during a later call.
            if self._call is steps:
                self._call = None


class LoopActivity(Activity):
    """For a driver that reads its answers early, so that a blocked loop looks like a wait."""

    def __init__(self, loop: AbstractEventLoop | None, is_busy: Callable[[], bool]) -> None:
        super().__init__(is_busy)
        self._loop = loop
        self._unanswered = 0

    def is_waiting(self) -> bool:
        """Return whether the thread waits. Each call also probes its event loop."""
        if not super().is_waiting() or self._loop is None:
            return False
        self._unanswered += 1
        # The loop may have been closed.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._answer)
        return self._unanswered <= _UNANSWERED_MAX

    def _answer(self) -> None:
        self._unanswered = 0


def follow_psycopg(driver: Any, activity: Activity) -> None:
    """Report the waits of a psycopg connection, which may be asynchronous.

    Its status would not do, because that is also ACTIVE while the app's code is slow to read a
    stream or to fill a pipeline.
    """
    # A cycle would keep a forgotten connection open until the next garbage collection.
    reference = weakref.ref(driver)

    def wait(steps: Generator[Any, Any, Any], *values: Any, **options: Any) -> Any:
        own: Any = reference()
        return type(own).wait(own, activity.following(steps), *values, **options)

    vars(driver).update({"wait": wait, _ATTRIBUTE: activity})


def activity_of(driver: Any) -> Activity:
    """Return the activity that follows a psycopg connection, or else a new one."""
    return vars(driver).get(_ATTRIBUTE) or Activity()


def is_followed(driver: Any) -> bool:
    return _ATTRIBUTE in vars(driver)
