"""A flow that has charged for a generated id runs again only for a deadlock or a standstill."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from datetime import timedelta
from itertools import count
from unittest.mock import patch

import pytest
from pydantic import BaseModel

from raytx import App, Call, Flow, NotYet, Service, Tx
from raytx.orchestrator.core.locks import spared_flows
from raytx.orchestrator.core.policy import locks
from raytx.orchestrator.core.policy.verdicts import Rerun, RuleName
from raytx.shared_policy.services import STANDSTILL_MS
from raytx.testing import Simulator, Workload
from raytx.wire.ids import partition_of_key
from simulation.club_cluster import Driven
from simulation.databases.model import with_empty_databases
from simulation.engine.observers import calm_phase
from simulation.generated_sql import Tables
from simulation.held_shop import Counters
from simulation.programs import Op, Program


class Errand(BaseModel):
    """Each action is "sleep MS", "call MS", "charge", "SERVICE new" or "SERVICE ROW"."""

    actions: list[str] = []


class Partner(Service):
    name = "partner"
    call_ms_max = 10

    async def prepare_call(self, call: Call, request: tuple[int, int]) -> NotYet | None:
        _, takes_ms = request
        return NotYet("slow", retry_after_ms=takes_ms) if takes_ms and call.attempt == 1 else None

    async def commit_call(self, call: Call, request: tuple[int, int], result: None) -> None: ...

    async def rollback_call(self, call: Call, request: tuple[int, int], result: None) -> None: ...


async def errand(tx: Tx, data: Errand) -> None:
    generated_id = 0
    for action in data.actions:
        match action.split():
            case ["sleep", ms]:
                await tx.sleep(timedelta(milliseconds=int(ms)))
            case ["call", ms]:
                await tx.step("partner.call", (0, int(ms)), name="label")
            case ["charge"]:
                await tx.step("partner.call", (generated_id, 0), name="charge")
            case ["state", key]:
                await tx.step("state.write", key)
            case [service, "new"]:
                inserted = await tx.step(f"{service}.run", Program(ops=[Op("insert", "")]))
                generated_id = inserted.digest
            case [service, row]:
                await tx.step(f"{service}.run", Program(ops=[Op("update", row)]))


_SERVICES = [Tables("orders"), Tables("stock"), Counters("state"), Partner()]
_FLOW = Flow(
    name="errand",
    input=Errand,
    run=errand,
    services=_SERVICES,
    deadline_ms=50_000,
    example=lambda _: Errand(),
)
app = App(_SERVICES, [_FLOW])


class Errands(Driven):
    """Orders alternate between the shards."""

    keys: tuple[str, ...] = ()

    def order(self, *actions: str, then_ms: int = 20) -> str:
        number = len(self.keys)
        keys = (f"{number}-{n}" for n in count())
        key = next(key for key in keys if partition_of_key(key) % 2 == number % 2)
        self.keys += (key,)
        self.submit("errand", Errand(actions=list(actions)), key)
        self.run_for(then_ms)
        return key

    def committed(self) -> int:
        ends = (self.stored(key).decided for key in self.keys)
        return sum(end is not None and not end.code for end in ends)

    def repeated_charges(self) -> int:
        stages = (stage for key in self.keys for stage in self.stored(key).flow.stages)
        return sum(step.name.startswith("charge.r") for stage in stages for step in stage.steps)


@contextmanager
def errands(shards: int, **connections: int) -> Iterator[Errands]:
    books = Simulator(Workload(app, "errand"), empty=with_empty_databases(app)).books
    cluster = Errands(books, [], [], {}, shards)
    cluster.options = replace(cluster.options, **connections)
    with closing(cluster.stores):
        cluster.boot()
        yield cluster
        cluster.stop()


def buy(*later: str) -> tuple[str, ...]:
    return "orders new", "charge", *later


def test_older_flows_wait_for_a_connection_while_a_line_moves(shards):
    with errands(shards, connections_max=4) as shop:
        for number in range(10):
            shop.order(f"sleep {1_000 + 800 * number}", f"state k{number}", "orders new")
        for _ in range(12):
            shop.order(*buy("stock a", "call 700"))
        shop.run_for(20_000)
        assert shop.committed() == 22
        assert shop.repeated_charges() == 0


@pytest.mark.parametrize("wanted", ["orders b", "state b"])
@pytest.mark.parametrize("popular", ["stock a", "state a"])
def test_an_older_flow_waits_for_the_lock_of_a_buyer_in_a_moving_line(shards, wanted, popular):
    with errands(shards) as shop:
        shop.order("sleep 1500", wanted)
        for _ in range(4):
            shop.order(*buy(popular, "call 2000"))
        shop.order(wanted, *buy(popular))
        shop.run_for(20_000)
        assert shop.committed() == 6
        assert shop.repeated_charges() == 0


@pytest.mark.parametrize(
    "ring",
    [
        ("orders a", "stock a"),
        ("orders a", "state a"),
        ("orders a", "stock a", "orders b", "stock b"),
        ("stock a", "state a", "orders a"),
    ],
)
def test_a_deadlock_over_locks_costs_one_charge_and_no_standstill(shards, ring):
    with errands(shards) as shop:
        for first, second in zip(ring, (*ring[1:], ring[0]), strict=True):
            shop.order("orders new", first, "charge", "call 300", second)
        shop.run_for(STANDSTILL_MS // 2)
        assert shop.committed() == len(ring)
        assert shop.repeated_charges() == 1


def test_a_deadlock_is_seen_after_a_key_has_changed_hands(shards):
    with errands(shards) as shop:
        shop.order("state a", "orders new", "call 600")
        shop.order("state a", "stock a")
        shop.order("stock a", *buy("state a"))
        shop.run_for(STANDSTILL_MS // 2)
        assert shop.committed() == 3


def test_a_deadlock_over_connections_costs_one_charge_and_no_standstill(shards):
    with errands(shards, connections_max=3) as shop:
        for first, second in [("orders", "stock"), ("stock", "orders")] * 3:
            shop.order(f"{first} new", "charge", "call 300", f"{second} new")
        shop.run_for(STANDSTILL_MS // 2)
        assert shop.committed() == 6
        assert shop.repeated_charges() == 1


@pytest.mark.parametrize("connections", [0, 3])
def test_a_deadlock_that_no_shard_sees_ends_after_a_standstill(shards, connections):
    row = "new" if connections else "a"
    ways = [("orders", "stock"), ("stock", "orders")] * (connections or 1)
    with (
        errands(shards, connections_max=connections) as shop,
        patch.object(spared_flows, "deadlocks", lambda _: []),
        patch.object(calm_phase, "DEADLOCK_MS_MAX", 2 * STANDSTILL_MS),
    ):
        for first, second in ways:
            shop.order(f"{first} new", f"{first} {row}", "charge", "call 300", f"{second} {row}")
        shop.run_for(STANDSTILL_MS - 500)
        assert shop.committed() == 0
        shop.run_for(3_000)
        assert shop.committed() == len(ways)
        assert 1 <= shop.repeated_charges() <= shards


@pytest.mark.parametrize("has_pause", [True, False])
def test_the_pause_of_a_victim_keeps_repeated_deadlocks_from_using_up_its_five_calls(has_pause):
    """Each older flow takes its row in time to meet the victim's next run in a deadlock."""
    at_once = patch.object(locks, "on_wound", lambda *_, **__: Rerun(RuleName.WOUND))
    with (
        patch.object(_SERVICES[0], "frees_rows_in_outages", new=True),
        nullcontext() if has_pause else at_once,
        errands(1) as shop,
    ):
        for number in range(7):
            shop.order(f"sleep {300 + 500 * number}", "stock a", "call 400", "orders a")
        victim = shop.order("orders new", "orders a", "charge", "call 300", "stock a")
        shop.run_for(30_000)
        assert shop.stored(victim).decided.code == ("" if has_pause else "E_FINGERPRINT")
