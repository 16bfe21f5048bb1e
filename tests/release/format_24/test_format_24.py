"""Redrives, late cancels and subflows last in data formats 24 and 25, and earlier formats migrate to them."""

from contextlib import closing
from pathlib import Path

import pytest

from raytx import Operator, connect
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from raytx.orchestrator.transaction_log.reader import LogReader
from needs import on_postgres
from polling import WAIT_S, until
from release import cafeteria, dispensary, swapping
from release.postgres_dumps import restore
from release.reading import raytx, unpack

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture
def sample(request, tmp_path: Path):
    name, number = request.param
    if number % 2 == 0:
        yield number, unpack(name, tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield (
        number,
        place_at(restore(name, server, Path(__file__).parents[1] / f"format_{number}")).path,
    )
    server.sql(f"DROP SCHEMA {name} CASCADE")


@pytest.mark.parametrize("sample", [("dispensary", 24), on_postgres(("dispensary", 25))], indirect=True)
def test_keys_stay_with_their_newest_attempts_and_a_cancel_is_remembered(
    sample: tuple[int, Path],
) -> None:
    number, data = sample
    assert data_version(place_at(data)).data_format == number
    assert raytx(data, "audit")["ok"]
    with connect(data, app=dispensary.app, in_process=True) as client:
        withdrawn, refused = Operator(client).redrive(["withdrawn", "refused"], who="bob")
        assert (withdrawn.message, refused.done) == (
            "somebody has cancelled it (--include cancelled)",
            "done",
        )
        for key in ("asleep", "refused"):
            client.signal(dispensary.checked, {"patient": key}, key=key).answer(WAIT_S)
        for key in ("served", "asleep", "refused"):
            outcome = client.lookup(key=key).applied().answer(WAIT_S)
            assert (
                outcome.value,
                client.lookup(transaction=outcome.redrive_of).outcome(WAIT_S).code,
            ) == (1, "WRONG_RULE")
            (repeat,) = Operator(client).redrive([outcome.redrive_of], who="bob")
            assert repeat.redriven_as == outcome.transaction
    assert raytx(data, "audit")["ok"]


@pytest.mark.parametrize("sample", [("cafeteria", 24), on_postgres(("cafeteria", 25))], indirect=True)
def test_a_waiting_parent_keeps_its_subflow_or_undoes_it(sample: tuple[int, Path]) -> None:
    _, data = sample
    with connect(data, app=cafeteria.app, in_process=True) as client:
        for key, status in (("kept", "COMMITTED"), ("returned", "ABORTED")):
            client.signal(cafeteria.tasted, key == "kept", key=key).answer(WAIT_S)
            assert client.lookup(key=key).outcome(WAIT_S).status.name == status
        until(
            lambda: client.query(cafeteria.counter.query_moves).answer(),
            {"kept": [1], "returned": [1, -1]},
        )
    assert raytx(data, "audit")["ok"]


@pytest.mark.parametrize("sample", [("swapping", 22), on_postgres(("swapping", 23))], indirect=True)
def test_an_abort_from_before_the_upgrade_may_have_been_cancelled(sample: tuple[int, Path]) -> None:
    number, data = sample
    assert data_version(place_at(data)).data_format == number
    # The note on the upgrade must outlast a restart.
    for _ in range(2):
        with connect(data, app=swapping.app, in_process=True) as client:
            (result,) = Operator(client).redrive(["nowhere"], who="ann", include=["submitted"])
            assert result.message.startswith("it aborted before the upgrade")
    assert data_version(place_at(data)).data_format >= number + 2
    with connect(data, app=swapping.app, in_process=True) as client:
        (result,) = Operator(client).redrive(
            ["nowhere"], who="ann", include=["submitted", "cancelled"]
        )
        outcome = client.lookup(key="nowhere").outcome(WAIT_S)
        assert (outcome.transaction, outcome.code) == (result.redriven_as, "NO_DESK")
    with closing(LogReader(place_at(data).read_log())) as log:
        assert log.verify() == []
