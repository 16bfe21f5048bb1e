"""The built-in flow of a batch. It starts the children, counts their outcomes, and starts `then`.

Open batches are replayed by later releases, so the order and the requests of its steps must stay.
To change them, add a version.

Keys are checked before their children start, and that answer is logged first. Any transaction that
has one of the other keys later is therefore the batch's child, even if only its spent key is left.
"""

from __future__ import annotations

from datetime import timedelta
from itertools import count
from typing import Final

from raytx.app_code.coroutines import caller_site
from raytx.definitions.asked import HandlerKind, Target
from raytx.definitions.batch import Batch, ChildPositions, Findings
from raytx.definitions.flow import Flow
from raytx.definitions.tx import Tx
from raytx.limits import FLOW_WAIT_DAYS_MAX
from raytx.values.codec import codec_of
from raytx.wire.batches import BATCH_FLOW, BATCH_SERVICE, CHECK, COUNT, LEFT_OUT, START, START_REST
from raytx.wire.sends import StartStep

# Between two counts, a batch sleeps for this part of its age, within the following limits.
PAUSE_PARTS: Final = 16
PAUSE_MIN: Final = timedelta(milliseconds=250)
PAUSE_MAX: Final = timedelta(days=1)
# After this many pauses, or most of a year, they grow further, so that the flow's steps suffice.
SHORT_PAUSES_MAX: Final = 512


async def _run(tx: Tx, batch: Batch) -> None:
    outcomes: dict[int, str] = {}
    left_out: list[int] = []
    for chunk in batch.chunks():
        await _ask(tx, CHECK, list(chunk), outcomes)
        found = await _ask(tx, START, [one for one in chunk if one not in outcomes], outcomes)
        left_out += found.by_code.get(LEFT_OUT, ())
    await _ask(tx, START_REST, left_out, outcomes)
    await _await_children(tx, len(batch.keys), batch.chunk_size, outcomes)
    if batch.then:
        _start_then(tx, batch, outcomes)


async def _await_children(tx: Tx, total: int, size: int, outcomes: dict[int, str]) -> None:
    still_open = [position for position in range(total) if position not in outcomes]
    pauses = count()
    since = None
    while still_open:
        await _ask(tx, COUNT, still_open[:size], outcomes)
        left = [position for position in still_open[:size] if position not in outcomes]
        is_worth_going_on = len(still_open) > size and len(left) <= size // 2
        still_open[:size] = left
        if still_open and not is_worth_going_on:
            is_old = next(pauses) >= SHORT_PAUSES_MAX
            longest = timedelta(days=FLOW_WAIT_DAYS_MAX) if is_old else PAUSE_MAX
            age = tx.now - (since or tx.now)
            await tx.sleep(min(max(age / PAUSE_PARTS, PAUSE_MIN), longest))
            since = since or tx.now


async def _ask(tx: Tx, operation: str, positions: list[int], outcomes: dict[int, str]) -> Findings:
    if not positions:
        return Findings(by_code={})
    found: Findings = await tx.step(f"{BATCH_SERVICE}.{operation}", ChildPositions.at(positions))
    outcomes.update(found.outcomes())
    return found


def _start_then(tx: Tx, batch: Batch, outcomes: dict[int, str]) -> None:
    asked = tx._asked  # noqa: SLF001 - this is a part of `Tx.start_all`
    then = asked.newest(batch.then)
    given = asked.payload(then.decode_input, batch.then_input)
    payload = asked.payload(then.encode_input, given.model_copy(update=batch.counts(outcomes)))
    asked.send(StartStep(batch.key, then.name, payload, ends_batch=True), caller_site())


class _BatchFlow(Flow[Batch, None]):
    def decode_input(self, payload: bytes) -> Batch:
        """Allow more than the usual size of an input."""
        return Batch.decode(payload)

    def encode_again(self, payload: bytes) -> bytes:
        return payload

    def _index_services(self) -> dict[str, Target]:
        read_result = codec_of(Findings).decode
        request = codec_of(ChildPositions)
        return {
            f"{BATCH_SERVICE}.{name}": Target(
                BATCH_SERVICE, name, HandlerKind.QUERY, read_result, request
            )
            for name in (CHECK, START, START_REST, COUNT)
        }


BATCH: Final = _BatchFlow(name=BATCH_FLOW, input=Batch, run=_run, services=())
