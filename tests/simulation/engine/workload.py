"""The methods with which a workload of these tests adds its own releases, operators and checks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from raytx.application.app import App
from raytx.testing import Workload
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.layers import layer
from raytx.wire.records import Begun
from simulation.engine.layered import SimulatedCluster


@layer
class CheckedWorkload(Workload):
    def migrated(self, migrations: int) -> App:
        """Return the release of the app whose services have this many further migrations."""
        return self.app

    def wrong_errors(self, errors: Iterable[str]) -> Iterator[str]:
        """Yield the errors and aborts that only broken isolation can cause in this app."""
        return iter(())

    def watch(self, cluster: SimulatedCluster) -> None:
        """Add this workload's own operators and checks to a cluster, also to a restored one."""

    def bystanders(self, options: Options, orders: Sequence[Begun]) -> Iterator[Begun]:
        """Yield the good orders that neither a fault nor a bad order's keys can make abort."""
        return iter(())
