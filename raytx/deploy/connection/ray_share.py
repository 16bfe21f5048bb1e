"""A client's share of this process's connection to Ray, which only actor handles need."""

import sys
import threading
import time
from pathlib import Path
from typing import Final

from raytx.storage.place import DeploymentRecord
from raytx.storage.processes import ProcessId, identify, is_alive

_LOOK_S: Final = 1.0


def cluster_of_program() -> str:
    """Return the address of the cluster that this program itself has connected to, or ""."""
    # Importing Ray takes a second, and a program that has not done so has no cluster.
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return ""
    from raytx.deploy.processes.ray_head import is_opened_by_raytx  # noqa: PLC0415 - as above

    return "" if is_opened_by_raytx() else str(ray.get_runtime_context().gcs_address)


class RayShare:
    """Joins a deployment's Ray cluster, and leaves a private head when that ends; thread-safe.

    Ray would otherwise end the user's program, a minute after `raytx down` or a crash of the head.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        # The address of the cluster that is joined, or "".
        self._address = ""

    def join(self, record: DeploymentRecord) -> None:
        """Raises E_CONFIG if this process is connected to another cluster, or E_UNREACHABLE."""
        from raytx.deploy.processes.ray_head import join  # noqa: PLC0415 - Ray takes a second to import

        with self._lock:
            is_new = self._address != record.address
            if is_new:
                self.leave()
            # Join every time, since the program may have called `ray.shutdown`, but keep one share.
            join(record.address, Path(record.token_path) if record.token_path else None)
            self.leave()
            self._address = record.address
        if is_new and record.servers:
            watched = record.address, [identify(pid) for pid in record.servers.values()]
            threading.Thread(
                target=self._watch, args=watched, name="raytx-ray", daemon=True
            ).start()

    def leave(self) -> None:
        with self._lock:
            if self._address:
                from raytx.deploy.processes.ray_head import leave  # noqa: PLC0415 - as above

                self._address = ""
                leave()

    def _watch(self, address: str, servers: list[ProcessId | None]) -> None:
        while self._address == address and all(one and is_alive(one) for one in servers):
            time.sleep(_LOOK_S)
        with self._lock:
            if self._address == address:
                self.leave()
