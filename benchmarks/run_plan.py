"""The plan and the result of one run, as plain data, since every run has a process of its own."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path

import msgspec

ORDERS = 20_000
CONCURRENCY = 1_024
CUSTOMERS = 100_000


class Scenario(StrEnum):
    SHOP = "shop"
    SMALLBANK = "smallbank"
    STEPS = "steps"
    # On a data location that outlasts the run: place sleepers, load the shop, approve them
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
    """One run.

    Attributes:
        system: system that the orders are placed with.
        orders: number of measured orders.
        warm_up: orders placed before them, which only the audit includes.
        concurrency: orders in flight; with `floor`: orders per group commit.
        lines: lines per order, `1-3`; "": as measured at a real shop.
        seed: of the orders and of simulated failures.
        settings: of the deployment, `NAME=VALUE` as `raytx up --set` takes them; for raytx only.
        rate_per_s: open loop with Poisson arrivals at this rate; 0: closed loop.
        history: a data location with transactions to continue from; "": a new directory.
        kill: kill a shard with all orders open; closed loop, raytx only.
        further: orders placed after the measured ones on the same deployment, to see memory grow.
        scratch: directory for temporary data directories; "": the system's.
        scenario: what an order is; the following attributes belong to one scenario each.
        customers: of SmallBank.
        zipf: the exponent of their popularity; 0: uniform.
        steps: of each flow.
        sleepers: how many flows sleep in `history`.
    """

    system: System = System.RAYTX
    orders: int = ORDERS
    warm_up: int = 0
    concurrency: int = CONCURRENCY
    lines: str = "1-3"
    seed: int = 1
    settings: list[str] = []
    rate_per_s: float = 0.0
    history: str = ""
    kill: bool = False
    further: int = 0
    scratch: str = ""
    scenario: Scenario = Scenario.SHOP
    customers: int = CUSTOMERS
    zipf: float = 0.0
    steps: int = 0
    sleepers: int = 0


class Measured(msgspec.Struct, kw_only=True):
    """The result of one run.

    Attributes:
        ok: whether its audit (for other systems: their balances) found nothing wrong.
        orders: measured orders with an outcome.
        committed: those of them that committed.
        wall_s: from the first submit to the last outcome.
        latency_ms: p50, p90, p99, p999 and mean, from submit (open loop: intended arrival) to
            outcome.
        cpu_us_per_order: by role, user and system.
        figures: other values, with the unit in the name.
        notes: for the user.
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

    def value(self, name: str) -> float:
        """Return `orders_per_s`, `latency_ms.p99` or the like; KeyError if it was not measured."""
        if name == "orders_per_s":
            return self.orders_per_s
        group, dot, member = name.partition(".")
        if dot and group == "latency_ms":
            return self.latency_ms[member]
        if dot and group == "cpu_us_per_order":
            return (
                sum(self.cpu_us_per_order.values())
                if member == "total"
                else self.cpu_us_per_order[member]
            )
        return self.figures[name]


@contextmanager
def data_directory(plan: Plan) -> Iterator[Path]:
    if plan.history:
        yield Path(plan.history)
        return
    with tempfile.TemporaryDirectory(prefix="raytx-bench-", dir=plan.scratch or None) as made:
        yield Path(made) / "data"
