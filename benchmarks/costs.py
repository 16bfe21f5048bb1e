"""Measure the "Other costs" of `README.md`: `python -m benchmarks.costs [NAME...]`."""

import argparse
import json
import signal
import subprocess
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import msgspec
import psutil
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider, sampling
from rich.console import Console

from benchmarks import orders
from benchmarks.run_plan import Plan
from benchmarks.stages import Stages
from benchmarks.stores import SHOP, BaselineStores
from benchmarks.systems.floor import write_history
from raytx import Client, TransactionQuery, connect
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.admin.deployed import open_log
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.deploy_check import check_app, next_requests
from raytx.loadgen.evidence import Evidence
from raytx.loadgen.load import LoadSession
from raytx.loadgen.load_plan import LoadPlan
from raytx.loadgen.workloads.workload import PLACE_ORDER, ShopWorkload
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.definitions.saga import Context, decode_plain, encode_plain
from raytx.orchestrator.runtime.actor import collect_garbage_rarely
from raytx.orchestrator.shard.tracing import ShardSpans
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.log_rows import ABORTED, saga_term
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.telemetry.tracer import Tracer
from raytx.orchestrator.transaction_log.queries import buckets_with
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.orchestrator.wire import log_messages, messages, records
from raytx.orchestrator.wire.ids import make_id, partition_of_key
from raytx.orchestrator.wire.records import Begun, Decided, Decision, Ended, Record
from raytx.testing.postgres_server import PostgresServer
from tests.signals import send_signal

DAY_MS = 86_400_000
# The start of a day, and therefore of a bucket of the log's time index.
MIDNIGHT_MS = 20_000 * DAY_MS
BUCKET_MS = 256
GROUP = 512
REPEATS = 3
POLL_S = 0.1
# Multiplies a count by `--scale`.
Scaled = Callable[[int], int]
# The Unix times of an order's submit and outcome, in seconds.
Interval = tuple[float, float]


def listing(folder: Path, scaled: Scaled) -> str:
    """Time the search of `raytx list --saga place_order --state aborted`, with a warm page cache.

    Every bucket of the time index has a committed order and an aborted return, so the index rules
    out nothing. Only the oldest transaction matches. The command's startup is not included.
    """
    place = place_at(folder / "data")
    buckets = scaled(400)
    times_s = []

    def history(number: int, begun: Begun) -> list[Record]:
        if number % BUCKET_MS:
            return _ended(begun, Decision.COMMIT)
        saga = "return_items" if number else PLACE_ORDER
        return _ended(msgspec.structs.replace(begun, saga=saga), Decision.ABORT)

    count = buckets * BUCKET_MS
    _write_log(place, count, history)
    with closing(place.read_log()) as sql:
        terms = [saga_term(PLACE_ORDER), ABORTED]
        assert len([*buckets_with(sql, terms, newest="f", oldest="")]) == buckets
    for _ in range(REPEATS):
        began_s = time.perf_counter()
        with open_log(place) as log:
            found = log.find(TransactionQuery(saga=PLACE_ORDER, state="aborted"))
        times_s.append(time.perf_counter() - began_s)
        assert [summary.began_ms for summary in found] == [MIDNIGHT_MS]
    return f"{median(times_s) * 1e6 / count:.2f} s per million transactions, scaled from {count:,}"


def restart(folder: Path, _: Scaled) -> str:
    """Kill each actor of an idle shop, and read the CPU time of its successor once that serves.

    The fork server has already imported the shop, so the figure does not include an app's import.
    """
    with connect(folder / "data", app=SHOP, in_process=False) as client:
        spent_s = [_restart_cpu_s(client, name) for name in client.deployment.actor_names]
    spread = f"{min(spent_s):.2f} to {max(spent_s):.2f} s over {len(spent_s)} actors"
    return f"{median(spent_s):.2f} s of CPU ({spread})"


def backup(folder: Path, scaled: Scaled) -> str:
    """Place one order at a time on Ray, in turn without and during `raytx backup`."""
    data = folder / "data"
    count = scaled(100_000)
    plan = Plan(orders=20_000, concurrency=1)
    write_history(data, count, plan=plan, span_ms=DAY_MS)
    workload = orders.workload_of(plan)
    alone = list[Interval]()
    during = list[Interval]()
    with connect(data, app=SHOP, in_process=False) as client:
        orders.warm_up(client, workload, plan)
        placed = _one_at_a_time(client, workload)
        # A sync takes longer while a write-ahead log still grows, so skip the first orders.
        next(islice(placed, scaled(500), None))
        for number in range(REPEATS):
            alone += islice(placed, scaled(500))
            during += _during_backup(data, folder / f"backup-{number}", count, placed)
    return f"{_latency(alone)} alone; {_latency(during)} during backups of {count:,} transactions"


def deploy_check(folder: Path, scaled: Scaled) -> str:
    """Check undecided orders with three prepared steps, as the previous and the new code do.

    Both passes run in this process, so the startup and the pipes of their processes are left out.
    """
    data = folder / "data"
    count = scaled(20_000)
    checked = set[str]()
    # A deployment stores the definitions with which the check compares the new code.
    connect(data, app=SHOP, in_process=True).close()
    workload = orders.workload_of(Plan(orders=count))
    with BaselineStores(data, _now_ms) as stores:
        stores.seed(workload)
        for first in range(0, count, GROUP):
            _prepare(stores, _inputs(workload, first, min(first + GROUP, count)))
    place = place_at(data)
    changed = definitions_of(stores.app, SHOP, "changed")
    began_s = time.process_time()
    previous = list(next_requests(place, stores.app))
    check_app(place, stores.app, changed, previous, starting=checked.add)
    cpu_s = time.process_time() - began_s
    assert len(previous) == len(checked - {""}) == count
    return f"{cpu_s * 100_000 / count:.1f} s of CPU per 100,000 open orders, scaled from {count:,}"


def tracing(folder: Path, scaled: Scaled) -> str:
    """Measure the shard's CPU time as `benchmarks.stages` does; the variants take turns."""
    count = scaled(10_000)
    counter = _SpanCounter()
    workload = orders.workload_of(Plan(orders=count))
    variants = dict[str, Stages]()
    samplers = {"untraced": None, "unsampled": sampling.ALWAYS_OFF, "sampled": sampling.ALWAYS_ON}
    with ExitStack() as stack:
        for name, sampler in samplers.items():
            stores = stack.enter_context(BaselineStores(folder / name, _now_ms))
            stores.seed(workload)
            variants[name] = _TracedStages(stores, sampler, counter) if sampler else Stages(stores)
        collect_garbage_rarely()
        for first in range(0, count, GROUP):
            for stages in variants.values():
                stages.place(_inputs(workload, first, min(first + GROUP, count)))
    assert all(stages.committed == count for stages in variants.values())
    assert counter.roots == count, "exactly the sampled orders must have a trace"
    costs = [
        f"{variant.cpu_s['shard'] * 1e6 / count:,.0f} µs {name}"
        for name, variant in variants.items()
    ]
    return f"{', '.join(costs)} ({counter.spans / count:.0f} spans) of the shard's CPU per order"


def load_check(folder: Path, scaled: Scaled) -> str:
    """Measure the peak of Python's allocations during the final check of `raytx load`.

    Three loads of N, N and 2 N orders share a log, and their differences exclude the fixed costs.
    """
    count = scaled(5_000)
    # Long runs skip the replay of the ledgers, so skip it in these short runs too.
    with patch("raytx.loadgen.load.REPLAY_ROWS_MAX", 0):
        first, second, third = (_check_peak_bytes(folder / "data", n * count) for n in (1, 1, 2))
    stored_kb = (second - first) / count / 1_000
    order_kb = (third - second) / count / 1_000 - stored_kb
    return f"{order_kb:.2f} KB per order, plus {stored_kb:.2f} KB per transaction in the log"


def expiry(folder: Path, scaled: Scaled) -> str:
    """Time the purge of a day on PostgreSQL, in which every second transaction is a sleeping flow.

    The log's only writer runs the purge, so appends wait for as long.
    """
    count = scaled(100_000)
    now_ms = MIDNIGHT_MS
    times_s = []
    wait = messages.FlowWait(
        "approval", item="", since_ms=MIDNIGHT_MS, until_ms=MIDNIGHT_MS + 30 * DAY_MS
    )

    def history(number: int, begun: Begun) -> list[Record]:
        if number % 2:
            return _ended(begun, Decision.COMMIT)
        stage = records.Staged(
            begun.transaction, number=0, at_ms=begun.began_ms, answers=[], steps=[], wait=wait
        )
        return [msgspec.structs.replace(begun, is_flow=True), stage]

    # The server may run as another user, who cannot enter the temporary folder.
    with PostgresServer(str(folder.parent)) as server:
        place = place_at(server.url)
        _write_log(place, 2 * count, history)
        server.sql("VACUUM ANALYZE")
        with closing(LogStore(place.open_log(""), "", DAY_MS, clock=lambda: now_ms)) as log:
            for _ in range(5):
                now_ms = now_ms + DAY_MS
                began_s = time.perf_counter()
                if log.purge(now_ms, GROUP):
                    times_s.append(time.perf_counter() - began_s)
        with open_log(place) as reader:
            assert sum(reader.counts().values()) == sum(reader.sleeper_counts().values()) == count
    (pause_s,) = times_s
    return f"a pause of {pause_s:.2f} s to expire {count:,} transactions beside as many sleepers"


FIGURES = {
    figure.__name__.replace("_", "-"): figure
    for figure in (listing, restart, backup, deploy_check, tracing, load_check, expiry)
}


def measure(name: str, parent: Path, scale: float) -> str:
    with TemporaryDirectory(prefix="raytx-bench-", dir=parent.resolve()) as folder:
        return FIGURES[name](Path(folder), lambda count: max(round(count * scale), 1))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"any of {', '.join(FIGURES)}")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the counts")
    parser.add_argument("--dir", type=Path, default=".", help="where to create data directories")
    options = parser.parse_args()
    if unknown := set(options.names) - FIGURES.keys():
        parser.error(f"there is no figure {min(unknown)!r}: choose from {', '.join(FIGURES)}")
    for name in options.names or FIGURES:
        print(f"{name}: {measure(name, options.dir, options.scale)}", flush=True)  # noqa: T201


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _inputs(workload: ShopWorkload, first: int, end: int) -> list[dict[str, Any]]:
    return [workload.work(number).input for number in range(first, end)]


def _write_log(place: Place, count: int, history: Callable[[int, Begun], list[Record]]) -> None:
    """Write one transaction per millisecond from `MIDNIGHT_MS` on, with an order as its input."""
    place.prepare()
    place.create_stores([])
    payload = encode_plain(orders.workload_of(Plan(orders=1)).work(0).input)
    with closing(LogStore(place.open_log(""), "", DAY_MS)) as log:
        (epoch,) = log.take(
            log_messages.TakeRequest(
                schema=1, shard=0, incarnation="filler", partitions=[0], pid=0, deployment_run=""
            ),
            MIDNIGHT_MS,
        ).epochs
        for first in range(0, count, GROUP):
            batch = []
            for number in range(first, min(first + GROUP, count)):
                at_ms = MIDNIGHT_MS + number
                txn = make_id(at_ms, partition=0, epoch=epoch, counter=number)
                begun = Begun(
                    txn,
                    txn,
                    fingerprint=b"",
                    saga=PLACE_ORDER,
                    version=1,
                    input=payload,
                    began_ms=at_ms,
                    deadline_ms=at_ms,
                    duration_ms=1,
                    business_key=txn,
                )
                batch += [
                    log_messages.EpochRecord(epoch, record) for record in history(number, begun)
                ]
            append = log_messages.AppendRequest(
                schema=1, shard=0, incarnation="filler", sequence=first + 1, records=batch
            )
            log.append([append], at_ms)


def _ended(begun: Begun, decision: Decision) -> list[Record]:
    txn = begun.transaction
    at_ms = begun.began_ms
    return [begun, Decided(txn, decision, at_ms), Ended(txn, at_ms)]


def _restart_cpu_s(client: Client, name: str) -> float:
    def serving_pid() -> int | None:
        (status,) = (status for status in client.deployment.statuses() if status["name"] == name)
        return status["pid"] if status["state"] == "serving" else None

    killed = serving_pid()
    assert killed, f"{name} is not serving"
    send_signal(killed, signal.SIGKILL)
    until_s = time.monotonic() + orders.PATIENCE_S
    while (successor := serving_pid()) in (None, killed):
        assert time.monotonic() < until_s, f"{name} does not serve again"
        time.sleep(POLL_S)
    times = psutil.Process(successor).cpu_times()
    return times.user + times.system


def _one_at_a_time(client: Client, workload: ShopWorkload) -> Iterator[Interval]:
    for work in map(workload.work, range(workload.orders)):
        began_s = time.time()
        assert client.submit(work.saga, work.input, key=work.key).outcome().committed
        yield began_s, time.time()


def _during_backup(data: Path, to: Path, stored: int, placed: Iterator[Interval]) -> list[Interval]:
    """Return the orders that overlap with the backup itself, rather than the command's startup."""
    command = [sys.executable, "-m", "raytx.cli.main", "backup", str(to), "--data", str(data)]
    times_s = []
    with subprocess.Popen([*command, "--json"], stdout=subprocess.PIPE) as process:  # noqa: S603 - raytx
        while process.poll() is None:
            times_s.append(next(placed))
        made = json.loads(process.communicate()[0])
    assert process.returncode == 0
    assert made["transactions"] > stored
    from_s = made["taken_ms"] / 1_000
    until_s = from_s + made["seconds"]
    return [(began, end) for began, end in times_s if end >= from_s and began <= until_s]


def _latency(times_s: Sequence[Interval]) -> str:
    cuts = quantiles([(end - began) * 1_000 for began, end in times_s], n=100, method="inclusive")
    return f"p50 {cuts[49]:.1f} ms, p99 {cuts[98]:.1f} ms ({len(times_s):,} orders)"


def _prepare(stores: BaselineStores, inputs: Sequence[dict[str, Any]]) -> None:
    """Begin orders and prepare their steps, but leave them undecided."""
    saga = stores.app.saga(PLACE_ORDER)
    now_ms = stores.now_ms()
    begun = [
        stores.begun(saga, x["order_id"], saga.encode_input(x), business_key="", at_ms=now_ms)
        for x in inputs
    ]
    stores.append(begun)
    results: dict[str, dict[str, Any]] = {begin.transaction: {} for begin in begun}
    for step in (step for step in saga.steps if not step.is_performed):
        works = []
        for record in begun:
            txn = record.transaction
            epoch = stores.epochs[partition_of_key(record.key)]
            request = step.request(Context(txn, saga.decode_input(record.input), results[txn]))
            command = messages.Command(
                txn,
                step.name,
                messages.Kind.PREPARE,
                attempt=1,
                epoch=epoch,
                operation=step.operation,
                request=encode_plain(request),
            )
            works.append(Work(command, ""))
        for outcome in stores.runners[step.service].run(works, Retention(), now_ms):
            assert outcome.reply is not None
            assert outcome.reply.status is messages.Status.YES, outcome.reply
            results[outcome.reply.transaction][step.name] = decode_plain(outcome.reply.result)


def _check_peak_bytes(data: Path, count: int) -> int:
    plan = LoadPlan(data=data, app=SHOP, orders=count, in_process=True)
    with (
        Evidence("costs", Console(stderr=True)) as evidence,
        LoadSession(plan, Console(quiet=True), evidence) as session,
        ExitStack() as stack,
    ):
        session.run(plan)
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        summary = session.conclude()
        assert summary.tally.orders.committed == count
        assert summary.check.ok
        _, peak_bytes = tracemalloc.get_traced_memory()
        return peak_bytes


class _SpanCounter(SpanProcessor):
    spans = 0
    roots = 0

    def on_end(self, span: ReadableSpan) -> None:
        self.spans += 1
        if span.parent is None:
            self.roots += 1


class _TracedStages(Stages):
    """Passes the core's inputs and effects to `ShardSpans`, as the shard's actor does."""

    def __init__(
        self, stores: BaselineStores, sampler: sampling.Sampler, counter: _SpanCounter
    ) -> None:
        super().__init__(stores)
        provider = TracerProvider(sampling.ParentBased(sampler), shutdown_on_exit=False)
        provider.add_span_processor(counter)
        self._spans = ShardSpans(Tracer(provider))

    def _submit(self, payload: bytes) -> Effects:
        batch = msgspec.msgpack.decode(payload, type=messages.ClientBatch)
        submits = [(ReplyTo(batch.client, x.number), x) for x in self._spans.rooted(batch.submits)]
        return self._applied(self._core.submit(submits, _now_ms()))

    def _stored(
        self, stored: Sequence[Record], results: Sequence[log_messages.AppendResult]
    ) -> Effects:
        self._spans.appended(zip(stored, results, strict=True))
        return self._applied(super()._stored(stored, results))

    def _replies_received(self, payload: bytes) -> Effects:
        replies = msgspec.msgpack.decode(payload, type=messages.ReplyBatch).replies
        self._spans.received(replies)
        return self._applied(self._core.receive(replies, _now_ms()))

    def _applied(self, effects: Effects) -> Effects:
        self._spans.applied(effects)
        assert not self._spans.broken
        return effects


if __name__ == "__main__":
    main()
