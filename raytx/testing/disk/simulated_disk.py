"""A simulated disk on which the production databases run, so that tests need no model of them."""

from pathlib import Path

from raytx.orchestrator.storage.sqlite.disk import Connection, Files
from raytx.testing.disk.device import Device
from raytx.testing.disk.sqlite_vfs import SimulatedFiles, open_connection
from raytx.testing.simulation.world import Crashed

__all__ = ["Crashed", "SimulatedDisk", "SimulatedFiles"]


class SimulatedDisk(Device):
    """A `Device` with the port through which databases use it.

    Args:
        seed: all random choices follow from it.
        capacity: bytes; None = never full.

    Attributes:
        files: the port for the production databases.
    """

    def __init__(self, seed: int | str = 0, *, capacity: int | None = None) -> None:
        super().__init__(seed, capacity=capacity)
        self.files: Files = SimulatedFiles(self)

    def reader(self, database: Path) -> Connection:
        """Connect as another process that outlives the owner and shares memory with it."""
        assert self.shared_memory is not None
        return open_connection(self, str(database), other_process=True)
