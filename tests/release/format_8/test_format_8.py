"""Data formats 8 and 9: labels, erased content, starts, received events and chained lock rows still work."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx import TransactionQuery
from raytx.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import LogReader
from release.choir import Singer, answer, duet, payment
from release.postgres_dumps import restore
from release.reading import raytx, unpack
from release.sample_date import running_at_its_date

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=["directory", on_postgres("dump")])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("choir", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("choir", server, Path(__file__).parents[1] / "format_9")).path
    server.sql("DROP SCHEMA choir CASCADE")


def test_a_format_8_sample_can_be_read(data: Path) -> None:
    with closing(LogReader(place_at(data).read_log())) as log:
        states = {one.key: one.state for one in log.iterate()}
        assert log.verify() == []
    assert states == {
        **dict.fromkeys(("erased", "parent"), "committed"),
        **dict.fromkeys(("delayed", "duet"), "preparing"),
        **dict.fromkeys(("first", "second"), "committing"),
    }
    audit = raytx(data, "audit")
    assert (audit["ok"], audit["locks"] >= 2) == (True, True)


def test_the_chain_is_applied_in_order_and_the_sleeper_keeps_its_event(data: Path) -> None:
    with running_at_its_date(data, "release.choir:app") as client:
        paid = [client.submit(payment, Singer(name=key), key=key).outcome(WAIT_S).value for key in ("first", "second", "new")]
        assert paid == [2, 3, 4]
        client.signal(answer, Singer(name="eve"), key="duet", item="eve").answer(WAIT_S)
        assert client.submit(duet, Singer(name="cleo"), key="duet").outcome(WAIT_S).value == ["dan", "eve"]
        assert client.submit(payment, Singer(name="erased"), key="erased").outcome(WAIT_S).committed
        found = {name: client.transactions(TransactionQuery(labels={"singer": name})).answer(WAIT_S) for name in ("erased", "bob")}
        assert {name: [one.key for one in page] for name, page in found.items()} == {"erased": [], "bob": ["delayed"]}
    assert raytx(data, "audit")["ok"]
