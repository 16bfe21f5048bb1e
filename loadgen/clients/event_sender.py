"""Sends the events of `--event` to the orders that wait for them, and to their descendants."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final

from raytx.application.app import App
from raytx.client.handle import Handle
from raytx.client.json_forms import exact_event
from raytx.definitions.definition import Definition
from raytx.definitions.event import Event
from raytx.definitions.flow import Flow
from raytx.errors import DefiniteError, ErrorCode, RaytxError, invalid_input
from raytx.loadgen.clients.descendants import Descendants
from raytx.loadgen.clients.history import RecordedClient
from raytx.orchestrator.transaction_log.reader import LogReader, wait_until_finished
from raytx.storage.tables import StoreError
from raytx.testing.contract.events import bodies_of
from raytx.values.json_documents import parse_json

# The shortest time between two looks at a flow that waits for something else, or at the log.
POLL_S_MIN: Final = 0.05
# Another flow may end a long wait early, as a subflow does when it returns.
POLL_S_MAX: Final = 1.0
# The body of each event, by the names of the flow and of the event.
EventBodies = Mapping[str, Mapping[str, Any]]


def event_bodies(app: App, order: Definition, options: Sequence[str]) -> EventBodies:
    """Validate options of the form NAME or NAME=JSON for every flow that has such an event.

    A name alone stands for the event's first example, or else for a generated body. The body must
    fit the event of the flow `order`. If that flow lacks the event, it must fit another flow's.
    """
    flows = [flow for flow in map(app.flow_named, sorted(app.saga_names)) if isinstance(flow, Flow)]
    names = [option.partition("=")[0] for option in options]
    bodies: dict[str, dict[str, Any]] = {}
    for name, option in zip(names, options, strict=True):
        if names.count(name) > 1:
            raise invalid_input(f"--event: {name} is given twice: choose one body")
        takers = [flow for flow in flows if name in flow.by_event]
        if not takers:
            known = sorted({event for flow in flows for event in flow.by_event})
            raise DefiniteError(
                ErrorCode.UNKNOWN_EVENT,
                f"--event: the app has no event {name!r}; it has {', '.join(known) or 'none'}",
            )
        errors = {}
        for flow in takers:
            try:
                bodies.setdefault(flow.name, {})[name] = _body(flow.by_event[name], option)
            except DefiniteError as error:
                errors[flow.name] = error
        if order.name in errors or len(errors) == len(takers):
            raise errors.get(order.name) or errors[takers[0].name]
    return bodies


def _body(event: Event[Any], option: str) -> Any:
    name, has_body, text = option.partition("=")
    if has_body:
        body = exact_event(name, [event.body_model], parse_json(text, f"--event {name}"))
    else:
        body = event.read(bodies_of(event)[0])
    event.encode(body)
    return body


class EventSender:
    """A port that answers the waits of the flows that it submits, and of the flows that they start.

    The keys of the submitted flows begin with `run`.
    """

    def __init__(
        self, port: RecordedClient, bodies: EventBodies, run: str, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._port = port
        self._bodies = bodies
        self._loop = loop
        self._place = port.client.deployment.place
        self._began_ms = time.time_ns() // 1_000_000
        with closing(LogReader(self._place.read_log())) as log:
            self._descendants = Descendants(run, after=log.last_record)
        self._reading = threading.Lock()
        # The descendants that have not ended, with the Unix time until which each needs no event.
        self._idle_until_s: dict[str, float] = {}

    def submit(self, flow: str, data: Any, *, key: str) -> Handle:
        handle = self._port.submit(flow, data, key=key)
        if flow in self._bodies:
            asyncio.run_coroutine_threadsafe(self._answer_waits(flow, handle), self._loop)
        return handle

    def follow_descendants(self, over: threading.Event) -> None:
        while not over.wait(POLL_S_MIN):
            self._find_descendants()

    def finish(self, limit_s: float, is_interrupted: Callable[[], bool]) -> None:
        """Serve the descendants that outlive their orders, unless they sleep beyond the limit."""
        end_s = time.time() + limit_s
        while time.time() < end_s and not is_interrupted():
            # A descendant that ends meanwhile may start another, so look at the log afterwards.
            is_idle = all(until_s > end_s for until_s in self._idle_until_s.copy().values())
            is_idle = is_idle and wait_until_finished(self._place, 0, since_ms=self._began_ms)
            self._find_descendants()
            if is_idle and all(until_s > end_s for until_s in self._idle_until_s.copy().values()):
                return
            time.sleep(POLL_S_MIN)

    def _find_descendants(self) -> None:
        # If the log's database is unavailable, the next look finds the same records.
        with (
            self._reading,
            suppress(RaytxError, StoreError),
            closing(LogReader(self._place.read_log())) as log,
        ):
            for begun in self._descendants.read_new(log):
                self._idle_until_s[begun.transaction] = 0.0
                following = self._follow(begun.flow, begun.transaction)
                asyncio.run_coroutine_threadsafe(following, self._loop)

    async def _follow(self, flow_name: str, transaction: str) -> None:
        try:
            with suppress(RaytxError):
                handle = self._port.client.lookup(transaction=transaction)
                await self._answer_waits(flow_name, handle)
        finally:
            del self._idle_until_s[transaction]

    async def _answer_waits(self, flow_name: str, handle: Handle) -> None:
        """Follow a flow until it ends. The driver reports the errors of an order's handle."""
        client = self._port.client
        bodies = self._bodies.get(flow_name, {})
        sent = Counter[tuple[str, str]]()
        while (wait := await handle.waiting()) is not None:
            wanted = [(name, wait.item) for name in bodies if name in wait.events]
            if not wanted:
                if wait.transaction in self._idle_until_s:
                    self._idle_until_s[wait.transaction] = wait.until.timestamp()
                left_s = (wait.until - datetime.now(UTC)).total_seconds()
                await asyncio.sleep(min(max(left_s, POLL_S_MIN), POLL_S_MAX))
                continue
            # A loop around `tx.receive` gets its events in turn, each with a new item.
            name, item = chosen = min(wanted, key=sent.__getitem__)
            item = item or str(sent[chosen] or "")
            sent[chosen] += 1
            flow = client.deployment.app.flow_named(flow_name)
            assert isinstance(flow, Flow)
            # The wait may have timed out meanwhile.
            with suppress(RaytxError):
                await client.signal(
                    flow.by_event[name],
                    bodies[name],
                    transaction=wait.transaction,
                    item=item,
                    sender="raytx load",
                )
                continue
            await asyncio.sleep(POLL_S_MIN)


@contextmanager
def sending_events(port: RecordedClient, bodies: EventBodies, run: str) -> Iterator[EventSender]:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        sender = EventSender(port, bodies, run, loop)
        over = threading.Event()
        answering = threading.Thread(target=loop.run_forever, name="raytx-events", daemon=True)
        following = threading.Thread(
            target=sender.follow_descendants, args=[over], name="raytx-descendants", daemon=True
        )
        answering.start()
        following.start()
        try:
            yield sender
        finally:
            over.set()
            following.join()
            loop.call_soon_threadsafe(loop.stop)
            answering.join()
