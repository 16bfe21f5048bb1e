"""Each name that the changelog removes gives an error with its replacement."""

import re

import pytest
from typer.testing import CliRunner

from raytx import App, Call, Change, Client, Operator, Schedule, TransactionQuery, Tx
from raytx.cli.main import cli
from raytx.testing import Scenario, Workload

TAKE_A_FLOW = [
    *(Client.submit, Client.start, Tx.start, Scenario.submitted),
    *(Operator.pause, Operator.resume, Operator.pin, Operator.unpin),
    *(Schedule, TransactionQuery, Workload),
]
CALL = Call("order-step", "order-step-prepare", 1, "order", "step")


@pytest.mark.parametrize(
    ("function", "old", "new"),
    [
        *((function, "saga", "flow") for function in TAKE_A_FLOW),
        (App, "sagas", "flows"),
        (Call, "key", "reference"),
        (Call, "request_key", "idempotency_key"),
    ],
)
def test_a_removed_keyword_names_its_replacement(function, old, new):
    with pytest.raises(TypeError, match=f"no longer has `{old}=`: write `{new}=`"):
        function(**{old: "pay"})


@pytest.mark.parametrize(
    ("owner", "old", "new"),
    [
        (CALL, "key", "reference"),
        (CALL, "request_key", "idempotency_key"),
        (TransactionQuery(flow="pay"), "saga", "flow"),
        (object.__new__(App), "sagas", "flows"),
        (object.__new__(Change), "saga", "flow"),
        (object.__new__(Schedule), "saga", "flow"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_a_removed_attribute_names_its_replacement(owner, old, new):
    with pytest.raises(AttributeError, match=re.escape(f".{old}`: write `.{new}`")):
        getattr(owner, old)


@pytest.mark.parametrize(
    ("line", "new"),
    [("list --saga pay", "--flow"), ("cancel --saga=pay", "--flow"), ("load --date-order dmy", "--date-format")],
)
def test_a_removed_option_names_its_replacement(line, new):
    result = CliRunner().invoke(cli, line)
    assert result.exit_code == 2
    assert f"write `{new}`" in result.output
