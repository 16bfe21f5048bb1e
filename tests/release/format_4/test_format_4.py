"""Data formats 4 and 5: a flow's records, a sleeper and a lock row can be read and resumed."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx.storage.engines import place_at
from raytx.storage.sql_tables import load_lock_rows
from raytx.storage.tables import is_whole_lock
from raytx.orchestrator.transaction_log.reader import LogReader
from release.postgres_dumps import restore
from release.reading import raytx, unpack, wait_until_ended
from release.sample_date import running_at_its_date, was_woken_by_event
from release.theatre import Approval, Booking, Ticket, approval, book

pytestmark = pytest.mark.gate_on_postgres

STATES = {"plain": "committed", "refused": "aborted", "approved": "committed", "asleep": "preparing", "locked": "committing"}


@pytest.fixture(params=["directory", on_postgres("dump")])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("theatre", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("theatre", server, Path(__file__).parents[1] / "format_5")).path
    server.sql("DROP SCHEMA theatre CASCADE")


def test_a_format_4_sample_can_be_read(data: Path) -> None:
    with closing(LogReader(place_at(data).read_log())) as log:
        assert ({one.key: one.state for one in log.iterate()}, log.verify()) == (STATES, [])
        approved, asleep, locked = map(log.by_key, ("approved", "asleep", "locked"))
    assert [one.by_event for one in approved.flow.wakes] == [True]
    assert (approved.decided.commits, asleep.flow.wait.event) == (["charge", "take", "charge.2"], "approval")
    with closing(place_at(data).read_service("seats")) as seats:
        (row,) = load_lock_rows(seats)
    assert (row[:3], is_whole_lock(row)) == ((locked.begun.transaction, "take", locked.decided.execution), True)
    assert raytx(data, "audit")["ok"]


def test_the_stored_sleeper_takes_its_event(data: Path) -> None:
    with running_at_its_date(data, "release.theatre:app") as client:
        client.signal(approval, Approval(by="fay"), key="asleep").answer(WAIT_S)
        assert client.lookup(key="asleep").outcome(WAIT_S).value == {"seat": "3", "approved_by": "fay"}
    assert was_woken_by_event(data, "asleep")


def test_a_stored_lock_row_commits_and_a_stored_sleeper_wakes(data: Path) -> None:
    with running_at_its_date(data, "release.theatre:app") as client:
        client.signal(approval, Approval(by="fay"), key="asleep").answer(WAIT_S)
        again = client.submit(book, Booking(guest="cleo", seat="2", needs_approval=True), key="approved")
        assert again.outcome(WAIT_S).value == Ticket(seat="2", approved_by="eve")
        wait_until_ended(data)
        for seat, guest in enumerate(("ann", "cleo", "dan", "slow"), 1):
            refused = client.submit(book, Booking(guest="gus", seat=str(seat))).outcome(WAIT_S)
            assert (refused.code, refused.message) == ("TAKEN", f"{guest} has seat {seat}")
        wait_until_ended(data)
    audit = raytx(data, "audit")
    assert (audit["ok"], audit["open"], audit["committed"]) == (True, 0, 4)
