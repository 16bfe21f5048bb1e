"""Benchmark the shop while sleeping flows hold stock and money and wait for approval.

Two data locations are kept for the whole comparison. One location gets the sleeping flows. The
other gets the same number of ordinary orders, so that the bounded caches are equally full in both.
The two runs that fill the locations report each actor's memory afterwards, and the actor's
`rss_growth`. Every measured run then restarts one location, warms it up and puts it under load.

After a start, services ask about their holds once, in the background. The measured load runs during
those inquiries, which is the worst case. The run that places the flows also reports
`orders_per_s_growth`. This value compares a load after the inquiries have finished with a load
before the flows were placed.
"""

import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from typing import Any

import psutil
from msgspec.structs import replace

from benchmarks import inspection, orders
from benchmarks.inspection import MB, mark_invalid
from benchmarks.orders import PATIENCE_S, WEEK_MS
from benchmarks.run_plan import LoadKind, Measured, Plan
from benchmarks.stores import FLOW_SHOP
from benchmarks.systems.raytx import STATUS_S, deploy, metered
from raytx.actors.shop.flow import app, review
from raytx.client.client import Client
from raytx.loadgen.workloads.workload import PLACE_ORDER
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.log_rows import sleepers_of
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.telemetry.metrics import MetricsWindow
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.wire.records import TransactionState
from raytx.orchestrator.wire.statuses import read_statuses

# With the default delay, a short load would be over before the startup inquiries began.
INQUIRE_AFTER_MS = 1_000
POLL_S = 0.25
WAIT_S_MAX = 600.0


def run(plan: Plan) -> Measured:
    plan = replace(plan, settings=[f"in_doubt_after_ms={INQUIRE_AFTER_MS}", *plan.settings])
    place = place_at(plan.history)
    began_s = time.perf_counter()
    if plan.scenario is LoadKind.APPROVE:
        return _approve(plan, place)
    with deploy(plan, plan.history, FLOW_SHOP) as client:
        start_s = time.perf_counter() - began_s
        measured = _load(client, plan)
        measured.figures["start_s"] = start_s
        if plan.scenario is LoadKind.FALL_ASLEEP:
            measured.figures = _place(client, plan, measured)
    if (asleep := _count(place)[0]) != plan.sleepers:
        mark_invalid(measured, f"{asleep} flows are asleep instead of {plan.sleepers}")
    return measured


def _load(client: Client, plan: Plan) -> Measured:
    workload = orders.workload_of(replace(plan, further=0))
    orders.warm_up(client, workload, plan)
    _, measured = metered(client, partial(orders.measure, client, workload, plan), ["inquiries"])
    inspection.check_outcomes(measured, plan.orders)
    for status in client.deployment.statuses(STATUS_S):
        rss = psutil.Process(status["pid"]).memory_info().rss
        measured.figures[f"rss_mb.{status['name']}"] = rss / MB
    return measured


def _place(client: Client, plan: Plan, before: Measured) -> dict[str, float]:
    """Place the plan's sleeping flows or `further` orders, and then put load on the shop again."""
    count = plan.sleepers or plan.further
    seeding = replace(plan, orders=count, warm_up=0, further=0)
    workload = orders.workload_of(seeding)
    orders.warm_up(client, workload, seeding)
    waits = {"review_ms": WEEK_MS} if plan.sleepers else {}

    def submit(number: int) -> Any:
        work = workload.work(number)
        return client.submit(work.saga, work.input | waits, key=work.key).waiting()

    began_s = time.perf_counter()
    request_all(submit, range(count), plan.concurrency)
    placed_s = time.perf_counter() - began_s
    _wait_until(lambda: _inquiries_are_over(client))
    after = _load(client, plan)
    if not after.ok:
        mark_invalid(before, "; ".join(after.notes))
    rss = [name for name in before.figures if name.startswith("rss_mb.")]
    return {
        "placed_per_s": count / placed_s,
        "orders_per_s_growth": after.orders_per_s / before.orders_per_s,
        **{name: after.figures[name] for name in rss},
        **{n.replace("_mb", "_growth"): after.figures[n] / before.figures[n] for n in rss},
    }


def _approve(plan: Plan, place: Place) -> Measured:
    with closing(place.read_log()) as log:
        ids = sleepers_of(log, PLACE_ORDER, app.saga(PLACE_ORDER).version, plan.sleepers)
    measured = Measured(ok=True, orders=len(ids), committed=0, wall_s=0.0)
    if ids:
        with deploy(plan, plan.history, FLOW_SHOP) as client:
            began_s = time.perf_counter()
            approve = partial(client.signal, review, {"approved": True})
            request_all(lambda one: approve(transaction=one), ids, plan.concurrency)
            _wait_until(lambda: _count(place) == (0, 0))
            measured.wall_s = time.perf_counter() - began_s
        with closing(place.read_log()) as log:
            states = log.rows_in("SELECT state FROM transactions WHERE txn IN", ids)
        measured.committed = sum(state == TransactionState.COMMITTED for (state,) in states)
        measured.figures = {
            "committed": measured.committed,
            "approved_per_s": measured.orders_per_s,
        }
    inspection.check_outcomes(measured, plan.sleepers)
    inspection.check_audit(measured, place.path, app)
    return measured


def request_all(request: Callable[[Any], Any], items: Iterable[Any], concurrency: int) -> None:
    pending: deque[Any] = deque()
    for item in items:
        if len(pending) == concurrency:
            pending.popleft().answer(PATIENCE_S)
        pending.append(request(item))
    for handle in pending:
        handle.answer(PATIENCE_S)


def _count(place: Place) -> tuple[int, int]:
    """Return how many transactions are asleep, and how many others are open."""
    with closing(LogReader(place.read_log())) as log:
        return sum(log.sleeper_counts().values()), log.open_count()


def _inquiries_are_over(client: Client) -> bool:
    """Whether the services have asked about every hold; they ask about a sleeper's only once."""
    metrics = MetricsWindow.between((), read_statuses(client.deployment.statuses(STATUS_S)))
    return (metrics.total("inquiries") or 0) >= (metrics.total("held") or 0)


def _wait_until(is_done: Callable[[], bool]) -> None:
    until_s = time.monotonic() + WAIT_S_MAX
    while not is_done():
        if time.monotonic() > until_s:
            raise TimeoutError(f"the deployment did not become idle within {WAIT_S_MAX:.0f} s")
        time.sleep(POLL_S)
