"""The bodies that `raytx test` makes up for events of plain types."""

from datetime import timedelta
from typing import Annotated, Any, NamedTuple

import pytest
from pydantic import Field

from raytx import DefiniteError, Event
from raytx.testing.contract.events import bodies_of, sample_bodies


class Line(NamedTuple):
    sku: str
    units: int


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (Line, [Line("a", 1), Line("b", 2)]),
        (tuple[int, str], [(1, "a"), (2, "b")]),
        (timedelta, [timedelta(hours=1)] * 2),
        (bool | None, [True, None]),
        (Line | None, [Line("a", 1), None]),
    ],
)
def test_bodies_are_made_up(kind: Any, expected: list[Any]) -> None:
    event = Event("change", kind)
    assert [event.read(body) for body in sample_bodies(event)] == expected


def test_the_advice_about_examples_fits_a_plain_type() -> None:
    code = Annotated[str, Field(pattern=r"^\d{3}$")]
    with pytest.raises(DefiniteError, match=r"Annotated\[str, Field\(examples="):
        bodies_of(Event("code", code))
    event = Event("code", Annotated[code, Field(examples=["123"])])
    assert [event.read(body) for body in bodies_of(event)] == ["123"]
