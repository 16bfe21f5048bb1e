"""SQLAlchemy's `URL` object reaches the same database as it does in an engine."""

import pytest
from sqlalchemy import make_url

from databases.banks import Bank

pytestmark = pytest.mark.gate_on_postgres


def test_an_option_may_contain_a_space(rig):
    options = {"options": "-c search_path=public -c app.sign=+"}
    rig.east = Bank("east", make_url(rig.urls[0]).update_query_dict(options))
    assert rig.client.query(rig.east.query_run, "SHOW app.sign").answer() == "+"
