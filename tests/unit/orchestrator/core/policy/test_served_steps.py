"""The text after an identity is matched with the steps that a transaction has asked for."""

import pytest

from raytx.orchestrator.core.policy.served_steps import fitting_steps


@pytest.mark.parametrize(
    ("steps", "fits"),
    [
        (["charge"], {"charge_1042": ["charge"]}),
        (["charge"], {"charge.1042": ["charge"]}),
        (["charge"], {"charge.2": [], "charge.r1_1042": [], "char": []}),
        (["charge", "charge.2"], {"charge.2_1042": ["charge.2"]}),
        (["charge", "charge_1"], {"charge_1042": ["charge", "charge_1"]}),
        (["charge", "charge_1"], {"charge_1": ["charge", "charge_1"]}),
        (["charge", "charge_1"], {"charge_1_x": ["charge_1"], "charge_x": ["charge"]}),
        (["charge"], {"charge_a": ["charge"], "charge_b": []}),
    ],
)
def test_a_text_fits_the_steps_with_which_it_begins(steps, fits):
    assert fitting_steps(fits, steps) == fits


def test_a_step_that_the_log_has_answered_gives_way_to_an_exact_name():
    steps = ["charge", "charge_rest"]
    assert fitting_steps(["charge_rest"], steps, ["charge"]) == {"charge_rest": ["charge_rest"]}
