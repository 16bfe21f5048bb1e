"""Flows that fall back, wait or call a provider between locking steps, on real services."""

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import Abort, StepError, StepFailed
from raytx.actors.runtime.handler_state.quantities import AMOUNT_MAX
from raytx.app_code.time_limit import TookTooLongError
from raytx.limits import LOCK_MS_MAX
from raytx.orchestrator.core.effects import Effects
from raytx.wire.messages import Kind
from unit.orchestrator.core.chain_bench import ChainBench
from unit.orchestrator.core.flows.function_bench import SOON, assert_clean, bench_of, run, step


def test_a_flow_falls_back_within_one_execution():
    async def function(tx, _):
        for text in ("left: put a 1; need x", "right: put b 1; need x", "left: put c 1"):
            try:
                return await step(tx, text) and None
            except StepError as error:
                assert (error.code, isinstance(error, Exception)) == ("MISSING", False)
        return None

    bench = run(function)
    assert bench.said("it") == []
    assert bench.state("left") == {"c": 1}
    assert bench.state("right") == {}
    assert len({one.execution for _, one in bench.sent if one.kind is Kind.PREPARE}) == 1
    assert_clean(bench)


RELEASED_MODULE = """
{head}

async def function(tx, _):
    try:
        await step(tx, "left: need x")
    except {clause}:
        return
    except BaseException:
        await step(tx, "right: put order 1")
"""


@pytest.mark.parametrize("clause", [Exception, StepFailed, Abort])
def test_no_older_clause_catches_the_failure_of_a_locking_step(clause):
    async def function(tx, _):
        try:
            await step(tx, "left: need x")
        except clause:
            return

    outcome = run(function).outcomes["it"]
    assert outcome.code == "MISSING"
    assert outcome.service == "left"
    assert outcome.attempts == 1


def test_a_failed_gather_is_undone_and_its_provider_is_never_called():
    async def function(tx, _):
        await step(tx, "left: take q 1")
        try:
            texts = "left: take q 2; put a 1", "right: need x", "provider: charge"
            await tx.gather(*(step(tx, text) for text in texts))
        except StepError:
            await step(tx, "left: get a; get q")

    bench = run(function, "put q 5")
    assert bench.said("it") == [None, 4]
    assert bench.state("left") == {"q": 4}
    assert "provider" not in {service for service, _ in bench.sent}
    assert_clean(bench)


@pytest.mark.parametrize(("verb", "left"), [("give", 6), ("take", 0)])
def test_an_undo_keeps_amounts_whose_sum_exceeds_64_bits(verb, left):
    async def function(tx, _):
        for _ in range(3):
            await step(tx, f"left: {verb} q {AMOUNT_MAX}")
        with suppress(StepError):
            await tx.gather(step(tx, "left: put a 1"), step(tx, "right: need x"))

    bench = run(function, f"put q {3 * AMOUNT_MAX}")
    assert bench.said("it") == []
    assert bench.state("left") == {"q": left * AMOUNT_MAX}


def test_the_log_drops_refused_votes_while_other_steps_are_unfinished():
    async def function(tx, _):
        await step(tx, "provider: charge")
        with suppress(StepError):
            await step(tx, "left: need x")

    bench = bench_of(function)
    bench.holds = lambda command: command.kind is Kind.COMMIT
    bench.submit("it", it=[])
    assert len(bench.log.tables.vote_rows()) == 1
    bench.wait(300)
    assert bench.core.open_count == 1
    assert bench.log.tables.vote_rows() == []


def test_a_gather_is_undone_after_its_provider_has_answered():
    async def declined(tx):
        await step(tx, "provider: charge")
        raise Abort("DECLINED")

    async def function(tx, _):
        await step(tx, "right: put b 1")
        try:
            await tx.gather(step(tx, "left: put a 1"), declined(tx))
        except Abort:
            await step(tx, "provider: other")

    bench = run(function)
    assert bench.said("it") == []
    assert bench.state("left") == {}
    assert bench.state("right") == {"b": 1}
    assert_clean(bench)


def test_a_flow_fails_if_a_step_that_stays_has_read_an_undone_change():
    async def attempt(tx):
        try:
            await tx.gather(step(tx, "left: put a 1"), step(tx, "right: need x"))
        except StepError:
            return

    async def function(tx, _):
        await tx.gather(attempt(tx), step(tx, "left: get a"))

    bench = run(function)
    assert bench.said("it") == "E_FLOW_FAILED"
    assert bench.state("left") == {}


@pytest.mark.parametrize("service", ["left", "right"])
def test_a_step_that_times_out_is_left_out_even_if_it_has_run(service):
    async def function(tx, _):
        await step(tx, "left: add n 1")
        try:
            await step(tx, f"{service}: put b 1", timeout=SOON)
        except StepError as error:
            await step(tx, f"left: put {error.code} 1")

    bench = bench_of(function)
    bench.loses = lambda reply: (reply.step, reply.kind) == ("run.2", Kind.PREPARE)
    bench.submit("it", it=[])
    bench.wait(400)
    assert bench.state("left") == {"n": 1, "E_TIMEOUT": 1}
    assert bench.state("right") == {}
    assert_clean(bench)


def test_an_uncaught_timeout_aborts_without_running_the_steps_again():
    async def function(tx, _):
        await step(tx, "left: add n 1")
        await step(tx, "left: add n 1", timeout=SOON)

    bench = bench_of(function)
    bench.loses = lambda reply: (reply.step, reply.kind) == ("run.2", Kind.PREPARE)
    bench.submit("it", it=[])
    bench.wait(400)
    assert bench.said("it") == "E_TIMEOUT"
    assert bench.outcomes["it"].step == "run.2"
    assert bench.services["left"].calls == 2


@pytest.mark.parametrize("is_needed", [False, True])
def test_a_fallback_waits_for_a_silent_sibling_only_if_it_needs_it(is_needed):
    async def forgiving(tx):
        try:
            await step(tx, "left: need x")
        except StepError:
            if not is_needed:
                raise

    async def function(tx, _):
        try:
            await tx.gather(forgiving(tx), step(tx, "right: put b 1"))
        except StepError:
            await step(tx, "left: put rail 1")

    bench = bench_of(function)
    bench.holds = lambda command: command.kind is Kind.PREPARE and b"put b" in command.request
    bench.submit("it", it=[])
    bench.wait(1_500)
    assert bench.said("it") == (None if is_needed else [])
    bench.release()
    assert bench.said("it") == []
    assert bench.state("left") == ({} if is_needed else {"rail": 1})
    assert bench.state("right") == ({"b": 1} if is_needed else {})


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_sibling_that_is_needed_after_all_runs_before_the_next_steps_of_other_branches(
    is_interrupted,
):
    interruptions = [TookTooLongError] if is_interrupted else []

    async def first(tx):
        await step(tx, "left: need x")
        if interruptions:
            raise interruptions.pop()
        return await step(tx, "right: get b")

    async def function(tx, _):
        try:
            seen, _ = await tx.gather(first(tx), step(tx, "right: put b 1"))
        except StepError:
            await step(tx, "left: put rail 1")
        else:
            await step(tx, f"left: put saw {seen.values[0]}")

    bench = bench_of(function)
    bench.holds = lambda command: command.kind is Kind.PREPARE and b"put b" in command.request
    bench.submit("it", it=[])
    # The silent sibling is left out of the next execution, in which the first step succeeds.
    bench.holds = lambda one: one.kind is Kind.PREPARE and one.transaction == bench.ids["it"]
    bench.wait(1_100)
    bench.submit(other=["left: put x 1"])
    bench.release()
    assert bench.state("left") == {"x": 1, "saw": 1}
    assert bench.state("right") == {"b": 1}
    assert not any(b"saw None" in command.request for _, command in bench.sent)
    assert_clean(bench)


def test_a_replay_after_a_provider_call_does_not_leave_out_a_step_that_was_sent():
    interruptions = [TookTooLongError]

    async def function(tx, _):
        with suppress(StepError):
            await step(tx, "right: take q 1")
        await step(tx, "provider: charge")
        if interruptions:
            raise interruptions.pop()
        await step(tx, "left: put a 1")

    bench = run(function)
    assert bench.said("it") == []
    assert bench.state("left") == {"a": 1}
    assert bench.runners["right"].locks.holds.executions == {}
    assert_clean(bench)


def test_a_provider_between_locking_steps_ends_a_part():
    bench = ChainBench()
    bench.submit(it=["left: put a 1", "provider: charge", "right: put b 1", "left: get a"])
    assert bench.said("it") == [1]
    assert bench.state("left") == {"a": 1}
    assert bench.state("right") == {"b": 1}
    assert_clean(bench)


def between_parts(*more):
    """Return a bench whose flow continues its holds for two minutes while "right" is silent."""

    async def function(tx, _):
        await tx.gather(step(tx, "left: take q 1"), step(tx, "right: put b 1"))
        await step(tx, "provider: charge")
        for text in (*more, "right: put c 1"):
            await step(tx, text)

    bench = bench_of(function, "put q 5", deadline_ms=10 * LOCK_MS_MAX)
    silent = b"put c" if more else b"(resume right)"
    bench.holds = lambda command: silent in command.step.encode() + command.request
    bench.submit("it", it=[])
    for _ in range(2):
        bench.now_ms += LOCK_MS_MAX
        bench.wait(500)
    return bench


def test_a_flow_that_has_only_resumed_its_holds_outlasts_an_outage():
    bench = between_parts()
    bench.submit(reader=["left: get q"])
    bench.wait(20_000)
    assert bench.said("it") is None
    assert bench.said("reader") == [5]
    bench.release()
    bench.wait(20_000)
    assert bench.said("it") == []
    assert bench.state("left") == {"q": 4}
    assert_clean(bench)


def test_the_locks_of_a_later_part_still_expire():
    assert between_parts("left: put a 1").said("it") == "E_TIMEOUT"


def test_a_provider_after_the_last_part_keeps_all_locks():
    bench = ChainBench()
    bench.submit(it=["left: get a", "provider: busy"])
    bench.submit(other=["left: put a 1"])
    assert bench.said("other") is None
    assert bench.runners["left"].locks.holds.executions == {}


async def sleeper(tx, _):
    await step(tx, "left: get price; take q 3; put seat 1")
    await tx.sleep(timedelta(days=1))


def test_a_sleeper_holds_its_changes_until_it_is_cancelled():
    bench = run(sleeper, "put q 4")
    bench.submit(seat=["left: get seat"], many=["left: take q 2"])
    bench.submit(price=["left: put price 2; take q 1"])
    assert [bench.said(key) for key in ("seat", "many", "price")] == ["E_HELD", "E_TOO_LITTLE", []]
    assert bench.runners["left"].locks.entries == {}


def test_no_service_holds_a_part_whose_stage_the_log_has_refused():
    bench = bench_of(sleeper, "put q 4")
    bench.holds = lambda command: bool(command.locks.caution)
    bench.submit("it", it=[])
    bench.stale.add("it")
    bench.release()
    assert [lock.row.step for lock in bench.stores["left"].lock_rows()] == ["run"]


def test_a_part_ends_only_on_votes_without_conditions():
    async def function(tx, _):
        await step(tx, "left: add a 1")
        await tx.sleep(timedelta(days=1))

    bench = bench_of(function)
    bench.holds = lambda command: command.step == "s1"
    bench.submit(ahead=["left: put a 5", "right: get b"])
    bench.submit("it", it=[])
    assert "it" not in bench.outcomes
    bench.cancel("ahead")
    (hold,) = bench.stores["left"].lock_rows()
    assert hold.earlier[0].writes == {"a": b"\x01"}


def test_a_slow_transaction_does_not_delay_those_that_share_no_key_with_it():
    bench = ChainBench()
    bench.holds = lambda command: command.step == "s1"
    bench.submit(slow=["left: add tea 1", "right: get b"])
    bench.submit(both=["left: add tea 1; add milk 1"], milk=["left: add milk 1"])
    bench.wait(1_100)
    assert bench.said("both") is None
    assert bench.said("milk") == []


def test_a_part_that_ends_while_a_prepare_is_repeated_leaves_no_step_counted_as_waiting():
    async def function(tx, _):
        await tx.gather(step(tx, "left: put a 1", name="a"), step(tx, "left: put b 1", name="b"))
        await tx.sleep(timedelta(days=1))

    bench = bench_of(function)
    delayed = []
    # The second prepare overtakes the first, and the vote on its copy overtakes the first vote.
    bench.holds = lambda command: command.step == "a" and command.stores_vote
    bench.submit("it", it=[])
    bench.loses = lambda reply: reply.step == "a" and not delayed.append(reply)
    bench.release()
    copy = Effects()
    copy.commands["left"] += [one for _, one in bench.sent if one.step == "b"][-1:]
    bench.run(copy)
    bench.run(bench.core.receive(delayed[-1:], bench.now_ms))
    assert bench.core.open_count == 0
    assert bench.core.service_limits.services["left"].waiting == 0
