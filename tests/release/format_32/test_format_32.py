"""Open transactions keep the order of rollbacks and the rule for `tx.now` with which they began."""

from pathlib import Path

import pytest

from release.postgres_dumps import with_needs

from polling import WAIT_S, until
from raytx import App, DefiniteError, RollbackOrder
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.deploy_check import check_app
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from release.hangar import APP, GROUNDED, UNDONE, app, landed
from release.postgres_dumps import restore
from release.reading import folder, raytx, unpack, wait_until_ended
from release.sample_date import running_at_its_date
from dataclasses import replace

pytestmark = pytest.mark.gate_on_postgres

FORMATS = {"early_hangar": 30, "sql_early_hangar": 31, "hangar": 32, "sql_hangar": 33}
PILOTS = {"asleep", "delayed", "saga"}


@pytest.fixture(params=with_needs(FORMATS))
def name(request) -> str:
    return request.param


@pytest.fixture
def data(name, tmp_path, request):
    UNDONE.clear()
    GROUNDED.update(PILOTS)
    if not name.startswith("sql_"):
        yield unpack(name, tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore(name, server, folder(name))).path
    server.sql(f"DROP SCHEMA {name} CASCADE")


def has_waiting_rollback(data: Path, key: str) -> bool:
    return any(wait["step"] == "bay" for wait in raytx(data, "show", key)["waiting"])


def test_the_open_work_ends_by_the_rules_of_its_release(name, data):
    assert data_version(place_at(data)).data_format == FORMATS[name]
    is_early = "early" in name
    with running_at_its_date(data, APP) as client:
        client.signal(landed, True, key="lands").answer(WAIT_S)
        assert client.lookup(key="lands").outcome(WAIT_S).value is not is_early
        until(lambda: len(raytx(data, "show", "delayed")["flow"]["stages"]), 4)
        for pilot in PILOTS:
            assert not client.cancel(key=pilot).outcome(WAIT_S).committed
        if is_early:
            until(lambda: set(UNDONE), {("bay", pilot) for pilot in PILOTS})
        else:
            until(lambda: all(has_waiting_rollback(data, pilot) for pilot in PILOTS))
            assert UNDONE == []
        GROUNDED.clear()
        wait_until_ended(data, parked_too=True)
    assert set(UNDONE) == {(step, pilot) for step in ("bay", "plane") for pilot in PILOTS}
    assert raytx(data, "audit", "--app", APP)["ok"]


@pytest.mark.parametrize("order", list(RollbackOrder))
@pytest.mark.parametrize("name", ["early_hangar", "hangar"])
def test_the_deploy_check_refuses_only_an_order_that_an_open_transaction_would_adopt(
    name, data, order
):
    changed = App(flows=[replace(flow, rollback_order=order) for flow in app.flows], services=app.services)
    definitions = definitions_of(changed, APP, "")
    if name == "early_hangar" and order is RollbackOrder.REVERSED:
        with pytest.raises(DefiniteError, match="`rollback_order` was 'parallel'"):
            check_app(place_at(data), changed, definitions)
    else:
        check_app(place_at(data), changed, definitions)
