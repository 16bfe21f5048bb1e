"""Runs one function as a flow, on real services."""

from datetime import timedelta

from pydantic import BaseModel

from raytx import Flow
from unit.actors.scripted_services import Script
from unit.orchestrator.core.chain_bench import ChainBench, Left, Provider, Right

SOON = timedelta(milliseconds=300)


class Steps(BaseModel):
    steps: list[str]


def step(tx, text, **more):
    service, _, lines = text.partition(": ")
    return tx.step(f"{service}.run", Script(lines=lines.split("; ")), **more)


def bench_of(function, *lines, **more):
    """Run a function as the transaction "it", after `lines` at the service "left"."""
    services = [Left(), Right(), Provider()]
    bench = ChainBench(Flow(name="it", input=Steps, run=function, services=services, **more))
    if lines:
        bench.submit(seed=["left: " + "; ".join(lines)])
    return bench


def run(function, *lines):
    bench = bench_of(function, *lines)
    bench.submit("it", it=[])
    return bench


def assert_clean(bench):
    bench.wait(300)
    assert bench.events.count("parked") == 0
    assert bench.core.open_count == 0
    assert [bench.stores[name].lock_rows() for name in ("left", "right")] == [[], []]
