"""The durations that the health rules report are those at the time of the report."""

from __future__ import annotations

import pytest

from raytx.admin.health.observation import Observed
from raytx.admin.health.service_rules import breakers, timed_faults
from raytx.definitions.settings import BreakerPolicy
from raytx.shared_policy.circuit_breaker import OUTAGE_GAP_MS, Breaker
from raytx.wire.statuses import ActorStatus, BreakerReport
from raytx.wire.timed_faults import FaultKind, FaultReport, TimedFault

NOW_MS = 1_000_000


@pytest.mark.parametrize(
    ("waited_ms", "advice"), [(0, "in 8.00 s"), (5_000, "in 3.00 s"), (9_000, "has just ended")]
)
def test_the_time_left_allows_for_the_wait_for_a_frozen_actor(waited_ms, advice) -> None:
    report = FaultReport(TimedFault("f", "service-payment", FaultKind.FREEZE), 8_000, strikes=1)
    log = ActorStatus(name="log", timed_faults=[report], figures={"at_ms": NOW_MS - waited_ms})
    (found,) = timed_faults(Observed(actors=[log], now_ms=NOW_MS))
    assert advice in found.do


@pytest.mark.parametrize(("failing_since_ms", "seconds"), [(NOW_MS - 32_000, 32), (0, 14)])
def test_a_service_is_down_from_its_first_failure(failing_since_ms, seconds) -> None:
    report = BreakerReport("open", NOW_MS - 14_000, failing_since_ms=failing_since_ms)
    shard = ActorStatus(name="shard-0", breakers={"payment": report})
    (found,) = breakers(Observed(actors=[shard], now_ms=NOW_MS))
    assert f"down for {seconds} s" in found.what


def test_an_outage_lasts_from_the_first_failure_after_a_success_or_a_long_gap() -> None:
    breaker = Breaker(BreakerPolicy(), lambda *_: None)
    for at_ms in (1_000, 9_000, 17_000):
        breaker.on_not_serving("a", "down", at_ms)
    assert breaker.failing_since_ms == 1_000
    breaker.on_good_answer(18_000)
    breaker.on_timeout("a", 19_000)
    assert breaker.failing_since_ms == 19_000
    breaker.on_sign_of_life(20_000)
    breaker.on_not_serving("a", "down", 21_000)
    assert breaker.failing_since_ms == 21_000
    breaker.on_not_serving("a", "down", 22_000 + OUTAGE_GAP_MS)
    assert breaker.failing_since_ms == 22_000 + OUTAGE_GAP_MS


def test_a_freeze_is_over_once_its_actor_has_been_replaced() -> None:
    report = FaultReport(TimedFault("f", "log", FaultKind.FREEZE), 8_000, strikes=1)
    log = ActorStatus(name="log", state="serving", timed_faults=[report])
    assert list(timed_faults(Observed(actors=[log], now_ms=NOW_MS))) == []
