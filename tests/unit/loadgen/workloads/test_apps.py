"""Which app `--workload`, `--serializable` and `--flow` choose."""

from __future__ import annotations

import pytest

from raytx import Flow
from raytx.loadgen.workloads.apps import example_app
from raytx.orchestrator.application.app import load_app
from raytx.orchestrator.errors import DefiniteError


@pytest.mark.parametrize("workload", ["retail", "mixed"])
@pytest.mark.parametrize("serializable", [False, True])
@pytest.mark.parametrize("flow", [False, True])
def test_the_options_choose_the_kind_of_shop(workload, serializable, flow):
    app = load_app(example_app(workload, serializable=serializable, flow=flow))
    assert app.by_service["inventory"].raytx_kind.locks is serializable
    assert isinstance(app.flow_named("place_order"), Flow) is (flow or workload == "mixed")
    assert ("left" in app.by_service) is (workload == "mixed")


@pytest.mark.parametrize(
    ("workload", "chosen", "option", "text"),
    [
        ("a:b", None, "flow", "--flow applies to the shop"),
        ("mine:saga", None, "serializable", "--serializable applies to the shop"),
        ("retail", "mine:app", "flow", "drop --app"),
        ("append", "mine:app", "serializable", "drop --app"),
    ],
)
def test_an_option_that_cannot_apply_is_refused(workload, chosen, option, text):
    with pytest.raises(DefiniteError, match=text):
        example_app(workload, chosen, **{option: True})
