"""The list-append workload, and its check of strict serializability from the callers' side.

Transactions read lists and append unique values to them, at two services. A read of a list reveals
the order of all earlier appends. The dependencies between the transactions can therefore be
inferred without looking at any log or ledger (Kingsbury and Alvaro, "Elle", VLDB 2020).

`app` runs the workload on serializable services. `compensating_app` is the negative control. It
runs the same operations without locks, so the check must find anomalies there.
"""

import math
import random
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, Literal, NamedTuple

from pydantic import BaseModel

from raytx.actors.service import Refused, SerializableService, Service, State
from raytx.application.app import App
from raytx.checkers.anomalies import Access, Anomaly, Found, ObservedTransaction, find_anomalies
from raytx.definitions.definition import Context, Step
from raytx.definitions.event import Event
from raytx.definitions.flow import Flow
from raytx.definitions.saga import Saga
from raytx.definitions.tx import Tx, WaitTimeout

SAGA = "append"
FLOW = "append_flow"
Side = Literal["left", "right"]
SIDES: Final[tuple[Side, Side]] = ("left", "right")
# A transaction visits each service twice, so that locks are taken in conflicting orders.
ROUNDS: Final = 2
# The number of keys in use at a time. A new key replaces the oldest every few transactions, which
# keeps the lists short.
KEYS = 16
TRANSACTIONS_PER_KEY = 8
OPERATIONS_MAX: Final = 5
REFUSED_ONE_IN: Final = 20
# Some examples of the flow first wait for an event.
_WAITS_ONE_IN: Final = 4
_WAIT_MS: Final = 1_000


class ListOperation(BaseModel):
    """Append `value` to the list `key` at a service, or read the list if there is no value."""

    round: int
    service: Side
    key: str
    value: int | None = None
    # If set, the operation is refused when the list has an odd length, so that refusals also depend
    # on the state.
    if_even: bool = False


class Operations(BaseModel):
    """A transaction, or the part of it that one step runs; the operations run in this order."""

    operations: list[ListOperation]
    # A flow first waits this long for the event `go`, and then runs whether or not the event has
    # arrived.
    wait_ms: int = 0


class Reads(BaseModel):
    lists: list[list[int]]


class Keys(BaseModel):
    keys: list[str]


class Go(BaseModel):
    approved: bool = True


GO: Final = Event("go", Go)


def _run(state: State, request: Operations) -> Reads | Refused:
    lists = []
    for operation in request.operations:
        values = state.get(operation.key, [])
        if operation.if_even and len(values) % 2:
            return Refused("ODD_LENGTH", f"{operation.key} has {len(values)} values")
        if operation.value is None:
            lists.append(values)
        else:
            state[operation.key] = [*values, operation.value]
    return Reads(lists=lists)


class Lists(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_run(self, state: State, request: Operations) -> Reads | Refused:
        return _run(state, request)

    def query_read(self, state: State, request: Keys) -> Reads:
        return Reads(lists=[state.get(key, []) for key in request.keys])


class CompensatingLists(Service):
    """Appends at prepare, and removes the values again at rollback."""

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def prepare_run(self, state: State, request: Operations) -> Reads | Refused:
        return _run(state, request)

    def commit_run(self, state: State, request: Operations, result: Reads) -> None:
        """Do nothing: the values are in their lists already."""

    def rollback_run(self, state: State, request: Operations, result: Reads) -> None:  # noqa: ARG002 - the values are in the request
        for operation in request.operations:
            if operation.value is not None:
                state[operation.key] = [n for n in state[operation.key] if n != operation.value]
                if not state[operation.key]:
                    del state[operation.key]

    def query_read(self, state: State, request: Keys) -> Reads:
        return Reads(lists=[state.get(key, []) for key in request.keys])


def make_transaction(
    number: int, *, prefix: str = "", seed: int = 0, keys: int = KEYS
) -> dict[str, Any]:
    """Return the input of transaction `number`, whose values no other transaction uses."""
    draw = random.Random(f"{seed}/append/{number}")
    operations = []
    for index in range(draw.randint(1, OPERATIONS_MAX)):
        appends = draw.random() < 0.5  # noqa: PLR2004 - half of them
        # Let reads also pick keys that are no longer in use, so that the last appends to those keys
        # are observed.
        offset = draw.randrange(0 if appends else -keys // 2, keys)
        service, key = key_at(number // TRANSACTIONS_PER_KEY + offset, prefix)
        operations.append(
            {
                "round": draw.randrange(ROUNDS),
                "service": service,
                "key": key,
                "value": number * OPERATIONS_MAX + index if appends else None,
                "if_even": draw.randrange(REFUSED_ONE_IN) == 0,
            }
        )
    return {"operations": sorted(operations, key=lambda operation: operation["round"])}


def key_at(index: int, prefix: str = "") -> tuple[Side, str]:
    return SIDES[index % 2], f"{prefix}list{index}"


def _step_name(round_: int, service: str) -> str:
    return f"{service}_{round_}"


def _part(data: Operations, round_: int, service: str) -> Operations:
    mine = [
        operation
        for operation in data.operations
        if (operation.round, operation.service) == (round_, service)
    ]
    return Operations(operations=mine)


def _step(round_: int, service: str) -> Step:
    def request(context: Context) -> Operations:
        return _part(context.input, round_, service)

    return Step(
        name=_step_name(round_, service),
        service=service,
        operation="run",
        request=request,
        after=[_step_name(round_ - 1, side) for side in SIDES] if round_ else [],
        compensation="remove the values",
    )


async def _run_flow(tx: Tx, data: Operations) -> None:
    if data.wait_ms:
        with suppress(WaitTimeout):
            await tx.wait(GO, timeout=timedelta(milliseconds=data.wait_ms))
    for round_ in range(ROUNDS):
        parts = {side: _part(data, round_, side) for side in SIDES}
        await tx.gather(
            *(
                tx.step(f"{side}.run", part, name=_step_name(round_, side))
                for side, part in parts.items()
                if part.operations
            )
        )


def _flow_example(number: int) -> dict[str, Any]:
    data = make_transaction(number, seed=1)
    for operation in data["operations"]:
        if operation["value"] is not None:
            # The flow shares its keys with the saga's examples, whose values are never negative.
            operation["value"] = -1 - operation["value"]
    return data | {"wait_ms": _WAIT_MS if number % _WAITS_ONE_IN == 0 else 0}


def _make_app(services: Sequence[Service]) -> App:
    steps = [_step(round_, side) for round_ in range(ROUNDS) for side in SIDES]
    saga = Saga(name=SAGA, input=Operations, steps=steps, example=make_transaction)
    flow = Flow(
        name=FLOW,
        input=Operations,
        run=_run_flow,
        services=services,
        events=[GO],
        example=_flow_example,
    )
    return App(services=services, flows=[saga, flow])


app = _make_app([Lists(side) for side in SIDES])
compensating_app = _make_app([CompensatingLists(side) for side in SIDES])


class Append(NamedTuple):
    key: str
    value: int


class Read(NamedTuple):
    key: str
    values: Sequence[int]


class Observed(NamedTuple):
    """A transaction, or a snapshot, as its caller saw it.

    Attributes:
        name: A name that is unique in the history.
        operations: The operations in order. Reads are included only if the caller received their
            results.
        committed: Whether the transaction committed, or None if the caller does not know.
        began: A time before the first request was sent, on a clock that all callers share.
        ended: A time after the first outcome arrived.
    """

    name: str
    operations: Sequence[Append | Read]
    committed: bool | None
    began: float
    ended: float = math.inf


def operations_of(data: Mapping[str, Any], results: Mapping[str, Any]) -> list[Append | Read]:
    lists = {step: iter(result["lists"]) for step, result in results.items()}
    found: list[Append | Read] = []
    for operation in sorted(data["operations"], key=lambda operation: operation["round"]):
        step = _step_name(operation["round"], operation["service"])
        if operation.get("value") is not None:
            found.append(Append(operation["key"], operation["value"]))
        elif step in lists:
            found.append(Read(operation["key"], next(lists[step])))
    return found


def check_appends(history: Sequence[Observed]) -> list[Found]:
    """Return the anomalies of a history in which every list starts empty.

    A transaction whose outcome is unknown counts as committed if anybody has read one of its
    values. A cycle that depends on real-time order is reported only if there is no other cycle.
    """
    lists = _Lists(history)
    found = [*lists.wrong_reads(), *lists.lost_values()]
    counted = [observed for observed in history if lists.has_committed(observed)]
    with_clock = _in_real_time(counted, map(lists.accesses, counted))
    if cycles := find_anomalies(with_clock):
        without_clock = find_anomalies(map(lists.accesses, counted))
        found += without_clock or [_stale(cycle) for cycle in cycles]
    return found


class _Lists:
    """The order of each key's values, taken from the longest read of that key."""

    def __init__(self, history: Sequence[Observed]) -> None:
        self._writers = {
            operation: txn
            for txn in history
            for operation in txn.operations
            if isinstance(operation, Append)
        }
        self._committed = [txn for txn in history if txn.committed]
        self._reads: defaultdict[str, list[tuple[Observed, Sequence[int]]]] = defaultdict(list)
        for observed in self._committed:
            for operation in observed.operations:
                if isinstance(operation, Read):
                    self._reads[operation.key].append((observed, operation.values))
        self._orders = {
            key: max((self._plausible(key, values) for _, values in reads), key=len)
            for key, reads in self._reads.items()
        }
        self._versions = {
            Append(key, value): version
            for key, order in self._orders.items()
            for version, value in enumerate(order, 1)
        }
        self._seen = {self._writers[append].name for append in self._versions}
        self._place_unread()

    def has_committed(self, one: Observed) -> bool:
        return bool(one.committed) or one.name in self._seen

    def wrong_reads(self) -> Iterator[Found]:
        for key, reads in self._reads.items():
            for reader, values in reads:
                yield from self._check_read(reader, key, values)
        for observed in self._committed:
            yield from _missed_own_appends(observed)
        last: dict[tuple[str, str], float] = {}
        for append, writer in self._writers.items():
            version = self._versions.get(append, math.inf)
            if version < last.get((writer.name, append.key), 0):
                text = f"the values of {writer.name} in {append.key} are incomplete or out of order"
                yield Found(Anomaly.INTERNAL, (writer.name,), text)
            last[writer.name, append.key] = version

    def lost_values(self) -> Iterator[Found]:
        """Yield the committed values that are missing from reads that began after the commit."""
        last = {
            key: max((reader for reader, _ in reads), key=lambda reader: reader.began)
            for key, reads in self._reads.items()
        }
        for (key, value), writer in self._writers.items():
            reader = last.get(key)
            is_due = writer.committed and reader is not None and writer.ended < reader.began
            if reader and is_due and all(value not in values for _, values in self._reads[key]):
                text = f"{writer.name} appended {value} to {key}, but {reader.name} missed it later"
                yield Found(Anomaly.LOST_WRITE, (writer.name, reader.name), text)

    def accesses(self, one: Observed) -> ObservedTransaction:
        found = ObservedTransaction(one.name)
        for operation in one.operations:
            key = operation.key
            if isinstance(operation, Append):
                if operation in self._versions:
                    found.writes.append(Access(key, self._versions[operation]))
            elif one.committed:
                values = self._plausible(key, operation.values)
                if values == self._orders[key][: len(values)]:
                    found.reads.append(Access(key, len(values)))
        return found

    def _place_unread(self) -> None:
        """Put a key's unread values at the end of its order, if one transaction wrote them all."""
        unread: defaultdict[str, list[Append]] = defaultdict(list)
        for append, writer in self._writers.items():
            if append not in self._versions and self.has_committed(writer):
                unread[append.key].append(append)
        for key, appends in unread.items():
            if len({self._writers[append].name for append in appends}) == 1:
                for version, append in enumerate(appends, len(self._orders.get(key, ())) + 1):
                    self._versions[append] = version

    def _plausible(self, key: str, values: Iterable[int]) -> list[int]:
        """Drop repeated, aborted and unknown values, which are reported separately."""
        writers = {value: self._writers.get(Append(key, value)) for value in values}
        return [
            value for value, writer in writers.items() if writer and writer.committed is not False
        ]

    def _check_read(self, reader: Observed, key: str, values: Sequence[int]) -> Iterator[Found]:
        plausible = self._plausible(key, values)
        order = self._orders[key]
        if list(values) == order[: len(values)]:
            return
        text = f"{reader.name} read {key} as {list(values)}"
        for value in values:
            writer = self._writers.get(Append(key, value))
            if writer is None:
                yield Found(Anomaly.GARBAGE, (reader.name,), f"{text}, but nobody appended {value}")
            elif writer.committed is False:
                names = (reader.name, writer.name)
                yield Found(Anomaly.G1A, names, f"{text}, but {writer.name} of {value} aborted")
        if len(set(values)) < len(values):
            yield Found(Anomaly.GARBAGE, (reader.name,), f"{text}, with a value applied twice")
        if plausible != order[: len(plausible)]:
            yield Found(Anomaly.DIVERGED, (reader.name,), f"{text}, and another reader as {order}")


def _missed_own_appends(one: Observed) -> Iterator[Found]:
    """A read must show the transaction's earlier appends in order, and none of its later ones."""
    for index, read in enumerate(one.operations):
        if isinstance(read, Read):
            own = _values_appended(one.operations, read.key)
            earlier = _values_appended(one.operations[:index], read.key)
            shown = [value for value in read.values if value in own]
            if shown != earlier:
                text = f"{one.name} appended {earlier} to {read.key}, then read {list(read.values)}"
                yield Found(Anomaly.INTERNAL, (one.name,), text)


def _values_appended(operations: Sequence[Append | Read], key: str) -> list[int]:
    return [one.value for one in operations if isinstance(one, Append) and one.key == key]


# This prefix marks graph nodes that are points in time rather than transactions.
_MOMENT: Final = "\0"


def _in_real_time(
    history: Sequence[Observed], transactions: Iterable[ObservedTransaction]
) -> Iterator[ObservedTransaction]:
    """Order each transaction after all transactions that ended before it began.

    The ordering goes through a chain of nodes for points in time, so the number of edges stays
    linear.
    """
    ended = sorted((txn.ended, txn.name) for txn in history if txn.committed)
    for index, (_, name) in enumerate(ended):
        before = [f"{_MOMENT}{index - 1}"] if index else []
        yield ObservedTransaction(f"{_MOMENT}{index}", after=[name, *before])
    end_times = [end for end, _ in ended]
    for observed, transaction in zip(history, transactions, strict=True):
        if count := bisect_left(end_times, observed.began):
            transaction.after.append(f"{_MOMENT}{count - 1}")
        yield transaction


def _stale(cycle: Found) -> Found:
    names = tuple(name for name in cycle.names if not name.startswith(_MOMENT))
    text = (
        f"{' -> '.join([*names, names[0]])}: the only possible serial order contradicts real time"
    )
    return Found(Anomaly.REAL_TIME, names, text)
