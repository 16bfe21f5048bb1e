"""Lets the console follow a deploy, by executing its own command again.

Python cannot reliably import another release of an app into the same process. The new console
inherits the listening socket, the sessions and the charts, so a browser notices only a short delay.
"""

import os
import sys
import tempfile
import threading
from contextlib import suppress
from typing import NoReturn

import msgspec

from raytx.app_code.import_path import leave_deleted_folder
from raytx.console.charts import Point
from raytx.errors import RaytxError
from raytx.storage.place import Place

LOOK_S = 0.2
# The environment variable with the descriptor of the file that contains the `Inheritance`.
_INHERITANCE = "RAYTX_CONSOLE_FD"


class Inheritance(msgspec.Struct, frozen=True):
    """The state that a console passes on. `listener` is a file descriptor."""

    listener: int
    secret: str
    ended_s: dict[str, float]
    points: list[Point]


class ReleaseWatch:
    """Sets `changed` once the deployment has served other code than when the watch was created."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._closing = threading.Event()
        self._first = self._release()
        self.changed = threading.Event()
        threading.Thread(target=self._run, name="console-release", daemon=True).start()

    def close(self) -> None:
        self._closing.set()

    def _run(self) -> None:
        while not self._closing.wait(LOOK_S):
            with suppress(RaytxError):
                if self._release() != self._first:
                    # While PostgreSQL is down, the record comes from an older local copy, which
                    # may look like a change. This call raises in that case.
                    self._place.exists()
                    self.changed.set()

    def _release(self) -> tuple[str | None, ...]:
        record = self._place.record()
        served = record.definitions if record else None
        return (served.app, served.code, served.source) if served else ()


def inherited() -> Inheritance | None:
    """Return what the previous console of this process has passed on, if there was one."""
    if not (descriptor := os.environ.pop(_INHERITANCE, "")):
        return None
    with os.fdopen(int(descriptor), "rb") as file:
        found = msgspec.msgpack.decode(file.read(), type=Inheritance)
    os.set_inheritable(found.listener, False)
    return found


def pass_on(inheritance: Inheritance) -> NoReturn:
    with tempfile.TemporaryFile() as file:
        file.write(msgspec.msgpack.encode(inheritance))
        file.seek(0)
        for descriptor in (file.fileno(), inheritance.listener):
            os.set_inheritable(descriptor, True)
        leave_deleted_folder()
        environment = os.environ | {_INHERITANCE: str(file.fileno())}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606 - itself
