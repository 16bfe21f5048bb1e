from __future__ import annotations

import pytest

from raytx.storage.data_directory import DataDirectory
from unit.console.site import usual_records, write_log
from unit.serve.api import OPEN_ORDER, FakeClient


@pytest.fixture(scope="session")
def directory(tmp_path_factory):
    found = DataDirectory(tmp_path_factory.mktemp("http") / "data")
    write_log(found, [*usual_records(), OPEN_ORDER])
    return found


@pytest.fixture
def client(directory):
    return FakeClient(directory)
