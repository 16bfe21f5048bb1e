"""Measure how often one key of `Turns` changes hands, in the in-process mode.

A batch of transactions takes the same turn, and each of them then writes once to state in raytx.
"""

import argparse
import time
from tempfile import TemporaryDirectory

from pydantic import BaseModel

from benchmarks.paired_runs import say
from raytx import App, Flow, Service, State, Turns, Tx, connect


class Size(BaseModel):
    count: int


class Clock(Service):
    name = "clock"

    def prepare_tick(self, state: State, _number: int) -> None:
        state["ticks"] = state.get("ticks", 0) + 1
        ticks_s.append(time.monotonic())

    def commit_tick(self, state: State, number: int, result: None) -> None: ...

    def rollback_tick(self, state: State, number: int, result: None) -> None: ...


ticks_s: list[float] = []
turns = Turns()
clock = Clock()


@Flow.define(services=[turns, clock])
async def tick(tx: Tx, size: Size) -> None:
    await turns.take(tx, "one key")
    await tx.step(clock.prepare_tick, size.count)


@Flow.define(services=[])
async def tick_all(tx: Tx, size: Size) -> None:
    inputs = {f"tick/{number}": Size(count=number) for number in range(size.count)}
    tx.start_all(tick, inputs, key="ticks")


app = App(flows=[tick, tick_all])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=2_000, help="the number of transactions")
    parser.add_argument("--dir", default=None, help="where to put the data")
    arguments = parser.parse_args()
    with (
        TemporaryDirectory(dir=arguments.dir) as data,
        connect(data, app=app, in_process=True) as client,
    ):
        began_s = time.process_time()
        client.submit(tick_all, Size(count=arguments.count)).outcome()
        while (progress := client.batch("ticks").answer()).open:
            time.sleep(1)
        cpu_ms = 1_000 * (time.process_time() - began_s) / arguments.count
    assert progress.committed == arguments.count, progress
    rate = (len(ticks_s) - 1) / (ticks_s[-1] - ticks_s[0])
    say(f"{rate:,.0f} handoffs per second, {cpu_ms:.1f} ms of CPU time each")


if __name__ == "__main__":
    main()
