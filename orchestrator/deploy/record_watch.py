"""Follows the record of a deployment for its clients, also while its database is away."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from raytx.orchestrator.errors import RaytxError

if TYPE_CHECKING:
    from raytx.orchestrator.storage.place import DeploymentRecord, Place


class RecordWatch:
    """Reads `Place.running` without depending on a server.

    Args:
        place: of the deployment.
        record: of what runs there now.
        wait_s: how long to wait for a server; its later answer serves the next call.
    """

    def __init__(self, place: Place, record: DeploymentRecord, wait_s: float) -> None:
        self._place, self._wait_s = place, wait_s
        self._known: DeploymentRecord | None = record
        self._reader: threading.Thread | None = None

    def running(self, wait_s: float | None = None) -> DeploymentRecord | None:
        """Return the record of what runs, as far as it is known.

        Args:
            wait_s: instead of the watch's own.

        Raises:
            DefiniteError: E_DATA_DIR, a data directory cannot be read.
        """
        if not self._place.is_shared:
            return self._place.running()
        if self._reader is None or not self._reader.is_alive():
            self._reader = reader = threading.Thread(
                target=self._read, name="raytx-record", daemon=True
            )
            reader.start()
            reader.join(self._wait_s if wait_s is None else wait_s)
        return self._known

    def _read(self) -> None:
        with suppress(RaytxError):
            self._known = self._place.running()
