"""Sends the events of `--event` to each flow that waits for one of them."""

import asyncio
import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final

from raytx.client.handle import Handle
from raytx.client.json_forms import exact_event
from raytx.definitions.definition import Definition
from raytx.definitions.flow import Flow
from raytx.errors import RaytxError, invalid_input
from raytx.loadgen.clients.history import RecordedClient
from raytx.loadgen.clients.loop import Port
from raytx.testing.contract.events import bodies_of
from raytx.values.json_documents import parse_json

# The shortest time between two looks at a flow that waits for something else.
POLL_S_MIN: Final = 0.05


def event_bodies(flow: Definition, options: Sequence[str]) -> dict[str, Any]:
    """Validate options of the form NAME or NAME=JSON, and return each event's body by name.

    A name alone stands for the event's first example, or else for a generated body.
    """
    bodies = {}
    for option in options:
        if not isinstance(flow, Flow):
            raise invalid_input(f"--event: {flow.name} is a Saga, and only a Flow has events")
        name, has_body, text = option.partition("=")
        if name in bodies:
            raise invalid_input(f"--event: {name} is given twice: choose one body")
        event = flow.event_named(name)
        if has_body:
            body = exact_event(name, [event.body_model], parse_json(text, f"--event {name}"))
        else:
            body = event.read(bodies_of(event)[0])
        event.encode(body)
        bodies[name] = body
    return bodies


@contextmanager
def sending_events(port: RecordedClient, bodies: Mapping[str, Any]) -> Iterator[Port]:
    """Provide a port that answers the waits of the flows that it submits."""
    if not bodies:
        yield port
        return
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, name="raytx-events", daemon=True)
        thread.start()
        try:
            yield _EventSender(port, bodies, loop)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class _EventSender:
    def __init__(
        self, port: RecordedClient, bodies: Mapping[str, Any], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._port = port
        self._bodies = bodies
        self._loop = loop

    def submit(self, flow: str, data: Any, *, key: str) -> Handle:
        handle = self._port.submit(flow, data, key=key)
        asyncio.run_coroutine_threadsafe(self._answer_waits(flow, handle), self._loop)
        return handle

    async def _answer_waits(self, flow_name: str, handle: Handle) -> None:
        """Follow a flow until it ends. The driver reports the errors of its handle."""
        client = self._port.client
        sent = Counter[tuple[str, str]]()
        flow = client.deployment.app.flow_named(flow_name)
        assert isinstance(flow, Flow)
        while (wait := await handle.waiting()) is not None:
            wanted = [(name, wait.item) for name in self._bodies if name in wait.events]
            if not wanted:
                left_s = (wait.until - datetime.now(UTC)).total_seconds()
                await asyncio.sleep(max(left_s, POLL_S_MIN))
                continue
            # A loop around `tx.receive` gets its events in turn, each with a new item.
            name, item = chosen = min(wanted, key=sent.__getitem__)
            item = item or str(sent[chosen] or "")
            sent[chosen] += 1
            # The wait may have timed out meanwhile.
            with suppress(RaytxError):
                event = flow.by_event[name]
                body = self._bodies[name]
                await client.signal(event, body, key=handle.key, item=item, sender="raytx load")
                continue
            await asyncio.sleep(POLL_S_MIN)
