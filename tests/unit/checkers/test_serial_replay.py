"""Serial replay accepts the histories that the log's order explains, and no others."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    DatabaseService,
    Event,
    Flow,
    Refused,
    Saga,
    SerializableService,
    Service,
    State,
    Step,
    Tx,
)
from raytx.app_code.cpu_limit import thread_limit
from raytx.application.participant import LedgerRow
from raytx.checkers.serial_replay import QueryAnswer, TakenSnapshot, replay_serially
from raytx.definitions.definition import encode_plain
from raytx.orchestrator.core.flows.moves import Commit
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.wire.messages import NO_FIELDS
from raytx.wire.records import (
    Begun,
    Decided,
    Decision,
    FlowEnd,
    FlowRecords,
    LoggedStep,
    Signalled,
    StepAnswer,
)
from raytx.wire.step_names import BUILT_IN


class Number(BaseModel):
    n: int = 0


class Counter(SerializableService):
    name = "counter"

    def transact_add(self, state: State, request: Number) -> Number | Refused:
        total = state.get("n", 0) + request.n
        if total < 0:
            return Refused("TOO_LITTLE", f"short by {-total}")
        state["n"] = total
        return Number(n=total)

    def transact_put(self, state: State, request: Number) -> Number:
        state["n"] = request.n
        return Number()

    def query_total(self, state: State, request: Number) -> Number | Refused:
        return Number(n=state["n"]) if "n" in state else Refused("EMPTY")


class Dice(Service):
    name = "dice"

    def prepare_roll(self, state: State, request: Number) -> Number:
        raise AssertionError("a compensating service is not replayed")

    def commit_roll(self, state: State, request: Number, result: Number) -> None: ...

    def rollback_roll(self, state: State, request: Number, result: Number) -> None: ...


def step(name, operation="add", request=lambda context: context.input, after=(), at="counter"):
    return Step(
        name=name, service=at, operation=operation, request=request, after=after, compensation="x"
    )


async def double(tx: Tx, _: Number) -> int:
    found = await tx.step("counter.add", Number(), name="a")
    if found.n > 10:
        raise Abort("TOO_MUCH")
    return (await tx.step("counter.add", found, name="b")).n


def saga(name, *steps):
    return Saga(name=name, input=Number, steps=steps)


COUNTER = Counter()
APP = App(
    services=[COUNTER, Dice()],
    flows=[
        saga("add", step("a")),
        saga("copy", step("a"), step("b", "put", lambda c: c.results["a"], ["a"])),
        saga("both", step("a"), step("b", request=lambda _: {"n": 10})),
        saga("blind", step("a", "put"), step("b", "put", lambda _: {"n": 10})),
        saga(
            "roll", step("a", "roll", at="dice"), step("b", "add", lambda c: c.results["a"], ["a"])
        ),
        Flow(name="double", input=Number, run=double, services=[COUNTER]),
    ],
)


class Log:
    def __init__(self):
        self.records = []
        self.rows = []

    def append(self, record):
        self.records.append(StoredRecord(len(self.records) + 1, 0, record))
        return self

    def begin(self, name, saga="add", n=0):
        data = encode_plain({"n": n})
        return self.append(
            Begun(
                name,
                name,
                fingerprint=b"",
                flow=saga,
                version=1,
                input=data,
                began_ms=0,
                deadline_ms=0,
                duration_ms=0,
                is_flow=saga == "double",
            )
        )

    def commit(self, name, value=None, **steps):
        """A committed transaction, given the request and result of each step."""
        for label, (request, result) in steps.items():
            row = (name, label, "", "COMMITTED", {"n": request}, {"n": result}, "", "", 1, 1, 1)
            self.rows.append(LedgerRow(*row))
        answers = [StepAnswer(k, encode_plain({"n": one[1]})) for k, one in steps.items()]
        flow = {"commits": [*steps], "flow": FlowEnd(answers, value=encode_plain(value))}
        return self.append(Decided(name, Decision.COMMIT, 0, **(flow if value else {})))

    def add(self, name, n, total):
        return self.begin(name, n=n).commit(name, a=(n, total))

    def refuse(self, name, code="TOO_LITTLE", message="short by 1", at=("counter", "a")):
        flow = FlowEnd(locking=[LoggedStep("a", "counter", "add")])
        return self.append(Decided(name, Decision.ABORT, 0, code, message, *at, flow=flow))

    def replay(self, state=None, **more):
        return replay_serially(
            APP,
            lambda: self.records,
            lambda names: [row for row in self.rows if row.transaction in names],
            states=None if state is None else {"counter": state},
            **more,
        )


def kinds(replayed):
    return [(one.kind, one.about) for one in replayed.differences]


def test_transactions_are_replayed_in_decision_order():
    log = Log().begin("t", n=1).begin("u", n=2).commit("u", a=(2, 2)).commit("t", a=(1, 3))
    found = log.replay({"n": 3})
    assert found.differences == []
    assert found.stopped == ""
    assert found.counts == {"transactions": 2, "keys": 1}


def test_a_lost_update_is_found():
    found = Log().add("t", 1, 1).add("u", 1, 1).add("v", 1, 2).replay({"n": 2})
    assert kinds(found) == [("result", "u")]
    assert "is {'n': 1}, but a serial run gives {'n': 2}" in found.differences[0].text


def test_a_commit_that_a_serial_run_refuses_is_found():
    assert kinds(Log().add("t", -1, 0).replay()) == [("result", "t")]


def test_a_request_from_an_earlier_execution_is_found():
    log = Log().begin("t", "copy").add("u", 5, 5).commit("t", a=(0, 5), b=(0, 0))
    assert "the request of step b" in log.replay().differences[0].text


@pytest.mark.parametrize("state", [{}, {"n": 2}, {"n": 1, "other": 0}])
def test_a_wrong_final_state_is_found(state):
    assert [one.kind for one in Log().add("t", 1, 1).replay(state).differences] == ["state"]


@pytest.mark.parametrize(
    ("short_by", "fits"), [(9, False), (8, True), (7, True), (6, True), (5, False)]
)
def test_a_refusal_must_be_reproducible_between_its_transactions_start_and_decision(short_by, fits):
    log = Log().add("a", 1, 1).add("b", 1, 2).begin("t", n=-10).add("c", 1, 3).add("d", 1, 4)
    found = log.refuse("t", message=f"short by {short_by}").add("e", 1, 5).replay({"n": 5})
    assert kinds(found) == ([] if fits else [("refusal", "t")])
    assert found.counts["refusals"] == fits


def test_a_refusal_caused_by_an_aborted_transaction_is_detected():
    log = Log().add("a", 1, 1).begin("u", n=-1).begin("t", n=-1).refuse("t")
    found = log.refuse("u", "E_CANCELLED").replay({"n": 1})
    assert kinds(found) == [("refusal", "t")]
    assert "step a is accepted" in found.differences[0].text


@pytest.mark.parametrize("code", ["E_TIMEOUT", "SIMULATED_DECLINE"])
def test_an_abort_that_no_handler_decided_needs_no_explanation(code):
    assert kinds(Log().begin("t", n=1).refuse("t", code).replay({})) == []


@pytest.mark.parametrize(
    ("sequence", "answer", "code", "fits"),
    [
        (1, None, "EMPTY", True),
        (1, {"n": 1}, "", False),
        (2, {"n": 1}, "", True),
        (3, {"n": 3}, "", False),
        (4, {"n": 3}, "", True),
        (4, {"n": 1}, "", False),
    ],
)
def test_a_snapshot_must_match_the_state_at_its_log_position(sequence, answer, code, fits):
    snapshot = TakenSnapshot(sequence, [QueryAnswer("counter", "total", {}, answer, code)])
    found = Log().add("t", 1, 1).add("u", 2, 3).replay(snapshots=[snapshot])
    assert kinds(found) == ([] if fits else [("snapshot", f"position {sequence}")])


@pytest.mark.parametrize(("a", "b", "fits"), [(1, 11, True), (11, 10, True), (1, 10, False)])
def test_parallel_steps_at_one_service_may_run_in_either_order(a, b, fits):
    found = Log().begin("t", "both", 1).commit("t", a=(1, a), b=(10, b)).replay({"n": 11})
    assert kinds(found) == ([] if fits else [("result", "t")])


def test_the_replay_stops_without_a_difference_if_the_step_order_cannot_be_inferred():
    found = Log().begin("t", "blind", 1).commit("t", a=(1, 0), b=(10, 0)).replay({"n": 1})
    assert not found.differences
    assert "order of the parallel steps" in found.stopped


def test_services_that_are_not_replayed_return_their_recorded_results():
    log = Log().begin("t", "roll").commit("t", a=(0, 4), b=(4, 4))
    assert log.replay({"n": 4}).counts["transactions"] == 1
    del log.rows[0]
    assert "no longer in its ledger" in log.replay().stopped


@pytest.mark.parametrize(("read", "value", "fits"), [(3, 6, True), (2, 6, False), (3, 7, False)])
def test_a_flow_is_run_from_its_function(read, value, fits):
    log = Log().add("a", 3, 3).begin("t", "double").commit("t", value, a=(0, read), b=(3, 6))
    assert kinds(log.replay({"n": 6})) == ([] if fits else [("result", "t")])


@pytest.mark.parametrize(("total", "fits"), [(11, True), (10, False)])
def test_the_abort_of_a_flow_must_follow_from_its_reads(total, fits):
    log = Log().add("a", total, total).begin("t", "double").refuse("t", "TOO_MUCH", "", ("", ""))
    assert kinds(log.replay()) == ([] if fits else [("refusal", "t")])


def test_a_log_that_cannot_be_replayed_says_why():
    log = Log().add("t", 1, 1).add("u", 1, 2)
    del log.records[:2]
    assert "purged" in log.replay({"n": 2}).stopped
    assert "no gone version 1" in Log().begin("t", "gone").commit("t").replay().stopped


@pytest.mark.parametrize(("total", "found"), [(7, []), (8, [("result", "t")])])
def test_the_answers_of_sql_steps_come_from_the_log(total, found):
    class Orders(DatabaseService):
        name = "orders"
        transaction_isolation = "SERIALIZABLE"

        def transact_insert(self, db, request: Number) -> Number:
            raise AssertionError("an SQL step is not replayed")

    async def order(tx: Tx, data: Number) -> None:
        await tx.step("counter.add", await tx.step("orders.insert", data, name="a"), name="b")

    flow = Flow(name="double", input=Number, run=order, services=[COUNTER, Orders()])
    end = FlowEnd([StepAnswer(k, encode_plain({"n": n})) for k, n in (("a", 7), ("b", total))])
    decided = Decided("t", Decision.COMMIT, 0, commits=["a", "b", "(seal orders)"], flow=end)
    log = Log().begin("t", "double").append(decided)
    replayed = replay_serially(App(flow.services, [flow]), lambda: log.records, lambda _: ())
    assert kinds(replayed) == found
    assert bool(replayed.stopped) == bool(found)


@pytest.mark.parametrize(("total", "found"), [(1, []), (2, [("result", "t")])])
def test_a_part_may_end_although_the_log_has_an_event_that_its_shard_has_not_seen(total, found):
    news = Event("news", Number)

    async def branch(tx: Tx) -> None:
        await tx.step("counter.add", Number(n=1), name="a")
        await tx.step("dice.roll", Number(), name="b")
        raise Abort("AGAIN")

    async def order(tx: Tx, _: Number) -> None:
        with suppress(Abort):
            await tx.gather(branch(tx))
        await tx.receive(news, timeout=timedelta(days=1))
        await tx.step("dice.roll", Number(), name="c")

    flow = Flow(name="double", input=Number, run=order, services=APP.services, events=[news])
    app = App(flow.services, [flow])
    log = Log().begin("t", "double")
    log.append(Signalled("t", "news", item="", body=encode_plain({}), sender="", at_ms=0))
    begun = log.records[0].record
    result = encode_plain({"n": total})
    run = FlowRun(flow, begun, Number(), FlowRecords(), app.by_flow, limit=thread_limit())
    move = run.start(0)
    while not (move.record and move.record.part):
        results = {one.name: NO_FIELDS if one.kind in BUILT_IN else result for one in move.steps}
        move = run.answer([StepAnswer(*one) for one in results.items()], 0)
    run.close()
    assert run.stages[-1].only_abandons
    for stage in run.stages:
        log.append(stage)
    assert kinds(replay_serially(app, lambda: log.records, lambda _: ())) == found


@pytest.mark.parametrize(("total", "found"), [(1, []), (2, [("result", "t")])])
def test_a_call_may_be_abandoned_although_the_log_has_an_event_that_its_shard_has_not_seen(
    total, found
):
    news = Event("news", Number)

    async def order(tx: Tx, _: Number) -> None:
        with suppress(Abort):
            async with tx.attempt():
                await tx.step("dice.roll", Number(), name="a")
                raise Abort("AGAIN")
        await tx.receive(news, timeout=timedelta(days=1))
        await tx.step("dice.roll", Number(), name="b")
        await tx.step("counter.add", Number(n=1), name="c")

    flow = Flow(name="double", input=Number, run=order, services=APP.services, events=[news])
    app = App(flow.services, [flow])
    log = Log().begin("t", "double")
    begun = log.records[0].record
    signal = Signalled("t", "news", item="", body=encode_plain({}), sender="", at_ms=0)

    def run_with(records, is_last):
        run = FlowRun(flow, begun, Number(), records, app.by_flow, limit=thread_limit())
        move = run.start(0)
        while not is_last(move):
            result = encode_plain({"n": total})
            move = run.answer([StepAnswer(one.name, result) for one in move.steps], 0)
        run.close()
        return run.stages, move

    stages, _ = run_with(FlowRecords(), lambda move: not move.steps)
    stages, commit = run_with(FlowRecords(stages, events=[signal]), lambda m: isinstance(m, Commit))
    assert [stage.only_abandons for stage in stages] == [False, True, False]
    for record in signal, *stages:
        log.append(record)
    log.append(Decided("t", Decision.COMMIT, 0, commits=commit.commits, flow=commit.end))
    assert kinds(replay_serially(app, lambda: log.records, lambda _: ())) == found
