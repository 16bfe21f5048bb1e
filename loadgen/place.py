"""Place prepared transactions, from this process or from several driver processes."""

import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from multiprocessing.context import SpawnProcess
from pathlib import Path
from string import ascii_lowercase
from typing import Any, Final, NamedTuple

from raytx.client.client import Client
from raytx.deploy.connection.attachment import attach
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError, unreachable_error
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.clients.cpu_usage import CLIENT, status_of
from raytx.loadgen.clients.ended_orders import EndedOrder
from raytx.loadgen.clients.event_sender import sending_events
from raytx.loadgen.clients.history import HistoryWriter, RecordedClient
from raytx.loadgen.clients.interrupts import STOP_SIGNALS
from raytx.loadgen.clients.loop import Port
from raytx.loadgen.clients.measurements import Progress, Tally, Watch, sum_tallies
from raytx.loadgen.clients.open_loop import OpenLoop
from raytx.loadgen.load_plan import LoadPlan, Prepared, prepare
from raytx.loadgen.workloads.baskets import Baskets
from raytx.wire.statuses import ActorStatus

SEED_CONCURRENCY: Final = 8
READY_S_MAX: Final = 300.0
END_S_MAX: Final = 3.0
# How long the transactions of a run may stay open after its last outcome.
END_WAIT_S_MAX: Final = 30.0
# The shared start time is this far ahead, so that every process receives it in time.
HEAD_START_NS: Final = 100_000_000


@dataclass(slots=True)
class PlacedOrders:
    """The result of placing orders. The tally began at `begin_ns` (`time.perf_counter_ns`).

    `skipped` counts returns whose order did not commit; `contents` has totals such as units.
    """

    tally: Tally
    skipped: int = 0
    contents: dict[str, int] = field(default_factory=dict)
    orders: int = 0
    begin_ns: int = 0
    ended: list[EndedOrder] = field(default_factory=list)


def load_seed_data(client: Port, prepared: Prepared) -> None:
    """Load the run's stock and credit, or raise `DefiniteError` before any order is placed."""
    feed = prepared.workload.opening()
    Driver(client, feed, concurrency=SEED_CONCURRENCY, patience_s=prepared.plan.patience_s).run()


def place(
    client: RecordedClient,
    prepared: Prepared,
    *,
    begin_ns: int | None = None,
    watch: Watch | None = None,
    progress: Progress | None = None,
    is_interrupted: Callable[[], bool] = lambda: False,
    keep: Callable[[PlacedOrders], None] = lambda _: None,
) -> PlacedOrders:
    """Place every order, in a closed loop or at the plan's arrival times; see `Loop`.

    Before an error is raised, `keep` gets the orders so far.
    """
    plan = prepared.plan
    source = prepared.workload
    feed = source.feed()
    times = replace(plan.times, begin_ns=begin_ns)
    loop: Callable[..., Driver | OpenLoop]
    ended: list[EndedOrder] = []
    client = client.with_deadline(plan.deadline_ms)
    with ExitStack() as stack:
        sender = None
        if prepared.event_bodies:
            sender = stack.enter_context(sending_events(client, prepared.event_bodies, source.run))
        port: Port = sender or client
        if plan.arrivals is None:
            loop = partial(Driver, port, feed, concurrency=plan.concurrency)
        else:
            loop = partial(OpenLoop, port, feed, [plan.arrivals])
        driver = loop(
            patience_s=plan.patience_s,
            times=times,
            orders_are=source.orders_are,
            watch=watch,
            progress=progress,
            ended=ended,
            is_interrupted=is_interrupted,
        )

        def counted(tally: Tally) -> PlacedOrders:
            orders = tally.orders.outcomes.total()
            contents = source.contents(orders)
            return PlacedOrders(tally, feed.skipped, contents, orders, driver.begin_ns, ended)

        placed = None
        try:
            placed = counted(driver.run())
            if sender is not None:
                sender.finish(min(plan.patience_s, END_WAIT_S_MAX), is_interrupted)
        except Exception:
            keep(placed or counted(driver.abandon()))
            raise
    return placed


class _Child(NamedTuple):
    name: str
    process: SpawnProcess
    pipe: Connection


class _Failure(NamedTuple):
    kind: type[DefiniteError | IndefiniteError]
    code: str
    text: str
    placed: PlacedOrders | None = None

    @property
    def error(self) -> RaytxError:
        return self.kind(self.code, self.text)


class MultiProcessRun:
    """Driver processes that have loaded their seed data."""

    def __init__(self, children: Sequence[_Child]) -> None:
        self._children = children

    def statuses(self) -> list[ActorStatus]:
        return [status_of(CLIENT, child.name, child.process.pid) for child in self._children]

    def place(
        self,
        progress: Progress,
        begin_ns: int | None = None,
        is_interrupted: Callable[[], bool] = lambda: False,
        keep: Callable[[PlacedOrders], None] = lambda _: None,
    ) -> PlacedOrders:
        """Start placing orders in all processes at once, and raise the first error that occurs.

        An error stops the other processes. Before it is raised, `keep` gets the orders so far,
        except those of a process that has died.
        """
        begin_ns = begin_ns or time.perf_counter_ns() + HEAD_START_NS
        for child in self._children:
            child.pipe.send(begin_ns)
        shown: dict[str, tuple[Tally, int]] = {}
        placed: dict[str, PlacedOrders] = {}
        errors: list[RaytxError] = []
        is_stopping = False
        while left := [child for child in self._children if child.name not in placed]:
            if (errors or is_interrupted()) and not is_stopping:
                is_stopping = True
                _release(left)
            ready = wait([child.pipe for child in left], timeout=1.0)
            for child in (child for child in left if child.pipe in ready):
                message = _receive(child)
                if isinstance(message, _Failure):
                    errors.append(message.error)
                    placed[child.name] = message.placed or PlacedOrders(Tally(frozenset()))
                elif isinstance(message, PlacedOrders):
                    placed[child.name] = message
                else:
                    shown[child.name] = message
            progress(
                sum_tallies(tally for tally, _ in shown.values()),
                sum(in_flight for _, in_flight in shown.values()),
            )
        together = _together(list(placed.values()), begin_ns)
        if errors:
            keep(together)
            raise errors[0]
        return together


@contextmanager
def driver_processes(
    plan: LoadPlan, run: str, histories: Sequence[Path], baskets: Baskets | None = None
) -> Iterator[MultiProcessRun]:
    """Start one driver process per history file and wait until all are ready.

    Each process appends a letter to the token `run`. A process gets a part of `baskets` if they are
    given, and otherwise generates its own orders. The processes exit at the end of the `with`
    block. No order is placed if this function raises.
    """
    context = get_context("spawn")
    children = []
    try:
        for index, history in enumerate(histories):
            here, there = context.Pipe()
            name = f"driver-{index}"
            arguments = (plan.share(index), run + ascii_lowercase[index], history, there)
            process = context.Process(target=_work, args=arguments, name=name, daemon=True)
            process.start()
            there.close()
            children.append(_Child(name, process, here))
        for index, child in enumerate(children):
            # If the process has died, `_receive` below reports why.
            with suppress(ConnectionError):
                child.pipe.send(None if baskets is None else baskets[index :: plan.processes])
        for child in children:
            if not child.pipe.poll(READY_S_MAX):
                raise unreachable_error(f"{child.name} was not ready within {READY_S_MAX:.0f} s")
            if isinstance(message := _receive(child), _Failure):
                raise message.error
        yield MultiProcessRun(children)
        _release(children)
        for child in children:
            child.process.join()
    finally:
        for child in children:
            # After an error, closing the pipe stops the child, which still writes its history.
            child.pipe.close()
        end_s = time.monotonic() + END_S_MAX
        for child in children:
            child.process.join(max(0.0, end_s - time.monotonic()))
            child.process.kill()
            child.process.join()


def _release(children: Sequence[_Child]) -> None:
    """Tell processes to stop placing orders, and to exit once they have sent their results."""
    for child in children:
        # After an interrupt, the process may have exited already.
        with suppress(ConnectionError):
            child.pipe.send(None)


def _receive(child: _Child) -> Any:
    try:
        message = child.pipe.recv()
    except EOFError, ConnectionError:
        text = f"{child.name} has died; its orders may have been placed"
        return _Failure(IndefiniteError, ErrorCode.UNREACHABLE, text)
    if isinstance(message, _Failure):
        return message._replace(text=f"{child.name}: {message.text}")
    return message


def _together(parts: Sequence[PlacedOrders], begin_ns: int) -> PlacedOrders:
    contents: Counter[str] = Counter()
    for part in parts:
        contents.update(part.contents)
    return PlacedOrders(
        sum_tallies(part.tally for part in parts),
        sum(part.skipped for part in parts),
        contents,
        sum(part.orders for part in parts),
        begin_ns,
        [order for part in parts for order in part.ended],
    )


def _work(plan: LoadPlan, run: str, history: Path, pipe: Connection) -> None:
    # Ray prints to stdout, which is reserved for the result.
    os.dup2(2, 1)
    # The parent gets these signals too, and then stops this process.
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    kept: list[PlacedOrders] = []
    try:
        baskets = pipe.recv()
        with (
            Client(attach(plan.data)) as client,
            HistoryWriter(history, f"load-{plan.index}") as writer,
        ):
            recorded = RecordedClient(client, writer, plan.observed)
            prepared = prepare(plan, run, baskets)
            load_seed_data(recorded, prepared)
            pipe.send("ready")
            placed = place(
                recorded,
                prepared,
                begin_ns=pipe.recv(),
                progress=partial(_send_progress, pipe),
                is_interrupted=pipe.poll,
                keep=kept.append,
            )
            writer.flush()
            pipe.send(placed)
            # Wait until the parent has read this process's CPU time.
            pipe.recv()
    except EOFError:
        # The parent has ended the run.
        return
    except RaytxError as error:
        kind = DefiniteError if isinstance(error, DefiniteError) else IndefiniteError
        pipe.send(_Failure(kind, str(error.code), error.message, *kept))


def _send_progress(pipe: Connection, tally: Tally, in_flight: int) -> None:
    try:
        pipe.send((tally, in_flight))
    except ConnectionError:
        # Treat a closed pipe as the end of the parent's commands.
        raise EOFError from None
