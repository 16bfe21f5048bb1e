"""A long run of random failures is no sign of a stuck transaction, but an endless one is."""

from math import inf

from raytx.actors.runtime.under_test.fault_injection import Draws
from raytx.testing import Options
from raytx.testing.simulation import schedule
from raytx.wire.messages import Kind
from simulation import transfers

# The pauses between this many attempts add up to more than `HEAL_MS`.
FAILURES = 28


def violation(monkeypatch, failures: float) -> str:
    def hits(_draws, fault, message) -> bool:
        is_first_step = (message.step, message.kind) == ("book", Kind.PREPARE)
        return fault == "transient" and is_first_step and message.attempt <= failures

    monkeypatch.setattr(Draws, "hits", hits)
    monkeypatch.setattr(transfers, "plan_of", lambda *_: transfers.Plan([0, 1], True, "yes", []))
    run = transfers.simulator().run(1, Options(transactions=1, transient=0.5))
    return run.violation.text if run.violation else ""


def test_only_a_limited_time_is_allowed_for_injected_failures(monkeypatch) -> None:
    assert violation(monkeypatch, FAILURES) == ""
    assert "not at rest" in violation(monkeypatch, inf)
    monkeypatch.setattr(schedule, "UNLUCKY_MS_MAX", 0)
    assert "not at rest" in violation(monkeypatch, FAILURES)
