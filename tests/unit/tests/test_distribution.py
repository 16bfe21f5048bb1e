from types import SimpleNamespace

import pytest

from distribution import pytest_collection_modifyitems, pytest_itemcollected


class Item:
    _fixtureinfo = SimpleNamespace(name2fixturedefs={})

    def __init__(self, file, *markers):
        self.nodeid = f"tests/{file}::test_it"
        self.markers = dict.fromkeys(markers, True)
        self.get_closest_marker = self.markers.get
        pytest_itemcollected(self)

    def add_marker(self, marker):
        self.markers[getattr(marker, "name", marker)] = marker


@pytest.mark.parametrize(("cores", "groups"), [(1, 1), (2, 1), (4, 2)])
def test_each_deployment_on_ray_has_two_cores(monkeypatch, cores, groups):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(cores), raising=False)
    folders = ("integration", "replicas", "release/format_4")
    on_ray = [Item(f"{folder}/test_{n}.py", "slow") for folder in folders for n in range(9)]
    on_ray.append(Item("databases/test_a.py", "slow", "on_ray"))
    slow = Item("cpu/test_a.py", "slow")
    quick = Item("integration/test_a.py")
    items = [slow, *on_ray, quick]
    pytest_collection_modifyitems(items)
    assert items == [quick, *on_ray, slow]
    assert len({item.markers["xdist_group"].args for item in on_ray}) == groups


def test_the_gate_has_the_slow_tests_of_every_release():
    assert "gate" in Item("release/0.1.0-f2b2a6e/test_a.py", "slow").markers
    assert "gate" not in Item("integration/test_a.py", "slow").markers
