"""The plan and the result of one run. Both are plain data, because each run has its own process."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path

import msgspec


class LoadKind(StrEnum):
    SHOP = "shop"
    SMALLBANK = "smallbank"
    STEPS = "steps"
    # These kinds share a data location across runs. They place sleepers, put load on the shop, and
    # approve the sleepers.
    FALL_ASLEEP = "fall-asleep"
    BESIDE_SLEEPERS = "beside-sleepers"
    APPROVE = "approve"


class System(StrEnum):
    RAYTX = "raytx"
    FLOW = "raytx-flow"
    PLAIN_RAY = "plain-ray"
    FLOOR = "floor"
    DBOS_SQLITE = "dbos-sqlite"
    DBOS_SQLITE_THREADS = "dbos-sqlite-threads"
    DBOS_POSTGRES = "dbos-postgres"
    DBOS_POSTGRES_THREADS = "dbos-postgres-threads"
    POSTGRES = "postgres"
    POSTGRES_FUNCTIONS = "postgres-functions"


ON_DBOS = frozenset(system for system in System if system.startswith("dbos-"))
ON_POSTGRES = frozenset(system for system in System if "postgres" in system)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The plan of one run. If `lines` is empty, order sizes follow those of a real shop.

    `warm_up` orders come before the measured ones and are only audited; `further` orders come after
    them, to show whether memory grows. With `floor`, `concurrency` is the number of orders per
    group commit. A `rate_per_s` selects an open loop with Poisson arrivals. `seed` also determines
    the simulated failures. `settings` (`NAME=VALUE`, as for `raytx up --set`) and `kill` (kill a
    shard while all orders of a closed loop are open) apply to raytx only. The run continues from
    the data location `history`, or else uses a temporary directory, in `scratch` if that is given.
    """

    system: System = System.RAYTX
    orders: int = 20_000
    warm_up: int = 0
    concurrency: int = 1_024
    lines: str = "1-3"
    seed: int = 1
    settings: list[str] = []
    rate_per_s: float = 0.0
    history: str = ""
    kill: bool = False
    further: int = 0
    scratch: str = ""
    scenario: LoadKind = LoadKind.SHOP
    # These fields are for SmallBank. `zipf` is the skew of the customers' popularity, and 0 means
    # uniform.
    customers: int = 100_000
    zipf: float = 0.0
    # The number of steps per flow, and the number of sleeping flows in `history`.
    steps: int = 0
    sleepers: int = 0


class Measured(msgspec.Struct, kw_only=True):
    """The result of one run. `ok` means that the audit, or a rival's balance check, passed.

    `orders` counts the measured orders with an outcome, and `wall_s` runs from the first submit to
    the last outcome. `latency_ms` has p50, p90, p99, p999 and the mean, counted from the submit or,
    in an open loop, the intended arrival. CPU is user and system time by role. The names in
    `figures` include their units.
    """

    ok: bool
    orders: int
    committed: int
    wall_s: float
    latency_ms: dict[str, float] = {}
    cpu_us_per_order: dict[str, float] = {}
    figures: dict[str, float] = {}
    notes: list[str] = []

    @property
    def orders_per_s(self) -> float:
        return self.orders / self.wall_s if self.wall_s else 0.0

    def require(self, holds: bool, problem: str) -> None:  # noqa: FBT001 - reads like an assert
        """Mark the run as invalid unless the condition holds."""
        if not holds:
            self.ok = False
            self.notes.append(problem)

    def value(self, name: str) -> float:
        """Return a value such as `orders_per_s`, or raise KeyError if it was not measured."""
        if name == "orders_per_s":
            return self.orders_per_s
        group, dot, member = name.partition(".")
        if dot and group == "latency_ms":
            return self.latency_ms[member]
        if dot and group == "cpu_us_per_order":
            cost = self.cpu_us_per_order
            return sum(cost.values()) if member == "total" else cost[member]
        return self.figures[name]


@contextmanager
def data_directory(plan: Plan) -> Iterator[Path]:
    if plan.history:
        yield Path(plan.history)
        return
    with tempfile.TemporaryDirectory(prefix="raytx-bench-", dir=plan.scratch or None) as made:
        yield Path(made) / "data"
