"""`Options` is public and frozen. The project's own options go into a subclass."""

import json
from dataclasses import dataclass, fields
from pathlib import Path

from raytx.testing import Options

RELEASED_NAMES = Path(__file__).parents[3] / "release/0.8.0-407b5b58/names.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class WithFloods(Options):
    floods: int = 0


def test_the_options_have_exactly_the_released_fields():
    members = json.loads(RELEASED_NAMES.read_text())["raytx.testing:Options"]["members"]
    released = {name for name in members if not name.startswith("_")}
    assert {field.name for field in fields(Options)} == released, "see tests/simulation/README.md"


def test_a_subclass_shows_its_own_options():
    assert str(WithFloods(kills=1, floods=2)) == "kills=1 floods=2"
