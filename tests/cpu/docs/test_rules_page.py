"""Each row of the tables in `docs/reference/rules.md` is run, and gives what the page says."""

import re
from datetime import timedelta
from functools import partial
from typing import override
from unittest.mock import patch

import pytest

from manual import ROOT
from raytx import Abort, Saga, Step
from raytx.definitions.definition import encode_plain
from raytx.orchestrator.core.policy import locks, timeouts, yielding
from raytx.wire.messages import Kind, Status, Tick
from raytx.wire.reasons import Reason
from rules_page import kind_and_options, table
from simulation.held_shop import (
    BROKEN,
    BROKEN_CALL,
    CHARGE,
    SLOW_CALL,
    Callee,
    gate,
    held_shop,
    sleep_ms,
    unless_held,
    write,
)
from unit.orchestrator.core.flows.flow_bench import (
    DAY_MS,
    FlowBench,
    Number,
    Wallet,
    _reply,
    add,
    flow_of,
    ship,
    take,
)

KINDS = ("submitted", "woken", "started")
CLIENT_START = "started_by_client"
WATCH_MS = 100_000


def describe(stored, began_ms: int) -> str:
    if stored.decided is None:
        return "is parked" if stored.parked else "waits"
    seconds = round((stored.decided.at_ms - began_ms) / 1_000)
    what = f"`{stored.decided.code}`" if stored.decided.code.startswith("E_") else "aborts"
    return f"{what} after {seconds} s" if seconds else f"{what} at once"


class ScriptedBench(FlowBench):
    """The step "take" gets the reply `answer`, and "add" has a new result in each run."""

    def __init__(self, kind, function, answer=None, **options):
        async def run(tx, _):
            if kind == "woken":
                await tx.sleep(timedelta(seconds=1))
            await function(tx)

        self.kind = kind
        self.answer = answer
        self.runs = 0
        super().__init__(flow_of(run, **options))

    def begin(self) -> int:
        origin = {"origin": Tick("nightly", self.now_ms + 1)}
        self.submit(
            **{"started": origin, CLIENT_START: {"start_ms": self.now_ms + 1_000}}.get(
                self.kind, {}
            )
        )
        if self.kind in ("woken", CLIENT_START):
            self.wait(1_000)
        return self.now_ms

    def watch(self, duration_ms: int = WATCH_MS) -> str:
        """Run until the order is decided or parked."""
        began_ms = self.begin()
        while (seen := describe(self.stored(), began_ms)) == "waits":
            if self.now_ms >= began_ms + duration_ms:
                break
            if self.now_ms < began_ms + WATCH_MS:
                self.tick(100)
            else:
                self.wait(20_000)
        return seen

    def keys(self) -> set[str]:
        return {step for step in self.steps(Kind.PREPARE) if step.startswith("take")}

    @override
    def _serve(self, command):
        if command.kind is Kind.PREPARE and command.step == "add":
            self.runs += 1
            return _reply(command, Status.YES, result=encode_plain({"n": self.runs}))
        if command.kind is Kind.PREPARE and command.step.startswith("take") and self.answer:
            status, fields = self.answer
            return _reply(command, status, **fields)
        return super()._serve(command)


SILENCE = Status.WORKING, {}
NOT_YET = Status.NOT_YET, {"message": "later"}
RATE_LIMIT = Status.WORKING, {"code": "E_OVERLOADED"}
EXCEPTION = Status.ERROR, {"code": "E_SERVICE_ERROR", "message": "KeyError: 'oops'"}
OUTAGE = Status.ERROR, {"code": "E_SERVICE_ERROR", "reason_code": Reason.PASSING_ERROR}


async def lock_and_call(tx):
    await take(tx, (await add(tx)).n)
    await ship(tx)


def raising(error):
    async def function(_):
        raise error

    return function


def scripted(function, answer=None, **options):
    return lambda kind: ScriptedBench(kind, function, answer, **options).watch()


HOLDERS = {
    "asleep": [write("a"), sleep_ms(900_000)],
    "parked": [write("a"), CHARGE, write("z"), BROKEN_CALL],
    "running": [write("a"), sleep_ms(1), SLOW_CALL],
}


def behind(holder: str, kind: str) -> str:
    with held_shop(1) as shop, patch.object(BROKEN, "is_broken", new=True):
        shop.order(HOLDERS[holder], "start", then_ms=12_000 if holder == "parked" else 300)
        began_ms = shop.wall_ms
        flow = "start" if kind == "started" else "follow"
        key = shop.order(
            [sleep_ms(1), write("a")] if kind == "woken" else [write("a")], flow, then_ms=WATCH_MS
        )
        return describe(shop.stored(key), began_ms)


CAUSES = {
    "refusal": scripted(lambda tx: take(tx, -1)),
    "abort": scripted(raising(Abort("NO"))),
    "step_timeout": scripted(lambda tx: take(tx, timeout=timedelta(seconds=5)), SILENCE),
    "step_timeout_in_outage": scripted(lambda tx: take(tx, timeout=timedelta(seconds=5)), OUTAGE),
    "step_timeout_after_bug": scripted(
        lambda tx: take(tx, timeout=timedelta(seconds=5)), EXCEPTION
    ),
    "flow_raises": scripted(raising(KeyError("bug"))),
    "handler_raises": scripted(take, EXCEPTION),
    "silence": scripted(take, SILENCE),
    "silence_with_locks": scripted(lock_and_call, SILENCE),
    "not_yet": scripted(take, NOT_YET),
    "not_yet_with_deadline": scripted(take, NOT_YET, deadline_ms=30_000),
    "rate_limit": scripted(take, RATE_LIMIT),
    "sleeping_holder": partial(behind, "asleep"),
    "parked_holder": partial(behind, "parked"),
    "running_holder": partial(behind, "running"),
}


@pytest.mark.parametrize(("cause", "cells"), table("causes").items())
def test_when_an_order_aborts(cause, cells):
    assert [CAUSES[cause](kind) for kind in KINDS] == cells


@pytest.mark.parametrize("answer", [NOT_YET, RATE_LIMIT])
@pytest.mark.parametrize(("kind", "end"), [("woken", "`E_TIMEOUT`"), ("started", "is parked")])
def test_a_wait_ends_after_a_day(kind, end, answer):
    bench = ScriptedBench(kind, take, answer)
    began_ms = bench.now_ms
    bench.is_checked = False
    assert bench.watch(2 * DAY_MS).startswith(end)
    assert round((bench.now_ms - began_ms) / DAY_MS, 2) == 1


@pytest.mark.parametrize(("order", "cells"), table("locks").items())
def test_how_long_locks_last(order, cells):
    kind, options = kind_and_options(order)
    bench = ScriptedBench(kind, lock_and_call, SILENCE, **options)
    began_ms = bench.begin()
    while "add" not in bench.steps(Kind.ROLLBACK):
        bench.tick(1_000)
    then = "aborts" if bench.stored().decided else describe(bench.stored(), began_ms)
    assert [f"{(bench.now_ms - began_ms) // 1_000} s", then] == cells


def keys_in_crashes(bench: ScriptedBench) -> int:
    """Crash the shard until the order has reached its limit."""
    bench.is_checked = False
    bench.submit()
    while not bench.stored().decided:
        bench.restart()
    assert bench.stored().decided.code == "E_FINGERPRINT"
    return len(bench.keys())


class UnshippedBench(ScriptedBench):
    """The last step never ends, so each crash causes a rerun."""

    @override
    def _serve(self, command):
        if command.kind is Kind.PREPARE and command.step.startswith("ship"):
            return _reply(command, Status.WORKING)
        return super()._serve(command)


def keys_in_an_outage() -> int:
    bench = ScriptedBench("started", lock_and_call, SILENCE)
    began_ms = bench.begin()
    bench.is_checked = False
    while bench.marks() != [("", "E_FINGERPRINT")] and bench.now_ms < began_ms + 10 * DAY_MS:
        bench.wait(600_000)
    return len(bench.keys())


def keys_with_frees_rows() -> int:
    with patch.object(Wallet, "frees_rows_in_outages", new=True, create=True):
        return keys_in_crashes(UnshippedBench("submitted", lock_and_call))


class LedgerBench(ScriptedBench):
    """Like a real service, it refuses a step that it has seen with another request."""

    @override
    def _serve(self, command):
        prepares = [one for one in self.sent if (one.kind, one.step) == (Kind.PREPARE, "take")]
        if command in prepares and command.request != prepares[0].request:
            return _reply(command, Status.NO, code="E_FINGERPRINT")
        return super()._serve(command)


def keys_of_a_saga() -> int:
    steps = [
        Step(name="add", service="wallet", request=lambda context: context.input),
        Step(name="take", service="stock", after=["add"], request=lambda c: c.results["add"]),
    ]
    bench = LedgerBench("submitted", lock_and_call, SILENCE)
    bench.restart(Saga(name="order", input=Number, steps=steps))
    return keys_in_crashes(bench)


def keys_in_deadlocks() -> int:
    with held_shop(1) as shop:
        for number in range(6):
            shop.order(
                [write(f"k{number}"), sleep_ms(1), gate(f"gate{number}"), write("a")], "start"
            )
        victim = shop.order(
            [
                write("a"),
                CHARGE,
                write("k0"),
                write("k1"),
                write("k2"),
                write("k3"),
                write("k4"),
                write("k5"),
            ]
        )
        for number in range(6):
            with patch.object(Callee, "open_gate", f"gate{number}"):
                shop.run_for(2_500)
        assert shop.end(victim) == "E_HELD"
        return len(shop.calls(victim))


def keys_in_serialization_failures() -> int:
    class StaleBench(ScriptedBench):
        @override
        def _serve(self, command):
            if command.kind is Kind.PREPARE and command.step == "update":
                return _reply(command, Status.DOUBTED, message="conflict", is_stale=True)
            return super()._serve(command)

    async def function(tx):
        await take(tx, (await add(tx)).n)
        await add(tx, name="update")

    bench = StaleBench("submitted", function)
    # The wallet stands in for a service with a database of its own.
    object.__setattr__(bench.flow, "databases", frozenset({"wallet"}))
    assert bench.watch().startswith("`E_FINGERPRINT`")
    return len(bench.keys())


SITUATIONS = {
    "answered": lambda: keys_in_crashes(UnshippedBench("submitted", lock_and_call)),
    "outage": keys_in_an_outage,
    "frees_rows": keys_with_frees_rows,
    "deadlock": keys_in_deadlocks,
    "serialization_failures": keys_in_serialization_failures,
    "saga": keys_of_a_saga,
}


@pytest.mark.parametrize(("situation", "cells"), table("calls").items())
def test_how_often_a_provider_is_called(situation, cells):
    assert str(SITUATIONS[situation]()) == cells[0]


@pytest.mark.parametrize(
    ("holder", "actions"),
    [
        ("asleep_or_parked", HOLDERS["asleep"]),
        ("asleep_or_parked", HOLDERS["parked"]),
        ("slow", HOLDERS["running"]),
        ("running", [write("a"), CHARGE, write("y")]),
    ],
)
def test_when_a_fallback_is_offered(holder, actions):
    def seconds(flow: str) -> str:
        with held_shop(1) as shop, patch.object(BROKEN, "is_broken", new=True):
            # This order keeps its lock on y during a slow call, so a holder that needs y is late.
            shop.order([write("y"), SLOW_CALL], "start")
            shop.order(actions, "start", then_ms=12_000 if BROKEN_CALL in actions else 300)
            began_ms = shop.wall_ms
            key = shop.order(
                [unless_held(write("a"), otherwise=[write("b")])], flow, then_ms=20_000
            )
            assert shop.end(key) == "COMMITTED"
            return describe(shop.stored(key), began_ms).removeprefix("aborts ")

    assert [seconds("follow"), seconds("start")] == table("fallbacks")[holder]


def test_the_other_times_are_those_of_the_rules():
    """On the page, a comment after each of these times names its constant."""
    page = (ROOT / "docs/reference/rules.md").read_text()
    shown = {name: float(s) * 1_000 for s, name in re.findall(r"([\d.]+) s<!-- (\w+) -->", page)}
    assert shown == {
        "STALL_MS_MAX": locks.STALL_MS_MAX,
        "STORED_VOTE_MS_MAX": timeouts.STORED_VOTE_MS_MAX,
        "RUNNING_HOLDER_MS": yielding.RUNNING_HOLDER_MS,
        "SLOW_HOLDER_MS": yielding.SLOW_HOLDER_MS,
    }
