"""Takes over an in-process deployment when the program that ran it has gone."""

import logging
import threading
from collections.abc import Callable
from contextlib import suppress

from raytx.application.app import App
from raytx.definitions.settings import Settings
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.in_process.hosts import share_or_start
from raytx.deploy.in_process.takeover_check import why_unfit
from raytx.deploy.record import poll
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError
from raytx.telemetry.event_log import tell_program

# How long a program that cannot run the deployment waits for another one to take it over.
OTHERS_S_MAX = 3.0


class Standby:
    """The standby of a client that would have run the deployment, had no other program been first.

    The workers of a web server are such clients. The directory's lock lets one of them take over,
    and the others reconnect to that one. It runs the version of the app that it has imported
    itself, which may differ from the version that ran before.
    """

    def __init__(self, joined: Deployment, settings: Settings | None) -> None:
        self._joined = joined
        self._settings = settings
        self._thread: threading.Thread | None = None
        self._share: Deployment | None = None
        self._is_closed = False

    def warn_if_unfit(self) -> None:
        """Tell the program now if it could not take over, while the other one still serves."""
        joined = self._joined
        if why := why_unfit(joined, self._settings):
            tell_program(
                logging.WARNING,
                "this program cannot take over the deployment on %s, so orders will fail once "
                "the programs that can have exited: %s",
                joined.place.data,
                why,
            )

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

    def for_child_process(self) -> Standby:
        return Standby(self._joined, self._settings)

    def _start(self, fail: Callable[[str], None]) -> None:
        try:
            self._share = self._share_or_start()
        except IndefiniteError:
            # The client calls `take_over` again while no deployment runs.
            return
        except DefiniteError as error:
            if error.code != ErrorCode.DATA_DIR_IN_USE and not self._has_other_host():
                fail(f"the deployment has stopped, and this program cannot run it: {error}")
        else:
            self._share.on_failure(fail)

    def _share_or_start(self) -> Deployment:
        joined = self._joined
        if joined.given is None:
            return share_or_start(joined.place, None, None, self._settings)
        is_object = isinstance(joined.given, App)
        return share_or_start(
            joined.place, joined.app_path, joined.app, self._settings, is_object=is_object
        )

    def _has_other_host(self) -> bool:
        with suppress(RaytxError):
            return poll(self._joined.place.running, bool, OTHERS_S_MAX) is not None
        return False
