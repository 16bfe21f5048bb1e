"""The work of defining a saga is proportional to the size of its models."""

from __future__ import annotations

from pydantic import create_model

from raytx import Saga, Step
from unit.growth import LINEAR, growth


def test_a_model_that_several_fields_share_is_examined_once():
    def prepare(levels):
        model = create_model("Leaf", number=(int, 0))
        for level in range(levels):
            fields = {f"field_{number}": (model | None, None) for number in range(3)}
            model = create_model(f"Level{level}", **fields)
        step = Step(name="a", service="a", request=lambda _: {}, compensation="undo")

        def define():
            assert not Saga(name="a", input=model, steps=[step]).open_ended

        return define

    assert growth(prepare, 1) < LINEAR
