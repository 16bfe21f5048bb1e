"""A stand-in for a test that pytest has collected."""

from types import SimpleNamespace

import pytest

from needs import pytest_itemcollected


class Item:
    def __init__(self, *markers, file="test_a.py", fixtures=(), late_fixtures=()):
        self.nodeid = f"tests/{file}::test_it"
        self.fixturenames = fixtures
        self._request = SimpleNamespace(fixturenames=[*fixtures, *late_fixtures])
        self.markers = {}
        for marker in markers:
            self.add_marker(marker)
        pytest_itemcollected(self)

    def add_marker(self, marker):
        added = getattr(pytest.mark, marker) if isinstance(marker, str) else marker
        self.markers[added.name] = added

    def iter_markers(self):
        return self.markers.values()
