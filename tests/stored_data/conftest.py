from __future__ import annotations

import pytest

from needs import on_postgres
from raytx import connect
from stored_data import clinic


@pytest.fixture(params=["sqlite", on_postgres("postgres")])
def data(request, tmp_path) -> str:
    """`--data` for a new deployment, on each engine."""
    if request.param == "postgres":
        return request.getfixturevalue("postgres_url")
    return str(tmp_path / "data")


@pytest.fixture
def client(data):
    with connect(data, app=clinic.app, in_process=True) as found:
        yield found
