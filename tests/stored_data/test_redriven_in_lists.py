"""`raytx list` tells the aborts that were redriven from those that still stand."""

import json

from typer.testing import CliRunner

from raytx import Operator, connect
from raytx.cli.main import cli
from stored_data import pharmacy


def test_only_a_redriven_abort_is_marked_and_it_keeps_its_state(data) -> None:
    def listed(*words):
        return (
            CliRunner().invoke(cli, ["list", "--state", "aborted", "--data", data, *words]).stdout
        )

    pharmacy.reset(minimum=5)
    with connect(data, app=pharmacy.app, in_process=True) as client:
        ann, bob = pharmacy.refuse(client, "ann", "bob")
        assert "note" not in listed()
        (result,) = Operator(client).redrive([ann], who="cleo")
    rows = json.loads(listed("--json"))["transactions"]
    assert {row["transaction"]: row["redriven_as"] for row in rows} == {
        ann: result.redriven_as,
        bob: "",
    }
    lines = map(str.split, listed().splitlines())
    assert [words[:2] for words in lines if words[-1] == "redriven"] == [[ann, "aborted"]]
