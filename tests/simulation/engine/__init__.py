"""The checks and faults that can only find bugs in raytx. Importing this package turns them on.

Each module that is imported below has a layer, which extends one class of the shipped simulator.
"""

from pathlib import Path

from raytx.app_code import user_code
from simulation.engine import aimed_cluster, cluster, workload  # noqa: F401
from simulation.engine.operations import reloads  # noqa: F401
from simulation.engine.processes import (  # noqa: F401
    client,
    log,
    real_database,
    service_calls,
    service_messages,
    service_timing,
    shard,
)

# An error that passes through a layer must not be blamed on the app.
user_code._OWN = (user_code._OWN, f"{Path(__file__).parent}/")
