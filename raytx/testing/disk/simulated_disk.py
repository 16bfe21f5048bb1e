"""A simulated disk on which the production databases run, so that tests need no model of them."""

from pathlib import Path

from raytx.storage.sqlite.disk import Connection, Files
from raytx.testing.disk.device import Crashed, Device
from raytx.testing.disk.sqlite_vfs import SimulatedFiles, open_connection

__all__ = ["Crashed", "SimulatedDisk", "SimulatedFiles"]


class SimulatedDisk(Device):
    """A `Device`, together with the `Files` interface through which databases use the device.

    Args:
        seed: the seed of all random choices.
        capacity: the size of the disk in bytes, or None for a disk that never fills up.

    Attributes:
        files: the `Files` implementation to pass to the production databases.
    """

    def __init__(self, seed: int | str = 0, *, capacity: int | None = None) -> None:
        super().__init__(seed, capacity=capacity)
        self.files: Files = SimulatedFiles(self)

    def reader(self, database: Path) -> Connection:
        """Connect as a separate process, which shares memory with the owner and outlives it."""
        assert self.shared_memory is not None
        return open_connection(self, str(database), other_process=True)
