"""`Options` is public and frozen. The project's own options go into a subclass."""

from dataclasses import dataclass

from raytx.testing import Options


@dataclass(frozen=True, slots=True, kw_only=True)
class WithFloods(Options):
    floods: int = 0


def test_a_subclass_shows_its_own_options():
    assert str(WithFloods(kills=1, floods=2)) == "kills=1 floods=2"
