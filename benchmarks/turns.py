"""Measure how often one key of `Turns` changes hands, in the in-process mode.

All children of a batch take the same turn. Each handoff waits for two syncs of the disk, and for
three more if the holder has a step.
"""

import argparse
import time
from tempfile import TemporaryDirectory
from typing import Any, Final

from pydantic import BaseModel

from benchmarks.paired_runs import say
from raytx import App, Flow, Service, State, TransactionQuery, Turns, Tx, connect

COUNT: Final = 1_000


class Work(BaseModel):
    steps: int


class Tally(Service):
    name = "tally"

    def prepare_add(self, state: State, amount: int) -> None:
        state["sum"] = state.get("sum", 0) + amount

    def commit_add(self, state: State, amount: int, result: None) -> None: ...

    def rollback_add(self, state: State, amount: int, _result: None) -> None:
        state["sum"] -= amount


turns = Turns()
tally = Tally()


@Flow.define(services=[turns, tally])
async def hold(tx: Tx, work: Work) -> None:
    await turns.take(tx, "one key")
    for _ in range(work.steps):
        await tx.step(tally.prepare_add, 1)


@Flow.define(services=[])
async def hold_all(tx: Tx, work: Work) -> None:
    inputs = {f"{work.steps}/{number}": work for number in range(COUNT)}
    tx.start_all(hold, inputs, key=f"all/{work.steps}")


def measure(client: Any, steps: int) -> str:
    began_s = time.process_time()
    client.submit(hold_all, Work(steps=steps)).outcome()
    while (progress := client.batch(f"all/{steps}").answer()).open:
        time.sleep(1)
    cpu_ms = 1_000 * (time.process_time() - began_s) / COUNT
    assert progress.committed == COUNT, progress
    holders = client.transactions(TransactionQuery(flow="hold", limit=COUNT)).answer()
    times_ms = sorted(one.decided_ms for one in holders)
    rate = 1_000 * (COUNT - 1) / (times_ms[-1] - times_ms[0])
    return f"{rate:,.0f} handoffs per second, {cpu_ms:.1f} ms of CPU time each"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", default=".", help="where to create the data; use a real disk")
    folder = parser.parse_args().dir
    app = App(flows=[hold, hold_all])
    with TemporaryDirectory(dir=folder) as data, connect(data, app=app, in_process=True) as client:
        say(f"without a step: {measure(client, 0)}")
        say(f"with one step:  {measure(client, 1)}")


if __name__ == "__main__":
    main()
