"""The data directory that the commands of the web servers are given."""

from __future__ import annotations

import pytest

from raytx.actors.shop import app as shop
from raytx.storage.data_directory import DataDirectory


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    directory = DataDirectory(tmp_path_factory.mktemp("command") / "data")
    directory.prepare()
    directory.create_stores(shop.by_service)
    return directory.path
