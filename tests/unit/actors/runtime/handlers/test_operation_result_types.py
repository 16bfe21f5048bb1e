"""Values in union-typed result fields keep their type in commit and rollback."""

from __future__ import annotations

from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel

from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention, RowState
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import Service, State
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.testing.benches import ServiceBench
from raytx.values.codec import codec_of
from raytx.values.notes import decode_with_types, without_notes
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status


class Size(Enum):
    SMALL = "small"


class Ask(BaseModel):
    which: str


class Quote(BaseModel):
    details: dict[str, Any] = {}
    price: Decimal | str = ""
    day: date | str | None = None


EAST = timezone(timedelta(hours=2))
# Each quote is paired with the result that callers and request builders receive.
QUOTES: dict[str, tuple[Quote, Any]] = {
    "decimal": (
        Quote(details={"price": Decimal("9.90")}),
        {"details": {"price": "9.90"}, "price": "", "day": None},
    ),
    "union": (
        Quote(price=Decimal("1.50"), day=date(2027, 1, 2)),
        {"details": {}, "price": "1.50", "day": "2027-01-02"},
    ),
    "nested": (
        Quote(details={"rows": [{"each": Decimal(2), "at": (1, 2)}]}),
        {"details": {"rows": [{"each": "2", "at": [1, 2]}]}, "price": "", "day": None},
    ),
    "times": (
        Quote(details={"takes": timedelta(hours=1), "at": datetime(2027, 1, 2, tzinfo=EAST)}),
        {
            "details": {"takes": "PT3600S", "at": datetime(2027, 1, 2, tzinfo=EAST)},
            "price": "",
            "day": None,
        },
    ),
    "names": (
        Quote(details={"id": UUID(int=7), "size": Size.SMALL, "tags": {"b", "a"}}),
        {
            "details": {"id": str(UUID(int=7)), "size": "small", "tags": ["a", "b"]},
            "price": "",
            "day": None,
        },
    ),
    "plain": (
        Quote(details={"n": 1, "t": ["x", None]}, price="free"),
        {"details": {"n": 1, "t": ["x", None]}, "price": "free", "day": None},
    ),
}


class Quotes(Service):
    """Fails if commit or rollback receives a result other than the one that prepare returned."""

    name = "quotes"

    def prepare_make(self, state: State, request: Ask) -> Quote:
        return QUOTES[request.which][0]

    def commit_make(self, state: State, request: Ask, result: Quote) -> None:
        sent = QUOTES[request.which][0]
        # Equal sets may print in different orders
        assert result == sent
        assert sorted(repr(result)) == sorted(repr(sent))

    def rollback_make(self, state: State, request: Ask, result: Quote) -> None:
        self.commit_make(state, request, result)


@pytest.mark.parametrize("which", QUOTES)
@pytest.mark.parametrize("kind", [Kind.COMMIT, Kind.ROLLBACK])
@pytest.mark.parametrize("restarted", [False, True])
def test_a_result_keeps_its_types_and_is_reported_as_plain_data(
    tmp_path: Path, which: str, kind: Kind, *, restarted: bool
) -> None:
    def run(kind: Kind) -> Any:
        request = encode_plain({"which": which}) if kind is Kind.PREPARE else b""
        command = Command(
            make_id(5_000, 9, 1, 1),
            "make",
            kind,
            attempt=1,
            epoch=1,
            operation="make",
            request=request,
        )
        return runner.run([Work(command, "shard")], Retention(), 1)[0].reply

    create_store(tmp_path / "quotes.sqlite", Quotes().name)
    store = Store(SqliteServiceTables(tmp_path / "quotes.sqlite", "quotes", "run"))
    runner = RoundRunner("quotes", Quotes().bound, store)
    told = QUOTES[which][1]
    # The second prepare returns the stored vote.
    for _ in range(2):
        vote = run(Kind.PREPARE)
        assert vote.status == Status.YES
        assert decode_plain(vote.result) == told
    if restarted:
        store.close()
        store = Store(SqliteServiceTables(tmp_path / "quotes.sqlite", "quotes", "again"))
        runner = RoundRunner("quotes", Quotes().bound, store)
    done = run(kind)
    assert done.status == Status.ACK
    assert done.message == ""
    assert done.result == (vote.result if kind is Kind.COMMIT else b"")
    (row,) = store.load([(make_id(5_000, 9, 1, 1), "make")]).values()
    assert row.state is (RowState.COMMITTED if kind is Kind.COMMIT else RowState.ROLLED_BACK)
    store.close()


def test_the_bench_keeps_the_types_of_a_result() -> None:
    bench = ServiceBench(Quotes())
    for which in QUOTES:
        bench.done(which, "make", {"which": which})


def test_plain_data_keeps_its_stored_form() -> None:
    quote, plain = QUOTES["plain"]
    payload, back = codec_of(Quote).encode(quote)
    assert without_notes(payload) == encode_plain(plain)
    assert back == quote
    names, _ = codec_of(Quote).encode(QUOTES["names"][0], is_result=True)
    assert Quote.model_validate(decode_with_types(names)) == QUOTES["names"][0]
