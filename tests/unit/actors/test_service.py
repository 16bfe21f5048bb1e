"""The definition of a service, its state, and rounds of messages through a real store."""

from typing import Any

import pytest

from raytx.actors.runtime.handler_state.state import OperationState, RoundState
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import NotYet, Refused, Service, State
from raytx.application.app import App
from raytx.application.participant import Participant
from raytx.definitions.definition import encode_plain
from raytx.errors import DefiniteError
from raytx.storage.sqlite.readers import SqliteServiceSnapshot
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.storage.tables import SupersededError
from raytx.testing.benches import ServiceBench
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status
from unit.actors.vault import Held, Hold, Vault

P = Kind.PREPARE
C = Kind.COMMIT
R = Kind.ROLLBACK
F = Kind.PERFORM


class ServiceRig:
    def __init__(self, path):
        self.path = path
        service = Vault()
        create_store(path, service.name)
        self.service = service
        self.open()

    def open(self):
        self.store = Store(SqliteServiceTables(self.path, "vault", "run"))
        self.runner = RoundRunner("vault", self.service.bound, self.store)

    def run(self, *works, retention=Retention(), now_ms=50):  # noqa: B008
        given = [work if isinstance(work, Work) else Work(work, "peer") for work in works]
        return [outcome.reply for outcome in self.runner.run(given, retention, now_ms)]

    def state(self):
        return OperationState(RoundState(self.store.value, self.store.sorted_keys))

    def rows(self):
        reader = self.service.reader(SqliteServiceSnapshot(self.path))
        try:
            return {(row.transaction, row.step): row for row in reader.rows()}
        finally:
            reader.close()


@pytest.fixture
def rig(tmp_path):
    made = ServiceRig(tmp_path / "vault.sqlite")
    yield made
    made.store.close()


def txn(number, *, partition=3):
    return make_id(1_000 + number, partition, 1, number)


def message(kind, number=1, amount=10, *, operation="hold", epoch=1, attempt=1, step="pay"):
    request = encode_plain({"amount": amount}) if kind in (P, F) else b""
    return Command(txn(number), step, kind, attempt, epoch, operation, request)


# Definition of a service


def test_operations_are_found_by_their_methods():
    vault = Vault()
    assert isinstance(vault, Participant)
    assert vault.operations() == {"hold": True, "slow": True, "tell": False}
    assert repr(vault) == "Vault(hold, slow, tell)"
    assert App([vault], []).by_service["vault"] is vault


def _prepare(self: Any, state: State, request: Hold) -> Held: ...


def _finish(self: Any, state: State, request: Hold, result: Held) -> None: ...


def _no_model(self: Any, state: State, request: State) -> Held: ...


def _no_result(self: Any, state: State, request: Hold) -> Refused | NotYet: ...


def _other_models(self: Any, state: State, request: Held, result: Held) -> None: ...


def _too_few(self: Any, state: State) -> Held: ...


def _plain_ask(self: Any, request: Hold) -> int: ...


async def _other_ask(self: Any, request: Held) -> int: ...


def _unresolved(self: Any, state: State, request: "Nowhere") -> Held: ...  # noqa: F821


GOOD = {"prepare_x": _prepare, "commit_x": _finish, "rollback_x": _finish}


@pytest.mark.parametrize(
    ("methods", "told"),
    [
        ({"prepare_x": _prepare, "commit_x": _finish}, "rollback_x is missing"),
        ({"prepare_x": _prepare, "rollback_x": _finish}, "commit_x is missing"),
        ({"commit_x": _finish}, "commit_x has neither prepare_x nor perform_x"),
        ({"ask_x": _other_ask}, "ask_x has neither"),
        (
            {"perform_x": _prepare, "rollback_x": _finish},
            "rollback_x is not allowed together with perform_x",
        ),
        ({**GOOD, "perform_x": _prepare}, "an operation either prepares or performs"),
        ({**GOOD, "prepare_x": _no_model}, "prepare_x must annotate its request"),
        ({**GOOD, "prepare_x": _no_result}, "prepare_x must annotate one result"),
        (
            {**GOOD, "commit_x": _other_models},
            "commit_x must take (state, request: Hold, result: Held)",
        ),
        (
            {**GOOD, "prepare_x": _too_few},
            "commit_x takes 3 arguments after self, but must take (state, result)",
        ),
        (
            {**GOOD, "ask_x": _other_ask},
            "prepare_x takes 2 arguments after self, but must take (state, request, answer)",
        ),
        (
            {**GOOD, "prepare_x": Vault.prepare_slow, "ask_x": _plain_ask},
            "ask_x must be `async def`",
        ),
        (
            {**GOOD, "prepare_x": Vault.prepare_slow, "ask_x": _other_ask},
            "ask_x must take (request: Hold)",
        ),
        ({**GOOD, "prepare_x": _unresolved}, "prepare_x has an annotation that cannot be resolved"),
        ({**GOOD, "prepare_x": staticmethod(_prepare)}, "prepare_x must be a plain method"),
        ({**GOOD, "name": ""}, "name must consist of at most 64"),
        ({**GOOD, "name": "Bad Name"}, "name must consist of at most 64"),
    ],
)
def test_the_error_for_an_invalid_definition_names_class_and_method(methods, told):
    with pytest.raises(DefiniteError) as caught:
        type("Wrong", (Service,), {"name": "wrong", **methods})()
    assert caught.value.code == "E_SERVICE_DEFINITION"
    assert "Wrong" in caught.value.message
    assert told in caught.value.message


# State


def test_reading_a_value_returns_a_copy():
    this_round = RoundState(lambda _: None, lambda: ())
    state = OperationState(this_round)
    given = [1]
    state["a"] = given
    given.append(2)
    state["a"].append(3)
    assert state["a"] == [1]


def test_writes_take_effect_only_when_they_are_merged_into_the_state():
    this_round = RoundState({"kept": b"\x01", "gone": b"\x02"}.get, lambda: ("kept", "gone"))
    dropped = OperationState(this_round)
    dropped["new"] = 5
    del dropped["kept"]
    assert "kept" not in dropped
    merged = OperationState(this_round)
    assert merged["kept"] == 1
    assert "new" not in merged
    del merged["gone"]
    merged["new"] = None
    merged.merge()
    after = OperationState(this_round)
    assert dict(after) == {"kept": 1, "new": None}
    assert len(after) == 2
    assert this_round.writes == {"gone": None, "new": b"\xc0"}


def test_the_bench_discards_the_writes_of_a_handler_that_refuses():
    bench = ServiceBench(Vault())
    assert bench.prepare("t1", "hold", {"amount": 101}).code == "SHORT"
    assert bench.prepare("t2", "hold", {"amount": 0}) == NotYet("later")
    assert dict(bench.state) == {}


def test_missing_and_invalid_keys_raise_errors():
    state = OperationState(RoundState(lambda _: None, lambda: ()))
    assert state.get("no") is None
    assert state.get("no", 7) == 7
    with pytest.raises(KeyError):
        state["no"]
    with pytest.raises(KeyError):
        del state["no"]
    with pytest.raises(TypeError, match="must be text"):
        state[1] = 1  # type: ignore[index]


# Rounds


def test_a_prepared_step_can_be_committed(rig):
    (vote,) = rig.run(message(P))
    assert vote.status == Status.YES
    assert vote.result == encode_plain({"left": 90})
    (ack,) = rig.run(message(C), now_ms=60)
    assert ack.status == Status.ACK
    assert ack.result == vote.result
    assert dict(rig.state()) == {"balance": 90, "held": 0, "tried": 1}
    row = rig.rows()[txn(1), "pay"]
    assert row.state == "COMMITTED"
    assert row.request == {"amount": 10}
    assert row.result == {"left": 90}
    assert row.prepared_ms == 50
    assert row.finished_ms == 60


def test_a_prepare_after_the_rollback_is_refused(rig):
    rig.run(message(P))
    assert rig.run(message(R))[0].status is Status.ACK
    assert rig.state()["held"] == 0
    late = rig.run(message(P, attempt=2))[0]
    assert late.status == Status.NO
    assert late.code == "E_LATE_PREPARE"


def test_a_rollback_without_a_prepare_leaves_a_tombstone(rig):
    assert rig.run(message(R))[0].status is Status.ACK
    assert rig.run(message(P))[0].code == "E_LATE_PREPARE"
    assert dict(rig.state()) == {}


def test_repeated_messages_take_effect_once(rig):
    votes = rig.run(message(P), message(P, attempt=2), message(P, attempt=3))
    assert [v.status for v in votes] == [Status.YES] * 3
    rig.run(message(C), message(C))
    rig.run(message(C))
    assert dict(rig.state()) == {"balance": 90, "held": 0, "tried": 1}


def test_one_round_sees_its_own_rows_in_order(rig):
    replies = {
        (r.kind, r.attempt): r for r in rig.run(message(P), message(R), message(P, attempt=2))
    }
    assert replies[P, 1].status is Status.YES
    assert replies[R, 1].status is Status.ACK
    assert replies[P, 2].code == "E_LATE_PREPARE"
    assert rig.state()["held"] == 0


def test_a_refusal_is_stored_and_writes_nothing_else(rig):
    no = rig.run(message(P, amount=500))[0]
    assert no.status == Status.NO
    assert no.code == "SHORT"
    assert no.message == "400 short"
    assert dict(rig.state()) == {}
    assert rig.run(message(P, amount=500, attempt=2))[0].code == "SHORT"
    assert rig.run(message(R))[0].status is Status.ACK


def test_not_yet_writes_no_row(rig):
    reply = rig.run(message(P, amount=0))[0]
    assert reply.status == Status.NOT_YET
    assert reply.message == "later"
    assert rig.rows() == {}
    assert dict(rig.state()) == {}


def test_an_invalid_request_is_a_recorded_refusal_that_names_the_field(rig):
    bad = Command(
        txn(1),
        "pay",
        P,
        attempt=1,
        epoch=1,
        operation="hold",
        request=encode_plain({"amount": "lots"}),
    )
    junk = Command(txn(2), "pay", P, attempt=1, epoch=1, operation="hold", request=b"\xc1")
    replies = rig.run(bad, junk)
    assert [r.code for r in replies] == ["E_INVALID_INPUT", "E_INVALID_INPUT"]
    assert "amount" in replies[0].message
    assert {row.state for row in rig.rows().values()} == {"REFUSED"}


def test_an_unknown_operation_is_refused_at_prepare_but_retried_at_perform(rig):
    no, again = rig.run(message(P, operation="gone"), message(F, 2, operation="hold"))
    assert no.status == Status.NO
    assert no.code == "E_SERVICE_DEFINITION"
    assert again.status is Status.ERROR


def test_a_failing_message_does_not_affect_the_rest_of_its_round(rig, occurred):
    replies = {r.transaction: r for r in rig.run(message(P, 1), message(P, 2, 13), message(P, 3))}
    assert [replies[txn(n)].status for n in (1, 2, 3)] == [Status.YES, Status.ERROR, Status.YES]
    poison = replies[txn(2)]
    assert poison.code == "E_SERVICE_ERROR"
    assert "4111" not in poison.message
    assert rig.state()["held"] == 20
    assert rig.state()["tried"] == 2
    assert (txn(2), "pay") not in rig.rows()
    occurred("handler_error_in_batch")


def test_a_commit_and_a_rollback_of_one_step_are_a_violation_in_either_order(rig, occurred):
    rig.run(message(P, 1), message(P, 2))
    rig.run(message(C, 1), message(R, 2))
    before = dict(rig.state())
    assert [r.status for r in rig.run(message(R, 1), message(C, 2), message(C, 3))] == [
        Status.VIOLATION
    ] * 3
    assert dict(rig.state()) == before
    occurred("commit_without_prepare", "contradicting_command")


def test_a_perform_runs_once(rig):
    tell = message(F, operation="tell")
    assert [r.status for r in rig.run(tell, tell)] == [Status.ACK] * 2
    assert rig.state()["told"] == 1
    refused = rig.run(message(F, 2, -1, operation="tell"))[0]
    assert refused.status == Status.NO
    assert refused.code == "NOBODY"
    assert (txn(2), "pay") not in rig.rows()


def test_the_external_call_runs_first_and_only_if_needed(rig):
    command = message(P, operation="slow")
    assert rig.run(command) == [None]
    vote = rig.run(Work(command, "peer", 20))[0]
    assert vote.result == encode_plain({"left": 20})
    assert rig.run(command)[0].status is Status.YES


def test_a_rollback_during_the_external_call_is_noticed(rig):
    command = message(P, operation="slow")
    undo = message(R, operation="slow")
    assert rig.run(command) == [None]
    # The rollback waits for the same external call as the prepare.
    assert rig.run(undo) == [None]
    assert [
        reply.status for reply in rig.run(Work(undo, "peer", 20), Work(command, "peer", 20))
    ] == [Status.ACK, Status.NO]
    assert rig.run(command)[0].code == "E_LATE_PREPARE"


def test_an_old_epoch_is_fenced_at_any_position_in_the_round(rig):
    replies = {r.transaction: r for r in rig.run(message(P, 1, epoch=4), message(P, 2, epoch=5))}
    assert replies[txn(1)].status is Status.FENCED
    assert replies[txn(2)].status is Status.YES
    assert rig.run(message(R, 2, epoch=4))[0].status is Status.FENCED


def test_the_epoch_is_durable_even_if_the_operation_fails(rig):
    assert rig.run(message(P, 1, 13, epoch=9))[0].status is Status.ERROR
    rig.store.close()
    rig.open()
    assert rig.run(message(P, 2, epoch=8))[0].status is Status.FENCED


def test_a_malformed_id_does_not_affect_other_steps(rig):
    bad = Command(
        transaction="", step="pay", kind=P, attempt=1, epoch=1, operation="hold", request=b""
    )
    replies = {r.transaction: r for r in rig.run(bad, message(P))}
    assert replies[""].status is Status.VIOLATION
    assert replies[txn(1)].status is Status.YES


def test_a_reopened_service_has_the_same_state(rig, occurred):
    rig.run(message(P, 1), message(P, 2), message(P, 3, 500))
    rig.run(message(C, 1))
    before = dict(rig.state())
    rows = rig.rows()
    rig.store.close()
    rig.open()
    assert dict(rig.state()) == before
    assert rig.rows() == rows
    assert rig.store.open_keys() == [(txn(2), "pay")]
    assert rig.run(message(C, 2))[0].status is Status.ACK
    assert rig.state()["balance"] == 80
    occurred("service_rebuilt")


def test_a_result_of_the_wrong_type_is_an_error(tmp_path):
    class Sloppy(Vault):
        name = "vault"

        def prepare_hold(self, state: State, request: Hold) -> Held | Refused | NotYet:
            state["held"] = request.amount
            return {"left": 1}  # type: ignore[return-value]

    service = Sloppy()
    create_store(tmp_path / "s.sqlite", service.name)
    store = Store(SqliteServiceTables(tmp_path / "s.sqlite", "vault", "run"))
    reply = (
        RoundRunner("vault", service.bound, store)
        .run([Work(message(P), "p")], Retention(), 1)[0]
        .reply
    )
    assert reply.status == Status.ERROR
    assert reply.code == "E_SERVICE_ERROR"
    assert store.value("held") is None
    store.close()


def test_a_superseded_store_does_nothing(rig):
    rig.store.tables.database.connection.execute(
        "UPDATE meta SET value = value + 1 WHERE name = 'epoch'"
    )
    with pytest.raises(SupersededError):
        rig.run(message(P))
    assert rig.rows() == {}


def test_a_removed_operation_keeps_its_holds(rig, occurred):
    rig.run(message(P))
    remaining = {name: operation for name, operation in rig.service.bound.items() if name != "hold"}
    rig.runner = RoundRunner("vault", remaining, rig.store)
    for kind in (C, R):
        reply = rig.run(message(kind))[0]
        assert reply.status == Status.ERROR
        assert reply.code == "E_SERVICE_ERROR"
        assert "no longer has the operation 'hold': deploy a version that has it" in reply.message
    assert [row.state for row in rig.rows().values()] == ["PREPARED"]
    rig.runner = RoundRunner("vault", rig.service.bound, rig.store)
    assert rig.run(message(C))[0].status is Status.ACK
    occurred("operation_removed")
