"""Plain types pass through steps, events, queries, a restart, the commands and `raytx test`."""

import json
from decimal import Decimal

import pytest
from typer.testing import CliRunner

from integration.plain_shop import Line, agreed, app, hall
from polling import WAIT_S
from raytx import DefiniteError, connect
from raytx.cli.main import cli


def raytx(*words):
    done = CliRunner().invoke(cli, [*map(str, words), "--json"], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def test_values_arrive_with_their_types(tmp_path):
    with connect(tmp_path, app=app, in_process=True) as client:
        client.submit("buy", {"seat": "1A"}, key="k").waiting().answer(WAIT_S)
        with pytest.raises(DefiniteError, match=r"event agreed.*valid boolean"):
            client.signal(agreed, "perhaps", key="k")
        client.signal(agreed, False, key="k").answer(WAIT_S)
    with connect(tmp_path, app=app, in_process=True) as client:
        client.signal("ping", key="k").answer(WAIT_S)
        outcome = client.lookup(key="k").applied().answer(WAIT_S)
        line = Line("1A", Decimal("1.10"))
        assert outcome.value == repr([None, line, False, None])
        assert [outcome.results[one] for one in ("book", "count", "charge")] == ["1A", None, 0]
        assert [client.query(hall.query_line, one).answer() for one in ("1A", "")] == [line, None]
        assert client.query(hall.query_orders).answer() == 1
        assert client.query("hall", "orders").answer() == 1
        assert client.snapshot({"it": (hall.query_line, "1A")}).answer()["it"] == line
    assert raytx("show", outcome.transaction, "--data", tmp_path)["state"] == "COMMITTED"
    assert raytx("audit", "--data", tmp_path)["ok"]


def test_raytx_test_passes():
    assert raytx("test", "integration.plain_shop:app", "--only", "contract")["contracts"]
