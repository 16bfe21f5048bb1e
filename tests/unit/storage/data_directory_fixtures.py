"""Shared by the tests of `data_directory.py` in tests/unit and tests/system."""

from __future__ import annotations

import pytest

from raytx.errors import DefiniteError
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import DeploymentRecord
from raytx.storage.processes import this_process


def record_of(**changes):
    fields = {
        "schema": 1,
        "protocol": 1,
        "state": "serving",
        "namespace": "raytx-x",
        "run": "r",
        "app": "shop:app",
        "app_path": [],
        "settings": {},
        "owner": this_process(),
        "keeper": True,
        "services": ["payment"],
        "shards": 1,
    }
    return DeploymentRecord(**(fields | changes))


@pytest.fixture
def directory(tmp_path):
    found = DataDirectory(tmp_path / "data")
    found.prepare()
    return found


def code_of(call, *arguments):
    with pytest.raises(DefiniteError) as caught:
        call(*arguments)
    return caught.value.code, caught.value.message
