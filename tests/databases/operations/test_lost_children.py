"""Children whose keys contain their parent's id find their receipts, although that id changes."""

import shutil

import psycopg
import pytest
from pydantic import BaseModel

from databases.dialects import new_database, sql
from polling import WAIT_S, until
from raytx import App, BatchResult, DatabaseService, Flow, Operator, TransactionQuery, Tx, connect


class Note(BaseModel):
    text: str


class Notes(DatabaseService):
    name = "notes"
    transaction_isolation = "READ COMMITTED"

    def transact_add(self, db: psycopg.Connection, text: str) -> None:
        db.execute("INSERT INTO notes VALUES (%s)", [text])


notes = Notes()


@Flow.define(services=[notes])
async def add(tx: Tx, note: Note) -> None:
    await tx.step(notes.transact_add, note.text)


@Flow.define(services=[notes])
async def report(tx: Tx, _: BatchResult) -> None:
    await tx.step(notes.transact_add, "then")


@Flow.define(services=[])
async def delegate(tx: Tx, note: Note) -> None:
    tx.start(add, Note(text="child"), key=f"child/{tx.transaction}")
    children = {f"member/{tx.transaction}": Note(text="member")}
    tx.start_all(add, children, key=f"report/{tx.transaction}", then=report)


app = App(flows=[add, report, delegate])
TRANSACTIONS = 5


def run_to_the_end(data, text) -> None:
    with connect(data, app=f"{__name__}:app", in_process=True) as client:

        def commits() -> int:
            parked = client.transactions(TransactionQuery(parked=True)).answer(WAIT_S)
            if parked:
                Operator(client).retry([one.transaction for one in parked], who="me", served=[])
            return len(client.transactions(TransactionQuery(state="committed")).answer(WAIT_S))

        client.submit(delegate, Note(text=text), key="order")
        until(commits, TRANSACTIONS)


@pytest.mark.parametrize("second_input", ["first", "another"])
def test_no_child_repeats_its_sql_after_a_restore(postgres, tmp_path, monkeypatch, second_input):
    url = new_database(postgres, "CREATE TABLE notes (text text)")
    monkeypatch.setenv("RAYTX_NOTES_URL", url)
    connect(tmp_path / "data", app=f"{__name__}:app", in_process=True).close()
    shutil.copytree(tmp_path / "data", tmp_path / "backup", symlinks=True)
    for name, text in ("data", "first"), ("backup", second_input):
        run_to_the_end(tmp_path / name, text)
        written = sql(url, "SELECT array_agg(text ORDER BY text) FROM notes")
        assert written == ["child", "member", "then"]
