"""A recording of how errors are treated repeats itself, and shows a change of classification."""

import pytest

from databases.dialects import new_database
from databases.error_treatments import Recorder
from needs import on_postgres
from raytx.actors.runtime.databases.mysql import errors as of_mysql
from raytx.actors.runtime.databases.postgres import errors as of_postgres

pytestmark = pytest.mark.gate_on_postgres


@pytest.mark.parametrize(
    ("fixture", "table", "code"),
    [
        on_postgres("server", of_postgres._CAUSES, "40001"),
        pytest.param("mysql", of_mysql._KIND_OF, 1205, marks=pytest.mark.needs_mysql),
    ],
)
def test_an_error_that_loses_its_class_is_noticed(request, monkeypatch, fixture, table, code):
    with Recorder(new_database(request.getfixturevalue(fixture))) as recorder:
        usual = list(recorder.of_code(str(code)))
        assert list(recorder.of_code(str(code))) == usual
        monkeypatch.delitem(table, code)
        assert list(recorder.of_code(str(code))) != usual
