"""Every hazard of the table is an error, until `allow` names it."""

import pytest

from raytx import App
from raytx.application.app import rules_of
from raytx.hazards.rules import DEFAULT_RULES, HAZARDS, Hazard, HazardRules, hazard_in, tagged

every_hazard = pytest.mark.parametrize("hazard", Hazard)


def test_the_table_has_every_hazard():
    assert set(HAZARDS) == set(Hazard)


@every_hazard
def test_an_app_refuses_every_hazard_by_default(hazard):
    for rules in (DEFAULT_RULES, rules_of(App([], []), "east")):
        assert rules.refuses(hazard)


@every_hazard
@pytest.mark.parametrize("prefix", ["", "east."])
def test_allow_silences_only_the_hazard_that_it_names(hazard, prefix):
    rules = HazardRules.of([f"{prefix}{hazard}"], "east")
    assert [one for one in Hazard if not rules.refuses(one)] == [hazard]


@every_hazard
def test_an_exception_for_one_owner_does_not_apply_to_another(hazard):
    assert HazardRules.of([f"west.{hazard}"], "east") == HazardRules(owner="east")


@every_hazard
def test_a_warning_names_its_hazard(hazard):
    assert hazard_in(tagged(hazard, "a mistake")) is hazard
    assert hazard_in(f"a mistake [{hazard}, refused from edition 2027]") is hazard
    assert hazard_in(f"a mistake [{hazard}s]") is None
