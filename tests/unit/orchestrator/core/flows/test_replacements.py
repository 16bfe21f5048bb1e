"""A rerun whose locking steps give other results replaces the calls that rested on the old ones."""

from contextlib import suppress
from itertools import count
from typing import override
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from raytx import Abort, SerializableService, StepError
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.orchestrator.core.flows.parts import logged_step_of
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.shared_policy.call_budget import REPLACEMENTS_MAX
from raytx.wire.messages import ActKind, Kind, Status
from raytx.wire.records import AnsweredStep
from unit.orchestrator.core.flows.flow_bench import FlowBench, _reply, add, approval, ship, take

PREPARE, COMMIT, ROLLBACK, _ = Kind


class RerunBench(FlowBench):
    """The step "read" returns the next of `values`, or is refused if that is 0."""

    def __init__(self, function, values, silent=("last",), failing=()):
        self.values = iter(values)
        super().__init__(function)
        self.silent = set(silent)
        self.failing_prepares = failing
        self.submit()

    def crash(self, *silent):
        self.silent = set(silent)
        self.restart()

    def calls(self, *kinds):
        return [one.step for one in self.sent if one.kind in kinds and not one.execution]

    @property
    def outcome(self):
        number = self.lookup()
        return self.answers[number]

    @override
    def _serve(self, command):
        if command.kind is PREPARE and command.step.startswith(self.failing_prepares):
            return _reply(command, Status.ERROR, code="E_SERVICE_ERROR", message="503", calls=1)
        if (command.kind, command.step) != (PREPARE, "read"):
            return super()._serve(command)
        if value := next(self.values):
            return _reply(command, Status.YES, result=encode_plain({"n": value}))
        return _reply(command, Status.NO, code="E_TOO_LITTLE", has_locks=True)


async def read(tx):
    return (await add(tx, name="read")).n


async def checkout(tx, _):
    number = await read(tx)
    await take(tx, name="same")
    if number == 404:
        raise Abort("GONE")
    if number != 204:
        await take(tx, number, name="charge")
        await ship(tx, name="last")


async def renewal(tx, _):
    await tx.wait(approval)
    await take(tx, await read(tx), name="charge")


def test_the_calls_from_the_changed_one_on_are_replaced_and_keep_their_names_for_the_caller():
    bench = RerunBench(checkout, [1, 2, 2])
    bench.crash("last.r1")
    bench.crash()
    assert bench.calls(COMMIT) == ["same", "charge.r1", "last.r1"]
    assert set(bench.calls(ROLLBACK)) == {"charge", "last"}
    results = {one.step: decode_plain(one.result)["n"] for one in bench.outcome.results}
    assert results == {"read": 2, "same": 1, "charge": 2, "last": 1}


@pytest.mark.parametrize(
    ("value", "code", "step", "commits"),
    [
        (1, "", "", ["same", "charge", "last"]),
        (204, "", "", ["same"]),
        (404, "GONE", "", []),
        (0, "E_TOO_LITTLE", "read", []),
        (-1, "NEGATIVE", "charge", []),
    ],
)
def test_a_rerun_ends_as_a_first_run_on_the_same_values_would(value, code, step, commits):
    bench = RerunBench(checkout, [1, value])
    bench.crash()
    assert bench.outcome.code == code
    assert bench.outcome.step == step
    assert bench.calls(COMMIT) == commits
    assert set(bench.calls(ROLLBACK)) == set(bench.calls(PREPARE)) - set(commits)


@pytest.mark.parametrize("end", [(Status.ACK, ""), (Status.WORKING, "E_ABANDONED")])
def test_the_log_comes_first_then_the_rollback_and_then_the_new_call(end):
    bench = RerunBench(checkout, [1, 2])
    bench.is_log_stopped = True
    bench.crash("last")
    assert bench.calls(ROLLBACK) == []
    bench.start_log()
    rollback = next(one for one in bench.sent if (one.kind, one.step) == (ROLLBACK, "last"))
    bench.reply(rollback, Status.WORKING)
    bench.reply(rollback, Status.ERROR, code="E_SERVICE_ERROR")
    assert "last.r1" not in bench.calls(PREPARE)
    bench.reply(rollback, end[0], code=end[1])
    assert "last.r1" in bench.calls(COMMIT)


def with_deposit(*, waits, last):
    async def function(tx, _):
        with suppress(StepError):
            async with tx.attempt():
                await take(tx, name="deposit")
                if waits:
                    await tx.wait(approval)
                await read(tx)
        await last(tx, name="last")

    return function


@pytest.mark.parametrize(
    ("waits", "last", "commits"),
    [
        (False, ship, ["deposit.r1", "last.r1"]),
        # A call before a wait cannot be made again, so its rollback waits for the part's end.
        (True, ship, ["deposit", "last"]),
        # The part ends early if the next call may need what that rollback frees.
        (True, take, ["last"]),
    ],
)
def test_a_rerun_never_commits_a_call_that_a_refusal_has_rolled_back(waits, last, commits):
    bench = RerunBench(with_deposit(waits=waits, last=last), [0, 1, 1])
    bench.signal()
    bench.crash()
    assert bench.calls(COMMIT) == commits
    assert set(bench.calls(ROLLBACK)) == set(bench.calls(PREPARE)) - set(commits)


def test_a_refusal_is_reused_if_an_earlier_release_has_undone_a_call_before_a_wait():
    bench = RerunBench(with_deposit(waits=True, last=ship), [0, 1])
    new_stage = FlowRun._new_stage

    def as_released(run, *arguments):
        (step,) = run._parts.steps
        refusal = AnsweredStep(logged_step_of(step), replace(step.answer, is_left_out=True))
        stage = new_stage(run, *arguments)
        return replace(stage, abandoned=["deposit"], left_out=(refusal,), basis=b"")

    with patch.object(FlowRun, "_new_stage", as_released):
        bench.signal()
    bench.crash()
    assert bench.calls(COMMIT) == ["last"]


def test_a_call_that_a_replaced_stage_has_rolled_back_is_made_again_only_if_it_is_needed():
    async def function(tx, _):
        with suppress(Abort):
            async with tx.attempt():
                await take(tx, name="deposit")
                if (number := await read(tx)) < 3:
                    raise Abort("TOO_FEW")
        await ship(tx, min(number, 2), name="last")

    bench = RerunBench(function, [1, 2, 3, 3])
    bench.crash("last.r1")
    assert bench.calls(PREPARE) == ["deposit", "last", "last.r1"]
    bench.crash()
    assert bench.calls(COMMIT) == ["deposit.r1", "last.r2"]


def test_an_event_that_a_replaced_stage_took_is_received_again_and_later_waits_replay():
    async def function(tx, _):
        await tx.wait(approval, item="begin")
        number = await read(tx)
        event = await tx.receive(approval)
        await take(tx, number, name="last")
        await tx.wait(approval, item="end")
        return [number, event.item]

    bench = RerunBench(function, [1, 2])
    for item in ("first", "second", "begin"):
        bench.signal(item=item)
    bench.crash()
    bench.crash()
    bench.signal(item="end")
    assert decode_plain(bench.outcome.value) == [2, "first"]
    assert bench.calls(COMMIT) == ["last.r1"]


@pytest.mark.parametrize(
    ("values", "noise"), [([1, 1], [1, 2, 2]), ([1, 2], [1, 2, 3])], ids=["per process", "per run"]
)
def test_a_flow_that_is_not_deterministic_is_reported_instead(values, noise):
    async def function(tx, _):
        await take(tx, await read(tx) + next(numbers), name="last")

    numbers = iter(noise)
    bench = RerunBench(function, values)
    bench.crash()
    assert bench.outcome.code == "E_FINGERPRINT"
    assert bench.calls(PREPARE) == ["last"]
    assert "not deterministic" in bench.outcome.message
    assert "flow_bench.py, line" in bench.outcome.message


def test_replacements_are_limited_and_an_operator_can_allow_another():
    names = ["charge", *(f"charge.r{number + 1}" for number in range(REPLACEMENTS_MAX))]
    bench = RerunBench(renewal, count(1), silent=["charge"])
    bench.signal()
    for name in (*names[1:], "", ""):
        bench.crash(name)
    assert bench.calls(PREPARE) == names
    assert bench.marks() == [("", "E_FINGERPRINT")]
    bench.act(ActKind.RETRY)
    assert bench.calls(COMMIT) == [f"charge.r{REPLACEMENTS_MAX + 1}"]


def test_a_flow_whose_request_changes_with_every_retry_outlasts_a_long_outage():
    bench = RerunBench(renewal, count(1), failing=("charge",))
    bench.is_checked = False
    bench.signal()
    bench.tick(6 * 3_600_000)
    assert len(set(bench.calls(PREPARE))) > 2 * REPLACEMENTS_MAX
    bench.failing_prepares = ()
    bench.tick(3_600_000)
    assert bench.outcome.code == ""
    assert len(bench.calls(COMMIT)) == 1


@pytest.mark.parametrize(("frees_rows", "end"), [(True, ("E_FINGERPRINT", 5)), (False, ("", 7))])
def test_only_a_flow_that_frees_its_rows_makes_no_sixth_call(monkeypatch, frees_rows, end):
    monkeypatch.setattr(SerializableService, "frees_rows_in_outages", frees_rows, raising=False)
    bench = RerunBench(checkout, count(1), silent=["charge"])
    for number in range(1, 6):
        bench.crash(f"charge.r{number}")
    bench.crash()
    charges = {name for name in bench.calls(PREPARE) if name.startswith("charge")}
    assert (bench.outcome.code, len(charges)) == end


@pytest.mark.parametrize("failing", [(), ("charge",)], ids=["crashes", "a failing step"])
def test_a_flow_that_has_waited_is_parked_instead_of_making_a_sixth_call(monkeypatch, failing):
    monkeypatch.setattr(SerializableService, "frees_rows_in_outages", True, raising=False)
    names = ["charge", *(f"charge.r{number}" for number in range(1, 5))]
    bench = RerunBench(renewal, count(1), silent=() if failing else ["charge"], failing=failing)
    bench.signal()
    if failing:
        bench.tick(3_600_000)
    for name in (*names[1:], "", ""):
        bench.crash(name)
    assert [*dict.fromkeys(bench.calls(PREPARE))] == names
    assert bench.marks() == [("", "E_FINGERPRINT")]
    bench.failing_prepares = ()
    bench.act(ActKind.RETRY)
    assert bench.calls(COMMIT) == ["charge.r5"]
