import pytest

from distribution import pytest_collection_modifyitems
from unit.tests.collected import Item


@pytest.mark.parametrize(("cores", "groups"), [(1, 1), (2, 1), (4, 2)])
def test_each_deployment_on_ray_has_two_cores(monkeypatch, cores, groups):
    monkeypatch.setattr("os.process_cpu_count", lambda: cores)
    on_ray = [Item("needs_ray", file=f"test_{number}.py") for number in range(9)]
    other = Item("needs_postgres")
    items = [*on_ray, other]
    pytest_collection_modifyitems(items)
    assert items == [other, *on_ray]
    assert len({item.markers["xdist_group"].args for item in on_ray}) == groups
