"""The contract check points out uses of locks that keep a popular key from forming chains."""

from dataclasses import replace

import pytest

from raytx import App, Flow
from raytx.testing import check_app
from unit.orchestrator.core.chain_bench import Left, Program, Provider, Right, interpret, saga_of

CALL = "sale calls provider.run while it holds the locks of transact_run"
UPGRADE = "sale reads a key in transact_run and writes it later in transact_run"


@pytest.mark.parametrize("kind", ["flow", "saga"])
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (["left: add a 1", "provider: book"], [CALL]),
        (["provider: book", "left: add a 1"], []),
        (["left: get a", "left: put a 1"], [UPGRADE]),
        (["left: get a", "left: put b 1"], []),
        (["left: get a", "right: put a 1"], []),
    ],
)
def test_only_the_slow_patterns_get_a_note(kind, steps, expected) -> None:
    services = [Left(), Right(), Provider()]
    names = [step.partition(":")[0] for step in steps]
    flow = Flow(name="sale", input=Program, run=interpret, services=services)
    saga = replace(
        flow if kind == "flow" else saga_of("sale", *names), example=lambda _: {"steps": steps}
    )
    (report,) = check_app(App(services, [saga]), services=["left"], flows=[])
    assert [note.partition(",")[0] for note in report.notes if "one at a time" in note] == expected
