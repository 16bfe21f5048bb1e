"""Which new code `raytx reload` accepts while transactions are open."""

from __future__ import annotations

from pathlib import Path

import pytest

from raytx.orchestrator.deploy.code_copy import DeployedCode, StepShape
from raytx.orchestrator.deploy.reload import check_open, reload_code
from raytx.orchestrator.errors import DefiniteError, IndefiniteError
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.sqlite.schema import create_log
from unit.deploy.small_deployment import SmallDeployment
from unit.transaction_log.log_bench import Log

RESERVE, PAY = StepShape("reserve", "stock", "reserve"), StepShape("pay", "bank", "pay")
SHIP = StepShape("ship", "post", "ship")


def code(**sagas: list[StepShape]) -> DeployedCode:
    return DeployedCode(
        "digest", [], {}, {}, {name.replace("_", " "): steps for name, steps in sagas.items()}
    )


@pytest.fixture
def directory(tmp_path: Path) -> DataDirectory:
    """Return a data directory with one open order of version 1."""
    found = DataDirectory(tmp_path)
    found.log_path.parent.mkdir()
    create_log(found.log_path)
    log = Log(found.log_path)
    log.take()
    log.begin("key")
    log.store.close()
    return found


@pytest.mark.parametrize(
    "new",
    [
        code(order_1=[RESERVE, PAY]),
        code(order_1=[PAY, RESERVE], order_2=[SHIP]),
        code(order_1=[RESERVE, PAY, SHIP]),
    ],
)
def test_code_that_has_what_is_open_is_taken(directory: DataDirectory, new: DeployedCode) -> None:
    check_open(directory, code(order_1=[RESERVE, PAY], old_1=[SHIP]), new)


@pytest.mark.parametrize(
    ("new", "named"),
    [
        (code(order_2=[RESERVE, PAY]), "no saga order version 1"),
        (code(), "no saga order version 1"),
        (code(order_1=[RESERVE]), r"no step pay \(bank.pay\) in saga order version 1"),
        (code(order_1=[RESERVE, StepShape("pay", "bank", "charge")]), r"step pay \(bank.pay\)"),
        (code(order_1=[RESERVE, StepShape("pay", "purse", "pay")]), r"step pay \(bank.pay\)"),
        (
            code(order_1=[StepShape("hold", "stock", "reserve"), PAY]),
            r"step reserve \(stock.reserve\)",
        ),
    ],
)
def test_code_without_what_is_open_is_refused(
    directory: DataDirectory, new: DeployedCode, named: str
) -> None:
    with pytest.raises(DefiniteError, match=named):
        check_open(directory, code(order_1=[RESERVE, PAY]), new)


def test_what_could_not_end_before_keeps_no_code_out(directory: DataDirectory) -> None:
    check_open(directory, code(order_2=[PAY]), code(order_2=[PAY]))


def test_where_nothing_runs_there_is_nothing_to_reload(directory: DataDirectory) -> None:
    with pytest.raises(IndefiniteError, match="raytx up"):
        reload_code(directory)


def test_a_deployment_of_an_earlier_release_is_not_disturbed(tmp_path: Path) -> None:
    small = SmallDeployment(tmp_path / "data")
    try:
        with pytest.raises(DefiniteError, match="use `raytx down` and `raytx up`"):
            reload_code(small.directory)
    finally:
        small.stop()
