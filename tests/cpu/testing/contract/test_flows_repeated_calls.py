"""`raytx test` points out a loop that leaves an earlier alternative standing."""

from contextlib import nullcontext, suppress

import pytest

from raytx import App, Event, Flow, StepError, WaitTimeout
from raytx.testing import check_app
from unit.actors.scripted_services import Script
from unit.orchestrator.core.chain_bench import Provider

VERIFIED = Event("verified", Script)


@pytest.mark.parametrize(
    ("has_attempt", "stops", "is_noted"),
    [(False, True, True), (True, True, False), (False, False, False)],
)
def test_only_a_loop_over_alternatives_without_an_attempt_is_noted(has_attempt, stops, is_noted):
    async def pay(tx, cards):
        for card in cards.lines:
            with suppress(StepError, WaitTimeout):
                async with tx.attempt() if has_attempt else nullcontext():
                    await tx.step("provider.run", Script(lines=[card]))
                    await tx.wait(VERIFIED, item=card)
                if stops:
                    return

    services = [Provider()]
    cards = Script(lines=["first", "second"])
    flow = Flow(
        name="pay",
        input=Script,
        run=pay,
        services=services,
        events=[VERIFIED],
        example=lambda _: cards,
    )
    reports = check_app(App(services=services, flows=[flow]), examples=2, cases=0)
    notes = [note for report in reports for note in report.notes]
    assert any("tx.attempt" in note for note in notes) is is_noted
