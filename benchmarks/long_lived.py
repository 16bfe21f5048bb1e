"""Measures started transactions and `tx.receive` on a real deployment, in a minute or two.

It prints three ratios: the rate of started flows to that of submitted ones, each actor's memory
after many delayed starts to its memory after as many ordinary starts, and the time for receiving
ten times as many events.
"""

import argparse
import json
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import psutil
from pydantic import BaseModel

from benchmarks.long_flows import Count, counter
from raytx import App, Client, Event, Flow, Tx, connect
from raytx.orchestrator.transaction_log.reader import LogReader

APP = "benchmarks.long_lived:app"
CHILDREN_PER_PARENT = 100
IN_FLIGHT = 1_024
WAIT_S_MAX = 300.0


class Batch(BaseModel):
    prefix: str
    is_delayed: bool


added = Event("added", Count)


async def add(tx: Tx, count: Count) -> None:
    await tx.step(counter.prepare_add, count)


async def start_batch(tx: Tx, batch: Batch) -> None:
    at = tx.now + timedelta(days=30) if batch.is_delayed else None
    for number in range(CHILDREN_PER_PARENT):
        tx.start("add", Count(count=1), key=f"{batch.prefix}-{number}", at=at)


async def receive_all(tx: Tx, events: Count) -> int:
    return sum([(await tx.receive(added)).body.count for _ in range(events.count)])


app = App(
    [counter],
    [
        Flow(name="add", input=Count, run=add, services=[counter]),
        Flow(name="start_batch", input=Batch, run=start_batch, services=[]),
        Flow(name="receive_all", input=Count, run=receive_all, services=[], events=[added]),
    ],
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--orders", type=int, default=20_000, help="flows in each timed load")
    parser.add_argument("--delayed", type=int, default=100_000, help="delayed children")
    parser.add_argument("--events", type=int, default=1_000, help="events of the longer flow")
    parser.add_argument("--dir", type=Path, help="where to put the data; use a real disk")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.dir) as data,
        connect(Path(data), app=APP) as client,
    ):
        _submitted_per_s(client, "warm", options.orders // 4)
        submitted = _submitted_per_s(client, "submitted", options.orders)
        started = _started_per_s(client, "started", options.orders, is_delayed=False)
        few_s = min(_receive_s(client, f"few-{n}", options.events // 10) for n in range(3))
        many_s = min(_receive_s(client, f"many-{n}", options.events) for n in range(3))
        # Fill the bounded caches first, so that only the delay can explain any growth.
        _started_per_s(client, "filling", options.delayed, is_delayed=False)
        before = _rss(client)
        _started_per_s(client, "delayed", options.delayed, is_delayed=True)
        growth = {name: round(rss / before[name], 3) for name, rss in _rss(client).items()}
    result = {
        "submitted_per_s": round(submitted),
        "started_per_s": round(started),
        "started_to_submitted": round(started / submitted, 2),
        "many_to_few_events": round(many_s / few_s, 2),
        "rss_growth": growth,
    }
    print(json.dumps(result, indent=2))  # noqa: T201 - the benchmark's output


def _submitted_per_s(client: Client, name: str, count: int) -> float:
    began_s = time.perf_counter()
    _commit_all(lambda n: client.submit("add", Count(count=1), key=f"{name}-{n}"), range(count))
    _wait_until_idle(client)
    return count / (time.perf_counter() - began_s)


def _started_per_s(client: Client, name: str, count: int, *, is_delayed: bool) -> float:
    """Start children in waves that have as many transactions as the client keeps in flight."""
    _wait_until_idle(client)
    before = _counts(client)
    began_s = time.perf_counter()
    parents = count // CHILDREN_PER_PARENT
    wave = IN_FLIGHT // CHILDREN_PER_PARENT

    def submit(number: int) -> Any:
        batch = Batch(prefix=f"{name}-{number}", is_delayed=is_delayed)
        return client.submit("start_batch", batch, key=batch.prefix)

    for first in range(0, parents, wave):
        _commit_all(submit, range(first, min(first + wave, parents)))
        _wait_until_idle(client, open_max=IN_FLIGHT)
    _wait_until_idle(client)
    took_s = time.perf_counter() - began_s
    children = parents * CHILDREN_PER_PARENT
    expected = (parents, children) if is_delayed else (parents + children, 0)
    if (
        found := tuple(now - then for now, then in zip(_counts(client), before, strict=True))
    ) != expected:
        raise RuntimeError(f"{found} transactions committed and sleep, instead of {expected}")
    return children / took_s


def _receive_s(client: Client, key: str, count: int) -> float:
    """Send one event after the other, so that the flow sleeps and wakes for most of them."""
    handle = client.submit("receive_all", Count(count=count), key=key)
    handle.waiting().answer(WAIT_S_MAX)
    began_s = time.perf_counter()
    for number in range(count):
        client.signal(added, Count(count=1), key=key, item=str(number)).answer(WAIT_S_MAX)
    if (received := client.lookup(key=key).outcome(WAIT_S_MAX).value) != count:
        raise RuntimeError(f"the flow received {received} of {count} events")
    return time.perf_counter() - began_s


def _commit_all(submit: Callable[[int], Any], numbers: Iterable[int]) -> None:
    pending: deque[Any] = deque()
    for number in numbers:
        if len(pending) == IN_FLIGHT:
            _check(pending.popleft())
        pending.append(submit(number))
    for handle in pending:
        _check(handle)


def _check(handle: Any) -> None:
    if (outcome := handle.outcome(WAIT_S_MAX)).code:
        raise RuntimeError(f"a transaction did not commit: {outcome}")


def _counts(client: Client) -> tuple[int, int]:
    """Return how many transactions have committed, and how many sleep."""
    with closing(LogReader(client.deployment.place.read_log())) as log:
        return log.counts().get("committed", 0), sum(log.sleeper_counts().values())


def _wait_until_idle(client: Client, open_max: int = 0) -> None:
    until_s = time.monotonic() + WAIT_S_MAX
    while time.monotonic() < until_s:
        with closing(LogReader(client.deployment.place.read_log())) as log:
            if log.open_count() <= open_max:
                return
        time.sleep(0.02)
    raise TimeoutError(f"the deployment did not become idle within {WAIT_S_MAX:.0f} s")


def _rss(client: Client) -> dict[str, int]:
    statuses = client.deployment.statuses(WAIT_S_MAX)
    return {status["name"]: psutil.Process(status["pid"]).memory_info().rss for status in statuses}


if __name__ == "__main__":
    main()
