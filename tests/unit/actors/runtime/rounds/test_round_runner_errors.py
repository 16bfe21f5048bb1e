"""Tests which errors fail a single message, and which fail the whole round."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from pydantic import BaseModel

from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention, RowState
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import NotYet, Refused, Service, State
from raytx.definitions.definition import encode_plain
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.storage.tables import StoreError
from raytx.wire.ids import make_id
from raytx.wire.messages import CallTerms, Command, Kind, Reply, Status

P = Kind.PREPARE
C = Kind.COMMIT
R = Kind.ROLLBACK
F = Kind.PERFORM
NOW_MS = 1_000


class Order(BaseModel):
    what: str


class Done(BaseModel):
    what: str


RAISED = {
    "disk": StoreError("disk I/O error"),
    "damage": DefiniteError(ErrorCode.STORE_REFUSED, "a value is damaged"),
    "remote": IndefiniteError(ErrorCode.UNREACHABLE, "the carrier is away"),
    "bug": RuntimeError("boom"),
}


class Desk(Service):
    """Does what the request says, and counts its calls."""

    name = "desk"

    def prepare_hold(self, state: State, request: Order) -> Done | Refused | NotYet:
        return self._do(state, request)

    def commit_hold(self, state: State, request: Order, result: Done) -> None:
        state["committed"] = [*state.get("committed", []), request.what + result.what]

    def rollback_hold(self, state: State, request: Order, result: Done) -> None:
        state["rolled back"] = request.what + result.what

    def perform_send(self, state: State, request: Order) -> Done | Refused | NotYet:
        return self._do(state, request)

    async def ask_call(self, request: Order) -> str:
        return request.what

    def perform_call(self, state: State, request: Order, answer: str) -> Done | Refused | NotYet:
        return self._do(state, Order(what=request.what + answer))

    async def ask_book(self, request: Order) -> str:
        return request.what

    def prepare_book(self, state: State, request: Order, answer: str) -> Done | Refused | NotYet:
        return self._do(state, Order(what=request.what + answer))

    def commit_book(self, state: State, request: Order, result: Done) -> None: ...

    def rollback_book(self, state: State, request: Order, result: Done) -> None: ...

    def _do(self, state: State, request: Order) -> Done | Refused | NotYet:
        state["done"] = [*state.get("done", []), request.what]
        if request.what in RAISED:
            raise RAISED[request.what]
        if request.what == "no":
            return Refused("NO", "not today")
        return NotYet("later") if request.what == "later" else Done(what=request.what)


class RoundRig:
    def __init__(self, path: Path) -> None:
        create_store(path, "desk")
        self.store = Store(SqliteServiceTables(path, "desk", "run"))
        self.runner = RoundRunner("desk", Desk().bound, self.store)

    def run(self, *works: Work, **more: bool) -> list[Reply | None]:
        return [outcome.reply for outcome in self.runner.run(works, Retention(), NOW_MS, **more)]

    def one(self, kind: Kind, what: str = "pen", **more: object) -> Reply | None:
        (reply,) = self.run(work(kind, what, **more))
        return reply

    @property
    def done(self) -> list[str] | None:
        value = self.store.value("done")
        return None if value is None else msgspec.msgpack.decode(value)

    def row(self, number: int = 1):
        key = (txn(number), "s")
        return self.store.load([key]).get(key)


def txn(number: int) -> str:
    return make_id(NOW_MS, 7, 1, number)


def work(
    kind: Kind,
    what: str = "pen",
    *,
    number: int = 1,
    operation: str = "",
    epoch: int = 1,
    **more: object,
) -> Work:
    operation = operation or ("send" if kind is F else "hold")
    request = encode_plain({"what": what}) if kind in (P, F) else b""
    return Work(
        Command(
            txn(number), "s", kind, attempt=1, epoch=epoch, operation=operation, request=request
        ),
        "peer",
        **more,
    )


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[RoundRig]:
    made = RoundRig(tmp_path / "desk.sqlite")
    yield made
    made.store.close()


@pytest.mark.parametrize("what", ["disk", "damage"])
def test_a_store_failure_fails_the_round_and_writes_nothing(rig: RoundRig, what: str) -> None:
    with pytest.raises(type(RAISED[what])):
        rig.run(work(P, number=2), work(P, what))
    assert rig.done is None
    assert rig.row(1) is None
    assert rig.row(2) is None
    assert not rig.store.tables.database.connection.in_transaction
    assert rig.one(P, number=2).status is Status.YES


@pytest.mark.parametrize(
    ("what", "code", "told"),
    [
        ("remote", "E_UNREACHABLE", "the carrier is away"),
        ("bug", "E_SERVICE_ERROR", "RuntimeError: boom"),
    ],
)
def test_a_handler_that_raises_fails_only_its_own_step_and_writes_nothing(
    rig: RoundRig, what: str, code: str, told: str
) -> None:
    bad, good = rig.run(work(P, what), work(P, number=2))
    assert bad.status == Status.ERROR
    assert bad.code == code
    assert bad.message.partition(" (")[0] == told
    assert good.status == Status.YES
    assert rig.done == ["pen"]
    assert rig.row(1) is None


def test_an_unreadable_perform_is_refused_without_a_row(rig: RoundRig) -> None:
    command = Command(
        txn(1), "s", F, attempt=1, epoch=1, operation="send", request=encode_plain({"what": 7})
    )
    (reply,) = rig.run(Work(command, "peer"))
    assert reply.status == Status.NO
    assert reply.code == "E_INVALID_INPUT"
    assert rig.row() is None
    assert rig.done is None
    assert "what" in reply.message


def test_a_perform_leaves_a_row_only_when_it_is_done(rig: RoundRig) -> None:
    refused = rig.one(F, "no")
    later = rig.one(F, "later")
    assert refused.status == Status.NO
    assert refused.code == "NO"
    assert refused.message == "not today"
    assert later.status == Status.NOT_YET
    assert later.message == "later"
    assert rig.row() is None
    assert rig.done is None
    done = rig.one(F, "pen")
    assert (done.status, done.result, rig.row().state, rig.done) == (
        Status.ACK,
        encode_plain({"what": "pen"}),
        RowState.DONE,
        ["pen"],
    )
    assert rig.one(F, "pen").result == done.result
    assert rig.done == ["pen"]


def test_each_result_of_a_prepare_handler_maps_to_the_right_reply(rig: RoundRig) -> None:
    later = rig.one(P, "later")
    refused = rig.one(P, "no")
    assert later.status == Status.NOT_YET
    assert later.message == "later"
    assert refused.status == Status.NO
    assert refused.code == "NO"
    assert refused.message == "not today"
    assert rig.row().state == RowState.REFUSED
    assert rig.row().prepared_ms == NOW_MS
    assert rig.row().finished_ms == NOW_MS
    assert rig.done is None
    again = rig.one(P, "no")
    assert again.status == Status.NO
    assert again.code == "NO"


@pytest.mark.parametrize(
    ("kind", "operation", "status"), [(P, "book", Status.YES), (F, "call", Status.ACK)]
)
def test_the_external_call_runs_before_the_handler(
    rig: RoundRig, kind: Kind, operation: str, status: Status
) -> None:
    assert rig.one(kind, operation=operation) is None
    assert (rig.row() and rig.row().state) == (RowState.ASKED if kind is P else None)
    assert rig.done is None
    reply = rig.one(kind, operation=operation, answer="!")
    assert reply.status == status
    assert rig.done == ["pen!"]
    # The reply comes from the ledger row, without a second external call.
    assert rig.one(kind, operation=operation).status is status


def test_a_removed_operation_is_refused_at_prepare_and_an_error_afterwards(rig: RoundRig) -> None:
    assert rig.one(P).status is Status.YES
    rig.runner = RoundRunner("desk", {}, rig.store)
    refused = rig.one(P, number=2)
    assert refused.status == Status.NO
    assert refused.code == "E_SERVICE_DEFINITION"
    assert rig.row(2).state == RowState.REFUSED
    for kind in (C, R):
        reply = rig.one(kind)
        assert reply.status == Status.ERROR
        assert reply.code == "E_SERVICE_ERROR"
        assert rig.row().state == RowState.PREPARED
        assert "deploy a version that has it" in reply.message
    assert rig.one(F, number=3).status is Status.ERROR
    rig.runner = RoundRunner("desk", Desk().bound, rig.store)
    assert rig.one(C).status is Status.ACK


@pytest.mark.parametrize(("kind", "operation"), [(P, "send"), (F, "hold")])
def test_an_operation_of_the_wrong_kind_counts_as_unknown(
    rig: RoundRig, kind: Kind, operation: str
) -> None:
    reply = rig.one(kind, operation=operation)
    assert reply.status is (Status.NO if kind is P else Status.ERROR)
    assert f"no operation {operation!r} to {kind.name.lower()}" in reply.message
    assert rig.done is None


def test_commit_and_rollback_get_request_and_vote_from_the_row(rig: RoundRig) -> None:
    rig.run(work(P, number=1), work(P, "cup", number=2))
    commit, rollback = rig.run(work(C, number=1), work(R, number=2))
    assert commit.status == Status.ACK
    assert commit.result == encode_plain({"what": "pen"})
    assert rollback.status == Status.ACK
    assert rollback.result == b""
    decode = msgspec.msgpack.decode
    assert decode(rig.store.value("committed")) == ["penpen"]
    assert decode(rig.store.value("rolled back")) == "cupcup"
    assert rig.row(1).state == RowState.COMMITTED
    assert rig.row(2).state == RowState.ROLLED_BACK
    assert rig.row(1).prepared_ms == NOW_MS
    assert rig.row(1).finished_ms == NOW_MS


def test_one_round_can_prepare_and_finish_a_step(rig: RoundRig) -> None:
    replies = rig.run(work(P), work(C), work(C), work(P))
    assert [r.status for r in replies] == [Status.YES, Status.ACK, Status.ACK, Status.YES]
    assert rig.row().state is RowState.COMMITTED
    rollback, late = rig.run(work(R, number=2), work(P, number=2))
    assert rollback.status == Status.ACK
    assert late.status == Status.NO
    assert late.code == "E_LATE_PREPARE"


def test_the_highest_epoch_in_a_round_applies_to_the_whole_round(rig: RoundRig) -> None:
    both = rig.run(work(P, number=1, epoch=1), work(P, number=2, epoch=2))
    replies = {reply.transaction: (reply.status, reply.code) for reply in both}
    assert replies == {txn(1): (Status.FENCED, "E_FENCED"), txn(2): (Status.YES, "")}
    assert rig.store.epochs() == {7: 2}
    assert rig.one(P, number=3, epoch=1).status is Status.FENCED


def test_an_invalid_id_is_a_violation_and_does_not_raise_the_epoch(rig: RoundRig) -> None:
    command = Command("not an id", "s", P, attempt=1, epoch=9, operation="hold", request=b"")
    (reply,) = rig.run(Work(command, "peer"))
    assert reply.status == Status.VIOLATION
    assert reply.code == "E_INVALID_INPUT"
    assert rig.store.epochs() == {}
    assert "id is invalid" in reply.message


def test_a_round_that_only_raises_the_epoch_is_durable(rig: RoundRig) -> None:
    assert rig.one(C, epoch=4).status is Status.VIOLATION
    assert rig.store.epochs() == {7: 4}
    sequence = rig.store.tables.database.sequence
    # A round with nothing to write causes no commit and no sync.
    assert rig.one(C, epoch=4).status is Status.VIOLATION
    assert rig.store.tables.database.sequence == sequence


def test_an_epoch_is_stored_by_the_next_round_if_its_first_write_failed(rig: RoundRig) -> None:
    with pytest.raises(StoreError):
        rig.run(work(P, "disk", epoch=3))
    rig.runner.reload()
    assert rig.store.epochs() == {}
    rig.one(P, epoch=3)
    assert rig.store.epochs() == {7: 3}


def test_a_running_round_reports_its_progress(rig: RoundRig) -> None:
    seen: list[int] = []

    class Watched(Desk):
        def _do(self, state: State, request: Order) -> Done | Refused | NotYet:
            seen.append(rig.runner.handled)
            return super()._do(state, request)

    rig.runner = RoundRunner("desk", Watched().bound, rig.store)
    assert rig.runner.handled == 0
    rig.run(*(work(P, number=number) for number in (1, 2, 3)))
    assert seen == [0, 1, 2]
    assert rig.runner.handled == 3
    rig.run(work(P, number=4))
    assert seen[3:] == [0]
    assert rig.runner.handled == 1


def test_on_a_full_disk_new_steps_are_refused_and_open_ones_finish(rig: RoundRig) -> None:
    rig.run(work(P, number=1), work(P, number=2))
    replies = rig.run(
        work(P, number=3),
        work(F, number=4),
        work(C, number=1),
        work(R, number=2),
        work(R, number=5),
        work(P, number=1),
        admitting=False,
    )
    assert {r.transaction[-1] + r.kind.name: (r.status.name, r.code) for r in replies} == {
        "3PREPARE": ("NO", "E_DISK_FULL"),
        "4PERFORM": ("ERROR", "E_DISK_FULL"),
        "1COMMIT": ("ACK", ""),
        "2ROLLBACK": ("ACK", ""),
        "5ROLLBACK": ("ACK", ""),
        "1PREPARE": ("YES", ""),
    }
    assert rig.row(3) is None
    assert rig.row(4) is None
    assert rig.row(5).state == RowState.ROLLED_BACK


def test_a_result_of_the_wrong_type_is_a_service_error(rig: RoundRig) -> None:
    class Wrong(Desk):
        def _do(self, state: State, request: Order) -> Done | Refused | NotYet:
            return Order(what="x")  # type: ignore[return-value]

    rig.runner = RoundRunner("desk", Wrong().bound, rig.store)
    reply = rig.one(P)
    assert reply.status == Status.ERROR
    assert reply.message == "hold returned a Order, not a Done"
    assert rig.row() is None


@pytest.mark.parametrize("request_", [b"\xc1", b"\xa1\xff"])
def test_a_request_that_is_not_msgpack_is_refused_durably(rig: RoundRig, request_: bytes) -> None:
    (reply,) = rig.run(
        Work(
            Command(txn(1), "s", P, attempt=1, epoch=1, operation="hold", request=request_), "peer"
        )
    )
    assert reply.status == Status.NO
    assert reply.code == "E_INVALID_INPUT"
    assert rig.row().state == RowState.REFUSED
    assert "not msgpack" in reply.message


def test_a_cached_request_is_used_only_for_its_own_row(rig: RoundRig) -> None:
    """If the row has been rewritten, its own request is decoded instead of the cached one."""
    rig.one(P)
    row = rig.row()
    other = msgspec.structs.replace(row, request=encode_plain({"what": "ink"}))
    operation = rig.runner.operations["hold"]
    key = (row.transaction, row.step)
    rig.runner._prepared.put(key, (row, Order(what="pen"), None))
    request, _ = rig.runner._request_and_result(operation, other)
    assert request.what == "ink"


def test_after_its_timeout_a_step_gets_only_a_stored_vote(rig: RoundRig) -> None:
    rig.run(work(P, "early"))
    late = [work(P, "early"), work(P, "late", number=2)]
    terms = CallTerms(is_overdue=True)
    replies = rig.run(*(replace(one, command=replace(one.command, call=terms)) for one in late))
    assert [reply.status for reply in replies] == [Status.YES, Status.ERROR]
    assert rig.done == ["early"]
