"""The contract check points out `workers` where it has no effect."""

import pytest

from raytx import App, Flow
from raytx.testing import check_app
from unit.orchestrator.core.chain_bench import Left, Program, interpret


@pytest.mark.parametrize(("workers", "is_noted"), [(4, True), (1, False), (["ann"], False)])
def test_only_a_database_service_has_workers(monkeypatch, workers, is_noted) -> None:
    monkeypatch.setattr(Left, "workers", workers, raising=False)
    example = {"steps": ["left: add a 1"]}
    flow = Flow(
        name="sale", input=Program, run=interpret, services=[Left()], example=lambda _: example
    )
    (report,) = check_app(App(flow.services, [flow]), services=["left"], flows=[])
    assert any("`workers" in note for note in report.notes) == is_noted
