"""Data formats 28 and 29 have spent keys, derived provider keys, batches, turns and awaited performs."""

import json
from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx import DefiniteError
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from release.dairy import APP, CALLS, at_home
from release.postgres_dumps import restore
from release.reading import raytx, unpack, wait_until_ended
from release.sample_date import running_at_its_date

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=[28, on_postgres(29)])
def folder(request) -> Path:
    return Path(__file__).parents[1] / f"format_{request.param}"


@pytest.fixture
def data(folder, tmp_path, request):
    CALLS.clear()
    if folder.name == "format_28":
        yield unpack("dairy", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("dairy", server, folder)).path
    server.sql("DROP SCHEMA dairy CASCADE")


def test_the_sleepers_finish_and_the_spent_key_stays_spent(folder, data):
    assert folder.name == f"format_{data_version(place_at(data)).data_format}"
    with running_at_its_date(data, APP) as client:
        with pytest.raises(DefiniteError, match="E_KEY_SPENT"):
            client.submit("deliver", {"name": "old"}, key="spent").outcome(WAIT_S)
        with pytest.raises(DefiniteError, match="E_TOO_LATE"):
            client.cancel(key="refund").outcome(WAIT_S)
        for key in ("stop/absent", "order", "refund"):
            client.signal(at_home, True, key=key).answer(WAIT_S)
        assert client.lookup(key="refund").outcome(WAIT_S).value == "refund to ada"
        wait_until_ended(data)
        assert client.lookup(key="report").outcome(WAIT_S).value == 2
    references = json.loads((folder / "references.json").read_text())
    assert sorted(CALLS) == [
        ("capture", name, references[name]) for name in ("absent", "absent caller")
    ]
    assert raytx(data, "audit", "--app", APP)["ok"]
