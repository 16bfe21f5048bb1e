"""The advice after a loss leaves no payment doubled, and no authorization unmentioned."""

import pytest

from raytx.admin.data.loss_advice import RESOLVE_OTHER_STEPS, Exposure, if_cancelled, if_not_served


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
    assert advice.command == "raytx retry id --not-served"
    assert advice.first == first


HOUR_MS = 3_600_000
ORDER = Exposure(
    "id",
    "",
    has_same_keys=True,
    age_ms=0,
    is_asleep=False,
    was_retried=False,
    open_calls=[],
    after_abort=[],
    parked_steps=1,
)


@pytest.mark.parametrize("has_same_keys", [False, True])
def test_the_authorization_of_a_run_with_other_keys_is_released(has_same_keys) -> None:
    order = ORDER._replace(has_same_keys=has_same_keys)
    assert ("release" in if_not_served(order).first) is not has_same_keys
    assert ("release" in if_cancelled(order).then) is not has_same_keys


@pytest.mark.parametrize(("kept_hours", "trusted_hours"), [(24, 23), (6, 5), (168, 167), (1, 0.75)])
def test_the_time_for_which_keys_are_kept_limits_a_retry(kept_hours, trusted_hours) -> None:
    order = ORDER._replace(keys_kept_ms=kept_hours * HOUR_MS)
    assert order._replace(age_ms=trusted_hours * HOUR_MS - 1).is_recognised
    assert not order._replace(age_ms=trusted_hours * HOUR_MS).is_recognised


def test_served_work_is_never_retried_at_a_provider_without_keys() -> None:
    assert not ORDER._replace(keys_kept_ms=0).is_recognised
