"""When the console restarts to follow a deploy, and what it passes on.

The new console inherits the listening socket, the sessions and the charts, so a browser notices
only a short delay.
"""

import threading
from contextlib import suppress

import msgspec

from raytx.console.charts import Point
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.storage.place import Place

LOOK_S = 0.2


class Inheritance(msgspec.Struct, frozen=True):
    """The state that a console passes on. `listener` is a file descriptor."""

    listener: int
    secret: str
    ended_s: dict[str, float]
    points: list[Point]


class ReleaseWatch:
    """Sets `changed` once the deployment has served other code than when the watch was created."""

    def __init__(self, place: Place) -> None:
        self._place, self._closing = place, threading.Event()
        self._first, self.changed = self._release(), threading.Event()
        threading.Thread(target=self._run, name="console-release", daemon=True).start()

    def close(self) -> None:
        self._closing.set()

    def _run(self) -> None:
        while not self._closing.wait(LOOK_S):
            with suppress(RaytxError):
                if self._release() != self._first:
                    # Without its database, a location returns an outdated record, but raises here.
                    self._place.exists()
                    self.changed.set()

    def _release(self) -> tuple[str | None, ...]:
        record = self._place.record()
        served = record.definitions if record else None
        return (served.app, served.code, served.source) if served else ()
