from textwrap import indent

import pytest

import raytx
from overrides import wrong_overrides
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from unit.tests.collected import Item

NAMESPACE = {"SimulatedCluster": SimulatedCluster, "Item": Item, "raytx": raytx}


def subclass(base: str, method: str, *, marked: bool) -> str:
    decorator = "@override" if marked else "# unmarked"
    return f"class Mine({base}):\n    {decorator}\n    def {method}(self): ...\n"


@pytest.mark.parametrize(("base", "method"), [("SimulatedCluster", "send"), ("Item", "add_marker")])
def test_an_override_needs_the_decorator(base, method):
    assert list(wrong_overrides(subclass(base, method, marked=True), NAMESPACE)) == []
    assert list(wrong_overrides(subclass(base, method, marked=False), NAMESPACE)) == [
        f"3: Mine.{method} needs @override"
    ]


def test_an_override_of_a_renamed_method_is_found_even_inside_a_function():
    source = "def test_it():\n" + indent(subclass("SimulatedCluster", "post", marked=True), "    ")
    assert list(wrong_overrides(source, NAMESPACE)) == [
        "4: Mine.post has @override, but no base class has this method"
    ]


@pytest.mark.parametrize(
    ("base", "method"),
    [("SimulatedCluster", "__init__"), ("SimulatedCluster", "new"), ("raytx.Service", "__repr__")],
)
def test_constructors_new_methods_and_services_need_no_decorator(base, method):
    assert list(wrong_overrides(subclass(base, method, marked=False), NAMESPACE)) == []
