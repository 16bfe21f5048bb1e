"""Takes over an in-process deployment when the program that ran it has gone."""

import threading
from collections.abc import Callable
from contextlib import suppress

from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.in_process.hosts import share_or_start
from raytx.orchestrator.definitions.settings import Settings
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError


class Standby:
    """The standby of a client that would have run the deployment, had no other program been first.

    The workers of a web server are such clients. The directory's lock lets one of them take over,
    and the others reconnect to that one. It runs the version of the app that it has imported
    itself, which may differ from the version that ran before.
    """

    def __init__(self, joined: Deployment, settings: Settings | None) -> None:
        self._joined, self._settings = joined, settings
        self._thread: threading.Thread | None = None
        self._share: Deployment | None = None
        self._is_closed = False

    def take_over(self, fail: Callable[[str], None]) -> None:
        """Start the deployment in the background, and report a failed start to `fail`."""
        if self._is_closed or self._share is not None or (self._thread and self._thread.is_alive()):
            return
        self._thread = threading.Thread(
            target=self._start, args=[fail], name="raytx-standby", daemon=True
        )
        # Python refuses to start a thread while the program exits.
        with suppress(RuntimeError):
            self._thread.start()

    def close(self) -> None:
        """Stop the deployment if this program has taken it over and no other client uses it."""
        self._is_closed = True
        if self._thread is not None and self._thread.is_alive():
            self._thread.join()
        if self._share is not None:
            self._share.detach()

    def for_child_process(self) -> "Standby":
        return Standby(self._joined, self._settings)

    def _start(self, fail: Callable[[str], None]) -> None:
        joined = self._joined
        try:
            self._share = share_or_start(joined.place, joined.app_path, joined.app, self._settings)
        except IndefiniteError:
            # The client calls `take_over` again while no deployment runs.
            return
        except DefiniteError as error:
            if error.code != ErrorCode.DATA_DIR_IN_USE:
                fail(f"the deployment has stopped, and this program cannot run it: {error}")
        else:
            self._share.on_failure(fail)
