"""A step's `timeout` ends it in any outage, and keeps running through parkings and restarts."""

from datetime import timedelta
from typing import override

import pytest

from raytx import RetryPolicy, StepError
from raytx.definitions.definition import encode_plain
from raytx.wire.messages import Kind, Status, Tick
from raytx.wire.reasons import Reason
from raytx.wire.replacements import plain_name
from unit.orchestrator.core.flows.flow_bench import FlowBench, _reply, add, flow_of, ship, take

PASSING = {"reason_code": Reason.PASSING_ERROR, "calls": 1}
REFUSED = Status.ERROR, {"code": "E_SERVICE_ERROR", "message": "ConnectionRefusedError", **PASSING}
HANGING = Status.WORKING, {"calls": 1}
NOT_SERVING = Status.NOT_SERVING, {"code": "E_UNAVAILABLE"}
BREAKER = Status.NO, {"code": "E_UNAVAILABLE"}
OUTAGES = {
    "refused": REFUSED,
    "hanging": HANGING,
    "not serving": NOT_SERVING,
    "429": (Status.ERROR, {"code": "E_OVERLOADED", **PASSING}),
    "rate limit": (Status.WORKING, {"code": "E_OVERLOADED"}),
    "not yet": (Status.NOT_YET, {"message": "later"}),
}
BUG = Status.ERROR, {"code": "E_SERVICE_ERROR", "message": "KeyError: 'oops'"}
FORGOTTEN = Status.NO, {"code": "E_KEY_FORGOTTEN"}
HOUR_MS = 3_600_000


class OutageBench(FlowBench):
    """Runs one order, whose steps get the replies in `trouble`. Each "add" has a new result.

    Attributes:
        calls_s: when a service was allowed to call the provider for a step "take".
        voted: the steps whose services have stored a vote.
    """

    def __init__(self, function, kind="started", **trouble):
        async def run(tx, _):
            if kind == "woken":
                await tx.sleep(timedelta(seconds=1))
            await function(tx)

        self.trouble = trouble
        self.calls_s = []
        self.voted = set()
        self._runs = 0
        super().__init__(flow_of(run))
        self._began_ms = self.now_ms + (1_000 if kind == "woken" else 0)
        self.submit(**({"origin": Tick("nightly", self.now_ms + 1)} if kind == "started" else {}))
        if kind == "woken":
            self.wait(1_000)

    @property
    def end(self):
        """The decision's code, and its time in seconds."""
        decided = self.stored().decided
        return decided and (decided.code or "COMMITTED", self._seconds(decided.at_ms))

    @property
    def parkings(self):
        return [event.code for event in self.events if event.event == "parked"]

    def restart_after(self, ms):
        self.now_ms += ms
        self.restart()

    def _seconds(self, at_ms):
        return round((at_ms - self._began_ms) / 1_000)

    @override
    def _serve(self, command):
        if command.kind is not Kind.PREPARE:
            return super()._serve(command)
        trouble = self.trouble.get(plain_name(command.step))
        if command.step.startswith("take") and trouble is not NOT_SERVING:
            if command.step in self.voted:
                return super()._serve(command)
            if command.call.is_overdue:
                return _reply(command, Status.ERROR, code="E_SERVICE_ERROR", **PASSING)
            self.calls_s.append(self._seconds(self.now_ms))
        if trouble:
            return _reply(command, trouble[0], **trouble[1])
        if command.step == "add":
            self._runs += 1
            return _reply(command, Status.YES, result=encode_plain({"n": self._runs}))
        self.voted.add(command.step)
        return super()._serve(command)


def taking(seconds, n=1, **options):
    return lambda tx: take(tx, n, timeout=timedelta(seconds=seconds), **options)


def falling_back(seconds):
    async def function(tx):
        try:
            await taking(seconds)(tx)
        except StepError as error:
            await ship(tx, name=error.code.lower())

    return function


async def in_gather(tx):
    await tx.gather(ship(tx), taking(5)(tx))


async def in_attempt(tx):
    async with tx.attempt():
        await ship(tx)
        await taking(5)(tx)


async def behind_locks(tx):
    await add(tx)
    await taking(100)(tx)


async def with_new_ids(tx):
    await taking(100, (await add(tx)).n)(tx)


@pytest.mark.parametrize("function", [taking(5), in_gather, in_attempt])
@pytest.mark.parametrize("kind", ["submitted", "woken", "started"])
@pytest.mark.parametrize("outage", OUTAGES)
def test_the_timeout_aborts_the_order_in_any_outage(outage, kind, function):
    bench = OutageBench(function, kind, take=OUTAGES[outage])
    bench.tick(20_000)
    assert (bench.end, bench.parkings) == (("E_TIMEOUT", 5), [])


@pytest.mark.parametrize("outage", OUTAGES)
def test_the_deadline_of_a_started_order_waits_for_a_longer_timeout(outage):
    bench = OutageBench(taking(100), take=OUTAGES[outage])
    bench.tick(120_000)
    assert (bench.end, bench.parkings) == (("E_TIMEOUT", 100), [])


@pytest.mark.parametrize("kind", ["woken", "started"])
def test_an_open_breaker_is_waited_for_unless_the_flow_has_a_fallback(kind):
    bench = OutageBench(taking(50), kind, take=BREAKER)
    bench.tick(60_000)
    assert (bench.end, bench.parkings) == (("E_TIMEOUT", 50), [])
    assert OutageBench(falling_back(50), kind, take=BREAKER).end == ("COMMITTED", 0)


@pytest.mark.parametrize("function", [behind_locks, with_new_ids])
@pytest.mark.parametrize("outage", OUTAGES)
def test_the_timeout_keeps_running_while_the_limit_on_locks_parks_the_order(outage, function):
    bench = OutageBench(function, take=OUTAGES[outage])
    bench.tick(200_000)
    assert bench.end == ("E_TIMEOUT", 100)


def test_the_timeout_of_a_locking_step_keeps_running_through_a_parking():
    async def function(tx):
        await add(tx)
        await add(tx, name="late", timeout=timedelta(seconds=100))

    bench = OutageBench(function, late=(Status.WORKING, {}))
    bench.tick(200_000)
    assert (bench.end, bench.parkings) == (("E_TIMEOUT", 100), ["E_SERVICE_UNAVAILABLE"])


def test_the_timeout_keeps_running_while_a_sibling_parks_the_order():
    bench = OutageBench(lambda tx: tx.gather(ship(tx), taking(100)(tx)), take=REFUSED, ship=REFUSED)
    bench.tick(200_000)
    code, seconds = bench.end
    assert code == "E_TIMEOUT"
    assert 100 <= seconds <= 102
    assert bench.parkings


def test_a_step_that_uses_up_its_attempts_is_retried_only_until_its_timeout():
    bench = OutageBench(taking(100, prepare_retry=RetryPolicy(attempts_max=1)), take=REFUSED)
    bench.tick(200_000)
    assert bench.end == ("E_TIMEOUT", 100)


def test_an_earlier_parking_does_not_make_an_outage_look_like_a_bug():
    async def function(tx):
        await ship(tx)
        await taking(5)(tx)

    bench = OutageBench(function, ship=BUG, take=NOT_SERVING)
    bench.tick(20_000)
    assert bench.marks() == [("", "E_SERVICE_ERROR")]
    del bench.trouble["ship"]
    bench.tick(100_000)
    assert bench.end[0] == "E_TIMEOUT"


@pytest.mark.parametrize("function", [taking(100), behind_locks, with_new_ids])
@pytest.mark.parametrize("outage", [REFUSED, HANGING])
def test_restarts_do_not_renew_the_timeout(outage, function):
    bench = OutageBench(function, take=outage)
    for _ in range(3):
        bench.tick(32_000)
        bench.restart()
    bench.tick(100_000)
    assert bench.end == ("E_TIMEOUT", 100)


@pytest.mark.parametrize("function", [taking(100), behind_locks, with_new_ids])
@pytest.mark.parametrize("before_ms", [1_000, 61_000])
def test_no_call_is_made_if_the_timeout_has_passed_during_a_restart(before_ms, function):
    bench = OutageBench(function, take=REFUSED)
    bench.tick(before_ms)
    bench.trouble.clear()
    bench.restart_after(HOUR_MS)
    bench.tick(1_000)
    assert bench.end[0] == "E_TIMEOUT"
    assert max(bench.calls_s) < 100


def test_the_fallback_runs_if_the_timeout_has_passed_during_a_restart():
    bench = OutageBench(falling_back(5), take=REFUSED)
    bench.trouble.clear()
    bench.restart_after(HOUR_MS)
    bench.tick(1_000)
    assert bench.stored().decided.commits == ["e_timeout"]


def test_an_answer_from_before_the_restart_counts_even_if_its_service_starts_later():
    bench = OutageBench(taking(5), take=HANGING)
    bench.voted.add("take")
    bench.trouble["take"] = NOT_SERVING
    bench.restart_after(HOUR_MS)
    bench.tick(1_000)
    bench.trouble.clear()
    bench.tick(4_000)
    assert bench.end[0] == "COMMITTED"


def test_an_overdue_step_waits_only_briefly_for_its_service():
    bench = OutageBench(taking(600), take=NOT_SERVING)
    bench.restart_after(HOUR_MS)
    bench.tick(20_000)
    assert bench.end == ("E_TIMEOUT", 3_610)


def test_a_step_that_has_answered_in_time_outlasts_a_later_outage():
    async def function(tx):
        await taking(5)(tx)
        await add(tx)

    bench = OutageBench(function, add=NOT_SERVING)
    bench.trouble["take"] = NOT_SERVING
    bench.tick(200_000)
    assert bench.parkings
    bench.trouble.clear()
    bench.tick(100_000)
    assert bench.end[0] == "COMMITTED"


def test_a_call_that_replaces_an_answered_one_gets_the_whole_timeout():
    async def function(tx):
        await taking(5, (await add(tx)).n)(tx)
        await add(tx, name="late")

    bench = OutageBench(function, late=NOT_SERVING)
    bench.tick(61_000)
    bench.trouble.clear()
    bench.restart_after(HOUR_MS)
    bench.tick(1_000)
    assert bench.end[0] == "COMMITTED"


@pytest.mark.parametrize("kind", ["woken", "started"])
@pytest.mark.parametrize(
    ("fault", "code"), [(BUG, "E_SERVICE_ERROR"), (FORGOTTEN, "E_KEY_FORGOTTEN")]
)
def test_a_fault_parks_the_order_and_its_fix_gets_the_whole_timeout(fault, code, kind):
    bench = OutageBench(taking(5), kind, take=fault)
    bench.tick(60_000)
    assert (bench.end, bench.marks()) == (None, [("", code)])
    # The deploy of the fix takes the service down for longer than the timeout.
    bench.trouble["take"] = NOT_SERVING
    bench.restart_after(HOUR_MS)
    bench.tick(20_000)
    bench.trouble.clear()
    bench.tick(100_000)
    assert bench.end[0] == "COMMITTED"


@pytest.mark.parametrize("outage", [REFUSED, HANGING])
def test_after_the_fix_of_a_bug_an_outage_of_the_provider_ends_the_step(outage):
    bench = OutageBench(taking(5), take=BUG)
    bench.tick(6_000)
    bench.trouble["take"] = outage
    bench.restart()
    bench.tick(20_000)
    assert bench.end == ("E_TIMEOUT", 11)


def test_a_wall_clock_that_is_set_back_does_not_lengthen_the_timeout():
    bench = OutageBench(taking(5), take=REFUSED)
    bench.restart_after(-HOUR_MS)
    bench.tick(6_000)
    assert bench.end[0] == "E_TIMEOUT"


def test_a_providers_service_is_told_when_the_timeout_ends():
    async def function(tx, _):
        await taking(5)(tx)

    bench = FlowBench(function, external={("stock", "take")})
    bench.silent = {"take"}
    bench.submit()
    assert bench.sent[-1].call.timeout_ms == 5_000
