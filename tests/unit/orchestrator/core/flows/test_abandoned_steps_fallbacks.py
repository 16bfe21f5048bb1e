"""A fallback does not wait for a rollback that is waiting for another service."""

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import Abort
from raytx.wire.messages import Kind, Status
from raytx.wire.records import UNANSWERED
from unit.orchestrator.core.flows.flow_bench import ship, take
from unit.orchestrator.core.flows.undo_bench import UndoBench


def falling_back(last=ship, **options):
    async def function(tx, _):
        with suppress(Abort):
            async with tx.attempt():
                await take(tx, name="gpu")
                await last(tx, name="machine")
                raise Abort("BOOT_FAILED")
        await take(tx, name="fallback", **options)

    bench = UndoBench(function)
    bench.submit()
    assert bench.undoing() == {"machine"}
    assert not has_fallen_back(bench)
    return bench


def has_fallen_back(bench):
    return "fallback" in bench.steps(Kind.COMMIT)


def test_without_an_outage_the_fallback_gets_what_the_block_has_freed():
    bench = falling_back()
    bench.answer("machine", Status.WORKING)
    bench.tick(900)
    bench.acknowledge("machine")
    bench.tick(5_000)
    assert not has_fallen_back(bench)
    bench.acknowledge("gpu")
    assert has_fallen_back(bench)


@pytest.mark.parametrize(
    ("status", "code"), [(Status.ERROR, "E_SERVICE_ERROR"), (Status.WORKING, UNANSWERED)]
)
def test_it_goes_ahead_as_soon_as_the_other_service_is_in_trouble(status, code):
    bench = falling_back()
    bench.answer("machine", status, code=code)
    assert has_fallen_back(bench)
    assert bench.rounds() == [{"machine"}, {"gpu"}]


@pytest.mark.parametrize(
    ("options", "wait_ms"), [({}, 1_000), ({"timeout": timedelta(milliseconds=400)}, 200)]
)
def test_a_silent_service_delays_it_only_briefly(options, wait_ms):
    bench = falling_back(**options)
    bench.tick(wait_ms)
    assert has_fallen_back(bench)
    assert bench.undoing() == {"machine"}


def test_it_still_waits_for_the_rollbacks_of_its_own_service():
    bench = falling_back(last=take)
    bench.answer("machine", Status.ERROR, code="E_UNAVAILABLE")
    bench.tick(5_000)
    bench.acknowledge("machine")
    assert not has_fallen_back(bench)
    bench.acknowledge("gpu")
    assert has_fallen_back(bench)
