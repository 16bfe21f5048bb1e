"""The ledger rows of steps with an `ask_x`, and how their rollback undoes the external effect."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from pydantic import BaseModel

from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention, RowState
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import NotYet, Refused, Service, State
from raytx.definitions.definition import encode_plain
from raytx.limits import RESULT_BYTES_MAX
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status

NOW_MS = 5_000


class Parcel(BaseModel):
    label: str


class Sent(BaseModel):
    number: str


class Carrier(Service):
    """Books parcels at a carrier, whose answer decides the step's result."""

    name = "carrier"

    async def ask_book(self, request: Parcel) -> str:
        return request.label

    def prepare_book(self, state: State, request: Parcel, answer: str) -> Sent | Refused | NotYet:
        state["booked"] = [*state.get("booked", []), request.label]
        if answer == "full":
            return Refused("FULL", "no room in the van")
        if answer == "pending":
            return NotYet("the driver is being asked")
        if answer == "broken":
            raise KeyError("van")
        return Sent(number="x" * (RESULT_BYTES_MAX + 1) if answer == "long" else answer)

    def commit_book(self, state: State, request: Parcel, result: Sent) -> None: ...

    def rollback_book(self, state: State, request: Parcel, result: Sent) -> None:
        assert state["booked"][-1] == request.label
        state["cancelled"] = [*state.get("cancelled", []), result.number[:9]]

    def prepare_weigh(self, state: State, request: Parcel) -> Sent:
        return Sent(number=request.label)

    def commit_weigh(self, state: State, request: Parcel, result: Sent) -> None: ...

    def rollback_weigh(self, state: State, request: Parcel, result: Sent) -> None: ...


class Desk:
    def __init__(self, path: Path) -> None:
        self.path = path
        create_store(path, "carrier")
        self.open()

    def open(self) -> None:
        self.store = Store(SqliteServiceTables(self.path, "carrier", "run"))
        self.runner = RoundRunner("carrier", Carrier().bound, self.store)

    def reopen(self) -> None:
        self.store.close()
        self.open()

    def run(
        self,
        *works: Work,
        retention: Retention = Retention(),  # noqa: B008
        admitting: bool = True,
    ) -> list[Handled]:
        return self.runner.run(works, retention, NOW_MS, admitting=admitting)

    def state(self) -> dict[str, object]:
        keys = self.store.sorted_keys()
        return {key: msgspec.msgpack.decode(self.store.value(key)) for key in keys}

    def row(self, number: int = 1):
        return self.store.load([(txn(number), "book")]).get((txn(number), "book"))


@pytest.fixture
def desk(tmp_path: Path) -> Iterator[Desk]:
    made = Desk(tmp_path / "carrier.sqlite")
    yield made
    made.store.close()


def txn(number: int) -> str:
    return make_id(NOW_MS, 9, 1, number)


def work(
    kind: Kind, label: str = "a", *, number: int = 1, operation: str = "book", **more: object
) -> Work:
    request = encode_plain({"label": label}) if kind is Kind.PREPARE else b""
    return Work(
        Command(
            txn(number), "book", kind, attempt=1, epoch=1, operation=operation, request=request
        ),
        "shard",
        **more,
    )


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize(
    ("answer", "status", "row", "state"),
    [
        ("yes", Status.ACK, RowState.ROLLED_BACK, {"booked": ["a"], "cancelled": ["yes"]}),
        ("long", Status.ACK, RowState.ROLLED_BACK, {"booked": ["a"], "cancelled": ["x" * 9]}),
        ("full", Status.ACK, RowState.REFUSED, {}),
        ("pending", Status.NOT_YET, RowState.ASKED, {}),
        ("broken", Status.ERROR, RowState.ASKED, {}),
    ],
)
def test_a_rollback_repeats_the_call_with_the_same_request_and_undoes_its_effect(
    desk: Desk,
    answer: str,
    status: Status,
    row: RowState,
    state: dict[str, object],
    *,
    restarted: bool,
) -> None:
    assert desk.run(work(Kind.PREPARE))[0].reply is None
    assert desk.row().state is RowState.ASKED
    if restarted:
        desk.reopen()
    (waits,) = desk.run(work(Kind.ROLLBACK, operation=""))
    assert waits.reply is None
    assert waits.work.call.kind == Kind.PREPARE
    assert waits.work.call.operation == "book"
    assert waits.work.call.request == encode_plain({"label": "a"})
    (undone,) = desk.run(replace(waits.work, answer=answer))
    assert undone.reply.status is status
    # An error reply needs a code, because the shard uses the code to park the step.
    assert undone.reply.code or status is Status.ACK
    assert desk.row().state == row
    assert desk.state() == state
    desk.reopen()
    assert desk.row().state == row
    assert desk.state() == state
    late = desk.run(work(Kind.PREPARE))[0].reply
    assert late is None if row is RowState.ASKED else late.status is Status.NO


def test_a_resolved_rollback_calls_nothing_even_if_its_operation_is_gone(desk: Desk) -> None:
    """The call might fail forever, and the service holds nothing until the call has returned."""
    desk.run(work(Kind.PREPARE))
    desk.runner = RoundRunner("carrier", {}, desk.store)
    rollback = work(Kind.ROLLBACK, operation="")
    resolved = replace(rollback, command=replace(rollback.command, resolved=True))
    assert desk.run(resolved)[0].reply.status is Status.ACK
    assert desk.row().state == RowState.ROLLED_BACK
    assert desk.state() == {}


def test_a_rollback_before_any_call_leaves_a_tombstone(desk: Desk) -> None:
    assert desk.run(work(Kind.ROLLBACK))[0].reply.status is Status.ACK
    assert desk.run(work(Kind.PREPARE))[0].reply.code == "E_LATE_PREPARE"
    assert desk.run(work(Kind.PREPARE, number=2, operation="weigh"))[0].reply.status is Status.YES


def test_an_answer_that_comes_after_the_rollback_holds_nothing(desk: Desk) -> None:
    asked = desk.run(work(Kind.PREPARE))[0].work
    undo = desk.run(work(Kind.ROLLBACK))[0].work
    done, late = desk.run(replace(undo, answer="yes"), replace(asked, answer="yes"))
    assert done.reply.status == Status.ACK
    assert late.reply.code == "E_LATE_PREPARE"
    assert desk.state() == {"booked": ["a"], "cancelled": ["yes"]}


def test_a_retried_call_cannot_change_its_request(desk: Desk) -> None:
    desk.run(work(Kind.PREPARE))
    assert desk.run(work(Kind.PREPARE, "b"))[0].reply.code == "E_FINGERPRINT"
    assert desk.row().state is RowState.ASKED
    assert desk.run(work(Kind.COMMIT))[0].reply.status is Status.VIOLATION


@pytest.mark.parametrize("kind", [Kind.PREPARE, Kind.ROLLBACK])
def test_removing_a_handler_does_not_discard_its_open_call(desk: Desk, kind: Kind) -> None:
    desk.run(work(Kind.PREPARE))
    desk.runner = RoundRunner("carrier", {}, desk.store)
    assert desk.run(work(kind))[0].reply.status is Status.ERROR
    assert desk.row().state is RowState.ASKED


def test_an_oversized_result_refuses_the_step_and_undoes_the_external_call(desk: Desk) -> None:
    desk.run(work(Kind.PREPARE))
    (refused,) = desk.run(work(Kind.PREPARE, answer="long"))
    assert refused.reply.status == Status.NO
    assert refused.reply.code == "E_TOO_LARGE"
    assert desk.row().state == RowState.REFUSED
    assert desk.state() == {"booked": ["a"], "cancelled": ["x" * 9]}


def test_the_row_of_a_call_survives_retention_and_a_full_disk(desk: Desk) -> None:
    desk.run(work(Kind.PREPARE))
    assert desk.run(work(Kind.PREPARE, number=2), admitting=False)[0].reply.code == "E_DISK_FULL"
    # With no space left at all, no external call may start.
    assert desk.row(2) is None
    assert (
        desk.run(work(Kind.PREPARE, answer="yes"), admitting=False)[0].reply.code == "E_DISK_FULL"
    )
    desk.run(retention=Retention(NOW_MS + 1_000))
    assert desk.row().state is RowState.ASKED
    assert desk.store.open_keys() == [(txn(1), "book")]
    undo = desk.run(work(Kind.ROLLBACK), admitting=False)[0].work
    assert desk.run(replace(undo, answer="yes"), admitting=False)[0].reply.status is Status.ACK
    desk.run(retention=Retention(NOW_MS + 2_000))
    assert desk.row() is None
