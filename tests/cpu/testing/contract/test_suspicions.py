"""The contract check finds costly mistakes with providers and undos, and none in correct code."""

import asyncio
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import httpx2
import pytest
from prometheus_client import Histogram
from pydantic import BaseModel
from typer.testing import CliRunner

from raytx import (
    App,
    Call,
    DefiniteError,
    Flow,
    NotYet,
    Refused,
    SerializableService,
    Service,
    State,
    Subflow,
    Tx,
    repeatable,
)
from raytx.cli.main import cli
from raytx.hazards.rules import hazard_in
from raytx.testing import check_app, check_service, given, provider_books
from raytx.testing.contract import flows, forked


class Stay(BaseModel):
    guest: str
    free_before: int = 0


async def provider(verb, call, key=None):
    await asyncio.sleep(0)
    getattr(provider_books(), verb)(call.reference, call.idempotency_key if key is None else key)


def sending(key_of):
    return lambda verb, call: provider(verb, call, key_of(call))


def refunding(other_name=None, amount=None):
    async def send(_verb, call):
        provider_books().release(call.reference, amount=amount)
        if other_name:
            provider_books().release(other_name(call))

    return send


def catching(error, returned=None):
    async def send(verb, call):
        try:
            return await provider(verb, call)
        except error:
            return returned

    return send


def retrying(key_of):
    async def send(verb, call):
        for number in range(1_000):
            with suppress(ConnectionError):
                return await provider(verb, call, key_of(call, number))
        raise ConnectionError

    return send


async def unrecorded(_verb, _call): ...


async def unawaited(verb, call):
    provider(verb, call)


def deposits(hold=provider, capture=provider, release=provider):
    class Deposits(Service):
        name = "deposits"
        call_ms_max = 2_000

        async def prepare_take(self, call: Call, stay: Stay) -> str | Refused | NotYet:
            return await hold("hold", call) or "held"

        async def commit_take(self, call: Call, stay: Stay, result: str) -> None:
            await capture("capture", call)

        async def rollback_take(self, call: Call, stay: Stay, result: str | None) -> None:
            await release("release", call)

    return Deposits()


def app_of(service, step="deposits.take", **options):
    @Flow.define(services=[service], example=lambda n: Stay(guest=f"guest-{n}"))
    async def book(tx: Tx, stay: Stay) -> None:
        await tx.step(step, stay)

    return App(flows=[book], **options)


def hazards_of(*reports):
    assert all([one.told for one in report.findings] == [*report.warnings] for report in reports)
    assert "not checked completely" not in str([report.notes for report in reports])
    warnings = [text for report in reports for text in report.warnings]
    assert all("test_suspicions.py, line " in text.partition(": ")[0] for text in warnings)
    return " ".join(map(hazard_in, warnings))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    ("verb", "send", "hazard"),
    [
        ("hold", provider, ""),
        ("hold", sending(lambda call: call.idempotency_key[::-1]), ""),
        ("hold", retrying(lambda call, _: call.idempotency_key), ""),
        ("hold", catching(KeyError, Refused("DECLINED")), ""),
        ("hold", catching(Exception, NotYet("later")), ""),
        ("capture", retrying(lambda call, _: call.idempotency_key), ""),
        ("capture", unrecorded, "uncaptured_hold"),
        ("release", unrecorded, "unreleased_hold"),
        ("hold", sending(lambda _: "card and amount"), "unstable_key"),
        ("hold", unrecorded, "unstable_key"),
        ("hold", sending(lambda _: ""), "unstable_key"),
        ("hold", sending(lambda _: uuid.uuid4().hex), "unstable_key"),
        ("hold", sending(lambda call: call.transaction), "unstable_key"),
        ("hold", sending(lambda call: f"{call.reference}{int(time.time())}"), "unstable_key"),
        ("hold", retrying(lambda call, number: f"{call.reference}{number}"), "unstable_key"),
        ("capture", sending(lambda call: f"{call.reference}{call.attempt}"), "unstable_key"),
        ("release", refunding(amount=5), "unstable_key"),
        ("release", refunding(lambda call: f"try {call.attempt}"), "unstable_key"),
        ("release", sending(lambda _: ""), ""),
        ("capture", sending(lambda _: ""), ""),
        ("hold", sending(lambda call: f"/deposits/{call.reference}"), ""),
        ("hold", catching(Exception, Refused("DECLINED")), "swallowed_error"),
        ("hold", catching(TimeoutError, Refused("DECLINED")), "swallowed_error"),
        ("hold", catching(httpx2.HTTPError, Refused("DECLINED")), "swallowed_error"),
        ("capture", catching(Exception), "swallowed_error"),
        ("release", catching(OSError), "swallowed_error"),
        ("release", unawaited, "unawaited_call"),
    ],
)
def test_a_handlers_mistake_with_its_provider_is_named(verb, send, hazard):
    report = check_service(deposits(**{verb: send}), {"take": [Stay(guest="a")]}, cases=0)
    assert hazards_of(report) == hazard


def test_a_handler_may_use_threads_that_the_app_has_already_started():
    async def send(verb, call):
        await asyncio.get_running_loop().run_in_executor(
            threads, provider_books().hold, call.reference
        )

    with ThreadPoolExecutor(1) as threads:
        report = check_service(deposits(hold=send), {"take": [Stay(guest="a")]}, cases=0)
    assert hazards_of(report) == "unstable_key"


def test_the_failed_calls_do_not_open_the_apps_own_circuit_breaker():
    errors = []

    async def send(verb, call):
        if len(errors) >= 2:
            raise RuntimeError("the breaker is open")
        try:
            await provider(verb, call)
        except OSError as error:
            errors.append(error)
            raise

    for _ in range(2):
        assert hazards_of(*check_app(app_of(deposits(hold=send)), examples=1, cases=0)) == ""


@pytest.mark.parametrize("reaction", [lambda: asyncio.Event().wait(), pytest.fail])
def test_a_handler_that_never_recovers_from_a_failed_call_gets_a_note(monkeypatch, reaction):
    async def send(verb, call):
        try:
            await provider(verb, call)
        except OSError:
            await reaction()

    monkeypatch.setattr(forked, "SILENCE_S_MAX", 1)
    report = check_service(deposits(hold=send), {"take": [Stay(guest="a")]}, cases=0)
    assert report.ok is True
    assert report.warnings == ()
    assert any("not checked" in note for note in report.notes)


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("allow", [[], ["deposits.unstable_key"]])
def test_a_hazard_fails_every_test_that_does_not_allow_it(monkeypatch, strict, allow):
    service = deposits(hold=sending(lambda _: ""))
    passes = bool(allow)
    app = app_of(service, allow=allow)
    requests = {"take": [Stay(guest="a")]}
    assert check_service(service, requests, cases=0, allow=allow).ok is passes
    assert check_app(app, examples=1, cases=0)[0].ok is passes
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    monkeypatch.setattr(
        sys.modules[__name__], name := f"app{strict}{len(allow)}", app, raising=False
    )
    options = ["--only=contract", "--seconds=1e-9", *["--strict"] * strict]
    result = CliRunner().invoke(cli, ["test", f"{__name__}:{name}", *options])
    assert result.exit_code == (not passes)
    verdict = "passed, but no fault was injected" if passes else "FAILED: see above"
    assert result.stderr.endswith(f"{verdict}\n")
    assert ('add "deposits.unstable_key"' in result.stdout.partition("\n")[0]) == (not allow)


def test_a_rollback_must_release_a_hold_whose_answer_was_lost():
    class Trusting(type(deposits())):
        async def rollback_take(self, call: Call, stay: Stay, result: str | None) -> None:
            if result:
                await provider("release", call)

    (warning,) = check_service(Trusting(), {"take": [Stay(guest="a")]}, cases=0).warnings
    assert "rollback_take: it leaves the hold if the prepare's answer was lost" in warning


def test_a_hold_may_be_left_to_a_later_flow_if_that_is_allowed():
    def run(**options):
        given(app_of(deposits(capture=unrecorded), **options)).submitted(
            "book", {"guest": "a"}
        ).run()

    with pytest.raises(AssertionError, match=r'later flow captures it, add "deposits.uncaptured_'):
        run()
    run(allow=["deposits.uncaptured_hold"])


class Rooms(SerializableService):
    name = "rooms"

    def transact_count(self, state: State, stay: Stay) -> int:
        return state.get("free", 0)

    def transact_take(self, state: State, stay: Stay) -> None:
        state.take("free", 1, floor=None)

    def transact_give(self, state: State, stay: Stay) -> None:
        state.add("free", 1)

    def transact_reset(self, state: State, stay: Stay) -> None:
        state["free"] = stay.free_before

    def transact_mark(self, state: State, stay: Stay) -> None:
        state[stay.guest] = state.get(stay.guest, 0) + 1


@pytest.mark.parametrize(
    ("done", "undone", "hazard"),
    [
        ("rooms.take", "rooms.give", ""),
        ("rooms.mark", "rooms.mark", ""),
        ("rooms.count", "", ""),
        ("rooms.take", "start", ""),
        ("deposits.take", "deposits.take", ""),
        ("rooms.take", "", "partial_undo"),
        ("rooms.take", "rooms.count", "partial_undo"),
        ("deposits.take", "rooms.give", "partial_undo"),
        ("rooms.take", "rooms.reset", "overwriting_undo"),
    ],
)
def test_a_wrong_undo_is_named(done, undone, hazard):
    services = [Rooms(), deposits()]

    @Flow.define(services=services)
    async def reserve(tx: Tx, stay: Stay) -> Stay:
        free = await tx.step("rooms.count", stay)
        await tx.step(done, stay)
        return Stay(guest=stay.guest, free_before=free)

    @Flow.define(services=services)
    async def cancel(tx: Tx, stay: Stay) -> None:
        if undone == "start":
            tx.start("book", stay, key=stay.guest)
        elif undone:
            await tx.step(undone, stay)

    reserving = Subflow(do=reserve, undo=cancel)
    assert (
        hazards_of(*check_app(app_of(reserving, reserving.prepare), examples=2, cases=0)) == hazard
    )


@pytest.mark.parametrize(("read", "is_ok"), [(int, True), (time.time, False)])
def test_a_metric_may_read_the_clock_but_the_code_that_it_times_may_not(read, is_ok):
    @Histogram("seconds", "A duration", registry=None).time()
    def work():
        read()

    class Timed(SerializableService):
        name = "timed"

        def transact_work(self, state: State, stay: Stay) -> None:
            work()

    assert check_service(Timed(), {"work": [Stay(guest="a")]}).ok is is_ok


@pytest.mark.parametrize("value", ["a day", -1, True, timedelta(-1), float("nan")])
def test_an_unusable_time_for_keys_fails_the_app(value):
    service = deposits()
    service.keys_kept_ms = value
    with pytest.raises(DefiniteError, match="`keys_kept_ms` is ignored"):
        app_of(service)


def by_guest(undo, *, commits=True):
    """Return a service whose provider knows each hold by its guest."""

    class Desk(Service):
        name = "desk"

        async def prepare_take(self, call: Call, stay: Stay) -> str:
            provider_books().state[call.reference] = stay.guest
            provider_books().hold(stay.guest, call.idempotency_key, amount=10)
            return stay.guest

        async def commit_take(self, call: Call, stay: Stay, result: str) -> None:
            provider_books().capture(result, call.idempotency_key)

        async def rollback_take(self, call: Call, stay: Stay, result: str | None) -> None:
            provider_books().release(undo(call, stay), call.idempotency_key)

    return (Desk if commits else type("OpenDesk", (Desk,), {"commit_take": None}))()


@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize(
    ("undo", "hazard"),
    [
        (lambda call, stay: provider_books().state.get(call.reference, stay.guest), "late_undo"),
        (lambda call, stay: call.reference and stay.guest, "late_undo"),
        (lambda call, _: provider_books().state.get(call.reference, ""), ""),
        (lambda call, stay: str(call) and stay.guest, ""),
    ],
)
def test_a_late_rollback_must_spare_the_next_attempt(undo, hazard, commits):
    report = check_service(by_guest(undo, commits=commits), {"take": [Stay(guest="a")]}, cases=0)
    assert hazards_of(report) == hazard
    assert report.ok is (not hazard)


@pytest.mark.parametrize(
    ("amount", "looks_first", "hazard"),
    [(None, False, ""), (10, True, ""), (10, False, "unstable_key")],
)
def test_a_repeatable_handler_must_not_pay_an_amount_again(amount, looks_first, hazard):
    class Vouchers(Service):
        name = "vouchers"
        commit_take = None

        async def prepare_take(self, call: Call, stay: Stay) -> str:
            provider_books().hold(call.reference, call.idempotency_key, amount=10)
            provider_books().capture(call.reference)
            return call.reference

        @repeatable
        async def rollback_take(self, call: Call, result: str) -> None:
            hold = provider_books().holds.get(result)
            if not (looks_first and hold and hold.state == "released"):
                provider_books().release(result, call.idempotency_key, amount=amount)

    report = check_service(Vouchers(), {"take": [Stay(guest="a")]}, cases=0)
    assert hazards_of(report) == hazard
