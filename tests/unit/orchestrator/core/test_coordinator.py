"""The coordinator: refused submits, keys, suspects, moved partitions, transitions."""

from __future__ import annotations

from itertools import pairwise

import msgspec
import pytest

from raytx.definitions.definition import Step, encode_plain
from raytx.errors import InvariantViolation
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.core.state.states import TRANSITIONS, StateEvent
from raytx.retry import RetryPolicy
from raytx.wire.ids import (
    began_ms_of,
    epoch_of,
    fingerprint_of,
    is_id,
    make_id,
    partition_of,
    partition_of_key,
)
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Kind, OutcomeStatus, Reply, Status, SubmitRequest
from raytx.wire.records import Begun, Decided, Decision, Parked, StoredTransaction, TransactionState
from unit.orchestrator.core.bare_coordinator import WAITER, core_of, saga, submit
from unit.orchestrator.core.coordinator_bench import opened


def _boom(_: object) -> str:
    raise RuntimeError("boom")


def refusal(core: Coordinator, effects: Effects):
    """Return the answer to a submit once the log has reported that the key is unknown."""
    assert not effects.records
    assert not effects.commands
    if effects.lookups:
        (lookup,) = effects.lookups
        assert not effects.outcomes
        effects = core.loaded(lookup, None, 1_000)
    ((_, outcome),) = effects.outcomes
    return outcome


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        ({"key": ""}, "E_INVALID_KEY"),
        ({"key": "x" * 257}, "E_INVALID_KEY"),
        ({"key": "\ud800"}, "E_INVALID_KEY"),
        ({"flow": "other"}, "E_UNKNOWN_SAGA"),
        ({"input": encode_plain({"amount": 1.5})}, "E_INVALID_INPUT"),
        ({"input": b"\xc1"}, "E_INVALID_INPUT"),
        ({"duration_ms": -1}, "E_INVALID_INPUT"),
        ({"duration_ms": 86_400_001}, "E_INVALID_INPUT"),
        ({"traceparent": "00-nonsense"}, "E_INVALID_INPUT"),
    ],
)
def test_bad_submits_are_refused_with_nothing_logged(request_, code: str) -> None:
    core = core_of()
    outcome = refusal(core, submit(core, **request_))
    assert outcome.status == OutcomeStatus.REJECTED
    assert outcome.code == code
    assert core.open_count == 0


def test_a_business_key_function_that_raises_is_bad_input() -> None:
    core = core_of(saga(business_key=_boom))
    assert refusal(core, submit(core)).code == "E_INVALID_INPUT"


def test_a_full_shard_refuses_with_a_retry_delay() -> None:
    core = core_of(open_max=1)
    assert not core.full_ms
    submit(core, key="one")
    outcome = refusal(core, submit(core, key="two"))
    assert outcome.code == "E_OVERLOADED"
    assert outcome.retry_after_ms == core.full_ms["sample"] > 0


def test_nothing_is_sent_before_the_begun_record_is_durable() -> None:
    core = core_of()
    effects = submit(core)
    (begun,) = effects.records
    assert isinstance(begun, Begun)
    assert not effects.commands
    assert core.appended([(begun, AppendResult(AppendStatus.STORED))], 1_001).commands["s"]


def test_the_traceparent_is_durable_and_not_part_of_the_fingerprint() -> None:
    core = core_of()
    place = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
    (begun,) = submit(core, traceparent=place).records
    assert isinstance(begun, Begun)
    assert begun.traceparent == place
    assert begun.fingerprint == fingerprint_of("sample", encode_plain({}))
    # This submit joins the same transaction, which stays in the first submit's trace.
    effects = submit(core, number=2, traceparent=place.replace("4bf", "5bf"))
    assert not effects.records
    core.appended([(begun, AppendResult(AppendStatus.STORED))], 1_001)
    assert core.open_count == 1


def test_a_repeated_key_shares_the_transaction_unless_its_input_differs() -> None:
    core = core_of()
    (begun,) = submit(core).records
    assert not submit(core, number=2).outcomes
    # It is not yet known which input the key is bound to.
    assert not submit(core, number=3, input=encode_plain({"amount": 9})).outcomes
    ((_, outcome),) = core.appended([(begun, AppendResult(AppendStatus.STORED))], 1_001).outcomes
    assert outcome.code == "E_KEY_CONFLICT"
    ((_, outcome),) = submit(core, number=4, input=encode_plain({"amount": 8})).outcomes
    assert outcome.code == "E_KEY_CONFLICT"
    assert core.open_count == 1


def test_a_builder_that_raises_aborts_before_the_decision() -> None:
    core = core_of(saga(steps=[Step(name="a", service="s", request=_boom, compensation="undo")]))
    (begun,) = submit(core).records
    (decided,) = core.appended([(begun, AppendResult(AppendStatus.STORED))], 1_001).records
    assert decided.decision == Decision.ABORT
    assert decided.code == "E_BUILDER_FAILED"


def test_a_submit_for_another_shards_partition_is_asked_to_retry() -> None:
    core = core_of()
    core.drop_partitions([partition_of_key("k")], 1_000)
    ((_, outcome),) = submit(core).outcomes
    assert outcome.status is OutcomeStatus.RETRY


def stored(number: int, **more) -> StoredTransaction:
    begun = Begun(
        make_id(900, 5, 1, number),
        f"q{number}",
        b"x",
        "sample",
        version=1,
        input=encode_plain({}),
        began_ms=900,
        deadline_ms=90_000,
        duration_ms=30_000,
    )
    return StoredTransaction(begun, TransactionState.PREPARING, **more)


def done(effects: Effects, core: Coordinator, now_ms: int = 1_001) -> Effects:
    """Store all records of the given effects in the log."""
    return core.appended([(r, AppendResult(AppendStatus.STORED)) for r in effects.records], now_ms)


def test_suspects_are_tried_one_at_a_time_and_harmless_suspects_continue(occurred) -> None:
    core = core_of(quarantine_after=2)
    effects = core.take_partitions(
        {5: 2}, [stored(1, recoveries=2), stored(2, recoveries=2), stored(3, recoveries=1)], 1_000
    )
    assert {c.transaction for c in effects.commands["s"]} == {stored(3).begun.transaction}
    (mark,) = effects.records
    assert mark.transaction == stored(1).begun.transaction
    assert mark.code == "E_SUSPECT"
    effects = done(effects, core)
    assert [c.transaction for c in effects.commands["s"]] == [stored(1).begun.transaction]
    # The suspect survived its trial.
    effects = core.tick(5_000)
    assert [(r.transaction, r.code) for r in effects.records] == [
        (stored(1).begun.transaction, ""),
        (stored(2).begun.transaction, "E_SUSPECT"),
    ]
    occurred("poison_transaction")


def test_a_suspect_is_not_resumed_before_its_mark_is_durable() -> None:
    core = core_of(quarantine_after=2)
    (mark,) = core.take_partitions({5: 2}, [stored(1, recoveries=2)], 1_000).records
    assert not core.appended([(mark, AppendResult(AppendStatus.UNKNOWN))], 1_001).commands
    assert core.appended([(mark, AppendResult(AppendStatus.STORED))], 1_002).commands


def test_a_suspect_whose_shard_crashed_during_its_trial_stays_quarantined(occurred) -> None:
    core = core_of(quarantine_after=2)
    mark = Parked(stored(1).begun.transaction, step="", code="E_SUSPECT", message="", at_ms=1)
    effects = core.take_partitions({5: 2}, [stored(1, recoveries=1, parked=[mark])], 1_000)
    assert not effects.commands
    assert [getattr(r, "code", "") for r in effects.records] == ["E_QUARANTINED", "E_QUARANTINED"]
    again = core_of(quarantine_after=2)
    sticky = msgspec.structs.replace(mark, code="E_QUARANTINED")
    effects = again.take_partitions({5: 2}, [stored(1, recoveries=1, parked=[sticky])], 1_000)
    assert not effects.commands
    assert effects.records[0].decision is Decision.ABORT
    occurred("poison_transaction")


def test_a_repeat_of_an_accepted_submit_is_never_refused() -> None:
    core = core_of(open_max=1)
    submit(core, key="another")
    # The shard is full, but the log may already know the key.
    (lookup,) = submit(core).lookups
    request = SubmitRequest(number=1, key="k", flow="sample", input=encode_plain({}), duration_ms=0)
    begun = Begun(
        make_id(900, 5, 1, 1),
        "k",
        fingerprint_of("sample", request.input),
        "sample",
        version=1,
        input=request.input,
        began_ms=1,
        deadline_ms=2,
        duration_ms=3,
    )
    ended = StoredTransaction(
        begun,
        TransactionState.ABORTED,
        Decided(begun.transaction, Decision.ABORT, at_ms=5, code="OUT_OF_STOCK"),
        ended_ms=6,
    )
    ((_, outcome),) = core.loaded(lookup, ended, 1_000).outcomes
    assert outcome.status == OutcomeStatus.ABORTED
    assert outcome.code == "OUT_OF_STOCK"


def test_a_key_conflict_for_one_caller_does_not_affect_the_other_callers() -> None:
    core = core_of()
    (rival,) = submit(core, number=1, input=encode_plain({"amount": 2})).records
    submit(core, number=2)
    core.lookup(ReplyTo("client", 3), "k", "", 1_000)
    mine = fingerprint_of("sample", encode_plain({}))
    begun = Begun(
        make_id(900, 5, 1, 1),
        "k",
        mine,
        "sample",
        version=1,
        input=encode_plain({}),
        began_ms=1,
        deadline_ms=2,
        duration_ms=3,
    )
    ended = StoredTransaction(
        begun,
        TransactionState.ABORTED,
        Decided(begun.transaction, Decision.ABORT, at_ms=5, code="OUT_OF_STOCK"),
        ended_ms=6,
    )
    effects = core.appended([(rival, AppendResult(AppendStatus.CONFLICT, stored=ended))], 1_001)
    assert [outcome.code for _, outcome in effects.outcomes] == [
        "E_KEY_CONFLICT",
        "OUT_OF_STOCK",
        "OUT_OF_STOCK",
    ]


def test_callers_of_a_moved_partition_are_asked_to_retry() -> None:
    core = core_of()
    (begun,) = submit(core).records
    core.appended([(begun, AppendResult(AppendStatus.STORED))], 1_001)
    core.cancel(ReplyTo("client", 7), "unknown key", "", 1_001)
    effects = core.drop_partitions(range(256), 1_002)
    assert {(w.number, o.status) for w, o in effects.outcomes} == {
        (1, OutcomeStatus.RETRY),
        (7, OutcomeStatus.RETRY),
    }


def test_a_parked_perform_is_retried_after_a_restart() -> None:
    tell = Step(name="t", service="t", request=lambda _: {}, after=["a"], after_commit=True)
    core = core_of(
        saga(steps=[Step(name="a", service="s", request=lambda _: {}, compensation="undo"), tell])
    )
    mark = Parked(stored(1).begun.transaction, "t", "E_SERVICE_UNAVAILABLE", message="", at_ms=1)
    decided = Decided(stored(1).begun.transaction, Decision.COMMIT, 5)
    open_ = msgspec.structs.replace(
        stored(1), state=TransactionState.COMMITTING, decided=decided, parked=[mark]
    )
    effects = core.take_partitions({5: 2}, [open_], 1_000)
    (commit,) = effects.commands["s"]
    ack = Reply(commit.transaction, "a", Kind.COMMIT, attempt=1, status=Status.ACK)
    (perform,) = core.receive([ack], 1_001).commands["t"]
    assert perform.kind is Kind.PERFORM


def test_an_ended_transaction_below_the_watermark_is_reported_without_results() -> None:
    core = core_of()
    core.watermark_ms = 2_000
    lookup = core.lookup(WAITER, "q1", "", 1_000).lookups[0]
    decided = Decided(stored(1).begun.transaction, Decision.COMMIT, 5)
    ended = msgspec.structs.replace(
        stored(1), state=TransactionState.COMMITTED, decided=decided, ended_ms=6
    )
    effects = core.loaded(lookup, ended, 1_000)
    assert effects.outcomes[0][1].status is OutcomeStatus.COMMITTED
    assert core.open_count == 0
    assert not effects.commands


def test_a_commit_that_is_parked_does_not_keep_its_caller_waiting() -> None:
    core = core_of()
    decided = Decided(stored(1).begun.transaction, Decision.COMMIT, 5)
    core.take_partitions(
        {5: 2},
        [msgspec.structs.replace(stored(1), state=TransactionState.COMMITTING, decided=decided)],
        1_000,
    )
    assert not core.lookup(WAITER, "q1", "", 1_001).outcomes
    violation = Reply(
        decided.transaction,
        "a",
        Kind.COMMIT,
        attempt=1,
        status=Status.VIOLATION,
        code="E_VIOLATION",
    )
    ((_, outcome),) = core.receive([violation], 1_002).outcomes
    assert outcome.status is OutcomeStatus.COMMITTED


def test_a_cancel_does_not_end_a_transaction_whose_saga_is_not_deployed() -> None:
    core = core_of()
    begun = msgspec.structs.replace(stored(1).begun, version=99)
    core.take_partitions({5: 2}, [StoredTransaction(begun, TransactionState.PREPARING)], 1_000)
    (decided,) = core.cancel(WAITER, "q1", "", 1_001).records
    effects = core.appended([(decided, AppendResult(AppendStatus.STORED, decided))], 1_002)
    assert not effects.records
    assert core.open_count == 1


def test_a_saga_that_is_not_deployed_is_parked_not_dropped(occurred) -> None:
    core = core_of()
    begun = Begun(
        make_id(900, 5, 1, 1),
        "q",
        b"x",
        "sample",
        version=99,
        input=encode_plain({}),
        began_ms=900,
        deadline_ms=90_000,
        duration_ms=30_000,
    )
    effects = core.take_partitions(
        {5: 2}, [StoredTransaction(begun, TransactionState.PREPARING)], 1_000
    )
    assert effects.records[0].code == "E_UNKNOWN_SAGA"
    assert core.open_count == 1
    occurred("deploy_with_open_transactions")


def test_cancel_of_an_unknown_id_is_looked_up_and_writes_nothing() -> None:
    core = core_of()
    effects = core.cancel(WAITER, "", make_id(1, 2, 1, 1), 1_000)
    assert not effects.records
    ((_, outcome),) = core.loaded(effects.lookups[0], None, 1_000).outcomes
    assert outcome.code == "E_UNKNOWN"


def test_ids_contain_time_partition_epoch_and_counter() -> None:
    made = make_id(1_700_000_000_000, 200, 17, 42)
    assert began_ms_of(made) == 1_700_000_000_000
    assert partition_of(made) == 200
    assert epoch_of(made) == 17
    assert is_id(made)
    assert not is_id(made.upper().replace("0", "G"))
    assert make_id(1, 2, 3, 4) < make_id(2, 0, 0, 0)


@pytest.mark.parametrize("state", list(TransactionState))
@pytest.mark.parametrize("event", list(StateEvent))
def test_every_entry_of_the_transition_table_gives_the_expected_state(
    state: TransactionState, event: StateEvent
) -> None:
    begun = Begun(
        make_id(1, 2, 1, 1),
        "k",
        fingerprint=b"",
        flow="sample",
        version=1,
        input=b"",
        began_ms=1,
        deadline_ms=2,
        duration_ms=3,
    )
    txn = opened(begun, saga())
    txn.state = state
    if (state, event) in TRANSITIONS:
        txn.move(event)
        assert txn.state is TRANSITIONS[state, event]
    else:
        with pytest.raises(InvariantViolation):
            txn.move(event)
        assert txn.state is state


def test_a_rollback_that_keeps_failing_is_parked_and_repeated(occurred) -> None:
    policy = RetryPolicy(attempts_max=3, backoff_ms_max=7_000)
    core = core_of(
        saga(
            steps=[
                Step(
                    name="a",
                    service="s",
                    request=lambda _: {},
                    compensation="undo",
                    finish_retry=policy,
                )
            ]
        )
    )
    decided = Decided(stored(1).begun.transaction, Decision.ABORT, at_ms=5, code="OUT_OF_STOCK")
    effects = core.take_partitions(
        {5: 2},
        [msgspec.structs.replace(stored(1), state=TransactionState.ABORTING, decided=decided)],
        1_000,
    )
    now_ms = 1_000
    asked = []
    parked = []
    while len(asked) < 20:
        parked += [record for record in effects.records if isinstance(record, Parked)]
        commands = effects.commands.get("s", [])
        asked += [now_ms for _ in commands]
        failures = [
            Reply(c.transaction, "a", c.kind, c.attempt, Status.ERROR, "E_SERVICE_ERROR", "boom")
            for c in commands
        ]
        if failures:
            effects = core.receive(failures, now_ms)
            continue
        now_ms = core.next_due_ms
        effects = core.tick(now_ms)
    (mark,) = parked
    assert mark.step == "a"
    assert mark.code == "E_SERVICE_ERROR"
    assert [later - sooner for sooner, later in pairwise(asked)][2:] == [7_000] * 17
    assert core.open_count == 1
    ended = core.receive(
        [Reply(decided.transaction, "a", Kind.ROLLBACK, attempt=99, status=Status.ACK)], now_ms
    ).records
    assert [type(record).__name__ for record in ended] == ["Parked", "Ended"]
    occurred("failing_compensation")


def test_a_transaction_keeps_the_saga_version_that_it_began_with(occurred) -> None:
    old = saga()
    new = saga(
        version=2,
        steps=[Step(name="b", service="other", request=lambda _: {}, compensation="undo")],
    )
    core = Coordinator({("sample", 1): old, ("sample", 2): new}, open_max=10)
    effects = core.take_partitions(dict.fromkeys(range(256), 2), [stored(1)], 1_000)
    assert [command.step for command in effects.commands.pop("s")] == ["a"]
    assert not effects.commands
    (begun,) = submit(core).records
    assert begun.version == 2
    assert list(core.appended([(begun, AppendResult(AppendStatus.STORED))], 1_001).commands) == [
        "other"
    ]
    # The old version is deployed again
    back = Coordinator({("sample", 1): old}, open_max=10)
    later = msgspec.structs.replace(
        stored(2), begun=msgspec.structs.replace(stored(2).begun, version=2)
    )
    parked = back.take_partitions(dict.fromkeys(range(256), 3), [stored(1), later], 1_002)
    assert [command.transaction for command in parked.commands["s"]] == [
        stored(1).begun.transaction
    ]
    assert [(record.transaction, record.code) for record in parked.records] == [
        (later.begun.transaction, "E_UNKNOWN_SAGA")
    ]
    occurred("deploy_with_open_transactions")
