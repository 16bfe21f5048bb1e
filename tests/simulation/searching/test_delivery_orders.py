"""The real actors under every order in which the network can deliver their messages."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import override

import pytest
from pydantic import BaseModel

from raytx import App, Refused, Saga, Service, State, Step
from raytx.definitions.settings import FaultSettings
from raytx.testing import Options
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.processes.process import NetworkMessage
from raytx.testing.simulation.schedule import BOOT_MS, at_rest, settle
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.simulator import run_opening

# Long enough for a commit to finish and for deferred commands to be sent.
HOP_MS = 12


class Nothing(BaseModel):
    pass


class OneUnit(Service):
    """Has one unit, and refuses the second transaction that asks for it."""

    name = "a"

    def prepare_take(self, state: State, request: Nothing) -> Nothing | Refused:
        if "taken" in state:
            return Refused("TAKEN", "another transaction has it")
        state["taken"] = True
        return Nothing()

    def commit_take(self, state: State, request: Nothing, result: Nothing) -> None: ...

    def rollback_take(self, state: State, request: Nothing, result: Nothing) -> None:
        del state["taken"]


class OtherUnit(OneUnit):
    name = "b"


def saga(name: str, **after: list[str]) -> Saga:
    steps = [
        Step(
            name=one,
            service=one,
            operation="take",
            request=lambda _: {},
            compensation="undo",
            after=before,
        )
        for one, before in after.items()
    ]
    return Saga(name=name, input=Nothing, steps=steps)


APP = App(
    [OneUnit(), OtherUnit()],
    [saga("both", a=[], b=[]), saga("a_b", a=[], b=["a"]), saga("b_a", b=[], a=["b"])],
)


class HeldNetwork(SimulatedCluster):
    """After startup, this network delivers a message only when the test tells it to."""

    in_flight: list[NetworkMessage] | None = None

    @override
    def _transmit(self, message: NetworkMessage) -> None:
        # Empty calls and replies carry no data, so their order cannot matter.
        if self.in_flight is None or message.method in ("poll", "nothing"):
            super()._transmit(message)
        else:
            self.in_flight.append(message)

    def deliver(self, index: int) -> None:
        self._network.deliver_after(0, self.in_flight.pop(index))
        self.run_until(self.now_ms + HOP_MS)


def booted(kind: type[SimulatedCluster], refusing: str = "") -> SimulatedCluster:
    cluster = kind(run_opening(APP), Options(), SeededRandom(1))
    cluster.service_faults = {refusing: FaultSettings(decline=1.0)} if refusing else {}
    cluster.start_all()
    cluster.run_until(BOOT_MS)
    return cluster


def submit(cluster: SimulatedCluster, name: str) -> None:
    payload = APP.flow_named(name).encode_input({})
    cluster.run_as(cluster.client, cluster.client.submit, name, name, payload, 0)


def outcomes_of_every_order(name: str, refusing: str) -> Iterator[str]:
    # For each delivery, the index of the chosen message and the number of candidates.
    path: list[tuple[int, int]] = []
    while True:
        cluster = booted(HeldNetwork, refusing)
        cluster.in_flight = []
        depth = 0
        submit(cluster, name)
        while cluster.in_flight or not at_rest(cluster):
            if not cluster.in_flight:
                cluster.run_until(cluster.now_ms + HOP_MS)
                assert cluster.now_ms < 1_000, "a timeout was needed"
                continue
            if depth == len(path):
                path.append((0, len(cluster.in_flight)))
            cluster.deliver(path[depth][0])
            depth += 1
        settle(cluster)
        (answer,) = cluster.answers
        cluster.dismantle()
        yield answer.outcome.status.name
        while path and path[-1][0] + 1 == path[-1][1]:
            path.pop()
        if not path:
            return
        path[-1] = (path[-1][0] + 1, path[-1][1])


@pytest.mark.parametrize(
    ("name", "refusing", "status", "at_least"),
    [
        ("a_b", "", "COMMITTED", 6),
        ("a_b", "a", "ABORTED", 1),
        ("a_b", "b", "ABORTED", 6),
        ("both", "", "COMMITTED", 36),
        ("both", "a", "ABORTED", 100),
    ],
)
def test_every_delivery_order_gives_a_correct_outcome(
    name: str, refusing: str, status: str, at_least: int
) -> None:
    outcomes = list(outcomes_of_every_order(name, refusing))
    assert set(outcomes) == {status}
    assert len(outcomes) >= at_least


@pytest.mark.parametrize(
    ("names", "later_ms"), list(product([("a_b", "b_a"), ("b_a", "a_b")], range(8)))
)
def test_transactions_that_lock_in_opposite_orders_do_not_wait_for_each_other(
    names, later_ms, occurred
) -> None:
    cluster = booted(SimulatedCluster)
    submit(cluster, names[0])
    cluster.run_until(cluster.now_ms + later_ms)
    submit(cluster, names[1])
    cluster.run_until(cluster.now_ms + 100)
    assert at_rest(cluster), "a transaction waited for a timeout"
    settle(cluster)
    committed = [answer.outcome.status.name for answer in cluster.answers].count("COMMITTED")
    assert committed <= 1
    for service in "ab":
        states = [row.state for row in cluster.stores.read_service(service).states()]
        assert states.count("COMMITTED") == committed
    occurred("opposite_order")
