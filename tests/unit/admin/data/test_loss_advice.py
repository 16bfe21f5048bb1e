"""The advice for one parked step does no harm to the other steps of its transaction."""

import pytest

from raytx.admin.data.loss_advice import RESOLVE_OTHER_STEPS, Exposure, if_not_served


@pytest.mark.parametrize(("parked_steps", "first"), [(1, ""), (2, RESOLVE_OTHER_STEPS)])
def test_served_steps_are_resolved_before_another_is_retried(parked_steps, first) -> None:
    advice = if_not_served(
        Exposure(
            "id",
            "mail",
            has_same_keys=True,
            age_ms=0,
            is_asleep=False,
            was_retried=False,
            open_calls=[],
            after_abort=[],
            parked_steps=parked_steps,
        )
    )
    assert advice.command == "raytx retry id"
    assert advice.first == first
