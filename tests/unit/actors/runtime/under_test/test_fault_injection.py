"""Injected faults are reproducible, configured from outside the service, and off by default."""

from typing import Any

import pytest
from pydantic import BaseModel

from raytx.actors.runtime.handlers.operation import Operation, Refused
from raytx.actors.runtime.under_test.fault_injection import Draws, FaultyService
from raytx.definitions.settings import FaultSettings
from raytx.errors import IndefiniteError
from raytx.values.codec import codec_of
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Reply, Status


class Anything(BaseModel):
    n: int = 0


class Died(BaseException):
    pass


def die():
    raise Died


def operation(**more: Any):
    return Operation(
        name="x",
        prepares=True,
        request_codec=codec_of(Anything),
        result=Anything,
        run=lambda *_: Anything(n=1),
        commit=lambda *_: None,
        rollback=lambda *_: None,
        **more,
    )


def faulty(opening=1, bound=None, **settings):
    return FaultyService({"x": bound or operation()}, FaultSettings(**settings), opening, die)


def command(number=1, kind=Kind.PREPARE, attempt=1):
    return Command(make_id(1, 1, 1, number), "s", kind, attempt, epoch=1, operation="x")


def reply(number=1, status=Status.YES):
    return Reply(make_id(1, 1, 1, number), "s", Kind.PREPARE, attempt=1, status=status)


def test_disabled_faults_change_nothing():
    service = faulty()
    wrapped = service.bound["x"]
    assert not wrapped.asks
    assert wrapped.start(command(), {}, Anything(), None) == Anything(n=1)
    wrapped.finish(command(kind=Kind.COMMIT), {}, Anything(), Anything())
    assert service.filter_commands([command()]) == [command()]
    assert service.filter_replies([reply()]) == [reply()]


def test_the_decline_fault_refuses_only_prepares():
    wrapped = faulty(decline=1.0).bound["x"]
    assert wrapped.start(command(), {}, Anything(), None).code == "SIMULATED_DECLINE"
    assert not isinstance(wrapped.start(command(kind=Kind.PERFORM), {}, Anything(), None), Refused)
    wrapped.finish(command(kind=Kind.COMMIT), {}, Anything(), Anything())


def test_a_prepare_whose_rollback_needs_its_result_is_declined_in_all_attempts_or_none():
    wrapped = faulty(decline=0.5, bound=operation(needs_result=True)).bound["x"]
    answers = [wrapped.start(command(attempt=n), {}, Anything(), None) for n in range(1, 30)]
    assert len(set(map(type, answers))) == 1


def test_the_transient_fault_affects_every_kind_of_message():
    wrapped = faulty(transient=1.0).bound["x"]
    with pytest.raises(IndefiniteError, match="E_SERVICE_ERROR"):
        wrapped.start(command(), {}, Anything(), None)
    with pytest.raises(IndefiniteError, match="E_SERVICE_ERROR"):
        wrapped.finish(command(kind=Kind.ROLLBACK), {}, Anything(), Anything())


def test_the_hang_and_lost_reply_faults_drop_messages():
    assert faulty(hang=1.0).filter_commands([command(), command(2)]) == []
    assert faulty(lose_reply=1.0).filter_replies([reply(), reply(2, Status.NO)]) == []


def test_the_crash_fault_kills_the_process():
    with pytest.raises(Died):
        faulty(crash_before=1.0).bound["x"].start(command(), {}, Anything(), None)
    with pytest.raises(Died):
        faulty(crash_before=1.0).bound["x"].finish(
            command(kind=Kind.COMMIT), {}, Anything(), Anything()
        )
    with pytest.raises(Died):
        faulty(crash_after=1.0).filter_replies([reply()])
    assert faulty(crash_after=1.0).filter_replies([reply(status=Status.NO)])


async def test_the_latency_fault_adds_an_external_call():
    async def ask(request: Anything) -> int:
        return request.n + 1

    plain = faulty(latency_ms=1).bound["x"]
    assert plain.asks
    assert await plain.call_external(command(), Anything()) is None
    asking = faulty(bound=operation(ask=ask), tail_ms=1, tail_probability=1.0).bound["x"]
    assert await asking.call_external(command(), Anything(n=4)) == 5


def test_random_faults_depend_on_the_seed_and_the_attempt():
    draws = Draws(FaultSettings(seed=7, decline=0.3, transient=0.3), 1)
    commands = [command(number, attempt=attempt) for number in range(500) for attempt in (1, 2)]
    first = [draws.hits("decline", c) for c in commands]
    assert first == [
        Draws(FaultSettings(seed=7, decline=0.3), 9).hits("decline", c) for c in commands
    ]
    assert first != [
        Draws(FaultSettings(seed=8, decline=0.3), 1).hits("decline", c) for c in commands
    ]
    assert first != [draws.hits("transient", c) for c in commands]
    assert first[::2] != first[1::2]
    assert 250 <= sum(first) <= 350


def test_a_restarted_service_does_not_crash_on_the_same_attempt_forever():
    settings = FaultSettings(crash_before=0.5)
    fates = [Draws(settings, opening).hits("crash_before", command()) for opening in range(20)]
    assert len(set(fates)) == 2


def test_a_failure_of_an_inquirys_command_does_not_repeat_for_ever():
    draws = Draws(FaultSettings(transient=0.5), 1)
    decided = command(kind=Kind.COMMIT, attempt=0)
    assert {draws.hits("transient", decided) for _ in range(20)} == {True, False}
