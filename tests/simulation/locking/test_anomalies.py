"""Adya's isolation anomalies, as the Hermitage suite lists them, across two services.

Each case runs the same flows on both kinds of service, started at many different offsets. Its
detector sees only the values that the flows return to their clients, and the final state. A key
stores every value that was written to it, so the final state also shows the order of the writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from itertools import permutations, product
from typing import NamedTuple

import pytest
from pydantic import BaseModel

from raytx import Abort, App, Flow, SerializableService, Service, State, Tx
from raytx.actors.runtime.steps.locks import LockTable
from raytx.testing import check_service, given
from samples import sample

SERVICES = ("north", "south")
# The offsets range from simultaneous starts to starts a few steps apart.
OFFSETS_MS = sample((0, 2, 7), long=(0, 1, 2, 4, 7, 10, 14))


class Access(BaseModel):
    action: str
    key: str
    value: int = 0


class Seen(BaseModel):
    values: list[int] = []


class Program(BaseModel):
    """Instructions such as "read north x", "write south y 1", "scan north row/" and "abort".

    "increment" writes the value that the program has read last, plus one.
    """

    instructions: list[str]


def access(state: State, request: Access) -> Seen:
    """A key that was never written reads as 0."""
    if request.action == "read":
        return Seen(values=state.get(request.key, [0])[-1:])
    if request.action == "scan":
        return Seen(values=[values[-1] for _, values in state.scan(request.key)])
    state[request.key] = [*state.get(request.key, []), request.value]
    return Seen()


class Locking(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_access(self, state: State, request: Access) -> Seen:
        return access(state, request)


class Compensating(Service):
    """Writes when it prepares, as a service that holds stock or money does."""

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def prepare_access(self, state: State, request: Access) -> Seen:
        return access(state, request)

    def commit_access(self, state: State, request: Access, result: Seen) -> None: ...

    def rollback_access(self, state: State, request: Access, result: Seen) -> None:
        if request.action == "write":
            values = state.pop(request.key)
            values.remove(request.value)
            if values:
                state[request.key] = values


async def interpret(tx: Tx, program: Program) -> list[list[int]]:
    reads: list[list[int]] = []
    for instruction in program.instructions:
        if instruction == "abort":
            raise Abort("CHANGED_MY_MIND")
        action, service, key, *value = instruction.split()
        if action == "increment":
            action = "write"
            value = [reads[-1][0] + 1]
        request = Access(action=action, key=key, value=int(*value))
        seen = await tx.step(f"{service}.access", request)
        if action != "write":
            reads.append(seen.values)
    return reads


def make_app(kind: type[Locking | Compensating]) -> App:
    services = [kind(name) for name in SERVICES]
    return App(services, [Flow(name="run", input=Program, run=interpret, services=services)])


SERIALIZABLE = make_app(Locking)
COMPENSATING = make_app(Compensating)


class History(NamedTuple):
    # Each transaction's reads in order, or None if it aborted.
    reads: list[list[list[int]] | None]
    # The surviving values of each key, in the order in which they were written.
    final: dict[str, list[int]]


class Anomaly(NamedTuple):
    programs: list[str]
    occurs: Callable[[History], bool]


def observed_writer_vanishes(history: History) -> bool:
    """The reader saw a writer's x, and then a value of y older than that writer's."""
    ([x], [y]) = history.reads[2]
    order = [0, *history.final["y"]]
    return order.index(y) < order.index(x)


ANOMALIES = {
    # Write cycle: the two services order the same two writers differently
    "G0": Anomaly(
        ["write north x 1, write south y 1", "write south y 2, write north x 2"],
        lambda h: h.final["x"] != h.final["y"],
    ),
    # Aborted read: a committed transaction has read the write of an aborted one
    "G1a": Anomaly(
        ["write north x 1, write south y 1, abort", "read north x, read south y"],
        lambda h: [1] in h.reads[1],
    ),
    # Intermediate read: a transaction has read a value that its writer later overwrote.
    "G1b": Anomaly(
        [
            "write north x 1, write south y 1, write north x 2, write south y 2",
            "read north x, read south y",
        ],
        lambda h: [1] in h.reads[1],
    ),
    # Circular information flow: each has read the other's write
    "G1c": Anomaly(
        ["write north x 1, read south y", "write south y 2, read north x"],
        lambda h: h.reads == [[[2]], [[1]]],
    ),
    # Observed transaction vanishes
    "OTV": Anomaly(
        [
            "write north x 1, write south y 1",
            "write north x 2, read south other, read south other, write south y 2",
            "read north x, read south y",
        ],
        observed_writer_vanishes,
    ),
    # Predicate-many-preceders: one predicate read misses an insert, and a later one finds it
    "PMP": Anomaly(
        [
            "scan north row/, scan south row/, scan north row/, scan south row/",
            "write north row/a 1, write south row/b 1",
        ],
        lambda h: [] in h.reads[0] and [1] in h.reads[0],
    ),
    # Lost update: two committed increments add only one
    "P4": Anomaly(
        ["read north x, increment north x, read south y, increment south y"] * 2,
        lambda h: (h.final["x"][-1], h.final["y"][-1]) != (2, 2),
    ),
    # Read skew: x from before a writer, and y from after it
    "G-single": Anomaly(
        ["read north x, read south other, read south y", "write north x 1, write south y 1"],
        lambda h: (h.reads[0][0], h.reads[0][2]) == ([0], [1]),
    ),
    # Write skew: each has missed the other's write of a key that it read
    "G2-item": Anomaly(
        [
            "read north x, read south y, write north x 1",
            "read north x, read south y, write south y 2",
        ],
        lambda h: h.reads == [[[0], [0]]] * 2,
    ),
    # Anti-dependency cycle: each has missed the other's insert into a range that it scanned
    "G2": Anomaly(
        [
            "scan north row/, scan south row/, write north row/a 1",
            "scan north row/, scan south row/, write south row/b 2",
        ],
        lambda h: h.reads == [[[], []]] * 2,
    ),
}


def histories(app: App, programs: list[str]) -> Iterator[History]:
    """Start the programs one offset apart, in their order and in reverse.

    Transactions form chains only within a shard, so one shard and two shards are both tried.
    """
    numbered = list(enumerate(programs))
    for offset_ms in OFFSETS_MS:
        for order, shards in product((numbered, numbered[::-1]), (1, 2)):
            scenario = given(app, shards=shards)
            for position, (number, text) in enumerate(order):
                after = timedelta(milliseconds=position * offset_ms)
                program = Program(instructions=text.split(", "))
                scenario = scenario.submitted("run", program, key=f"t{number}", after=after)
            ended = scenario.run()
            reads = []
            for number, text in numbered:
                aborts = text.endswith("abort")
                ended.expect(f"t{number}", "ABORTED" if aborts else "COMMITTED")
                reads.append(None if aborts else ended.value(f"t{number}"))
            yield History(reads, ended.stored("north") | ended.stored("south"))


def serial_histories(programs: list[str]) -> Iterator[History]:
    """Run the programs one at a time in every order, on a plain dictionary."""
    for order in permutations(range(len(programs))):
        history = History([None] * len(programs), {})
        for number in order:
            if not programs[number].endswith("abort"):
                history.reads[number] = run_alone(programs[number], history.final)
        yield history


def run_alone(program: str, final: dict[str, list[int]]) -> list[list[int]]:
    reads: list[list[int]] = []
    for action, service, key, *value in map(str.split, program.split(", ")):
        if action == "read":
            reads.append(final.get(key, [0])[-1:])
        elif action == "scan":
            row_of = {"north": "row/a", "south": "row/b"}
            reads.append(final.get(row_of[service], []))
        else:
            final.setdefault(key, []).append(int(*value) if value else reads[-1][0] + 1)
    return reads


@pytest.mark.parametrize("name", ANOMALIES)
def test_the_anomaly_never_occurs_on_serializable_services(name: str, monkeypatch) -> None:
    programs, occurs = ANOMALIES[name]
    conflicts = []
    blocker = LockTable.blocker
    monkeypatch.setattr(LockTable, "blocker", lambda *met: conflicts.append(met) or blocker(*met))
    found = list(histories(SERIALIZABLE, programs))
    assert [history for history in found if occurs(history)] == []
    serial = list(serial_histories(programs))
    assert [history for history in found if history not in serial] == []
    assert conflicts, "the transactions never met, so this has shown nothing"


@pytest.mark.parametrize("name", ANOMALIES)
def test_the_same_detector_finds_the_anomaly_on_compensating_services(name: str) -> None:
    programs, occurs = ANOMALIES[name]
    assert any(map(occurs, histories(COMPENSATING, programs)))


def test_the_compensating_service_keeps_the_contract() -> None:
    requests = [Access(action=one, key="x", value=n) for n, one in enumerate(("write", "write"))]
    report = check_service(Compensating("north"), {"access": requests}, cases=10)
    assert report.ok, report
