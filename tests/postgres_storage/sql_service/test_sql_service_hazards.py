"""A `SqlService` refuses the hazards too, unless its app allows them."""

from contextlib import suppress

import psycopg
import pytest
import sqlalchemy as sa
from pydantic import RootModel
from sqlalchemy.orm import Session

from databases.banks import new_database, sql
from databases.stacks import new_engine
from hazard_modes import HazardMode, check_no_warning, check_refusal
from raytx import App, Flow, SqlService, connect

ADD = sa.text("INSERT INTO notes VALUES ('a')")


class Careless(SqlService):
    name = "notes"

    def prepare_dropped_write(self, db: Session, request: int) -> None:
        with Session(bind=db.connection()) as session:
            session.execute(ADD)

    def prepare_outside_write(self, db: psycopg.Connection, request: int) -> None:
        with suppress(Exception), self.other.begin() as own:
            own.execute(ADD)

    def commit_dropped_write(self, db: psycopg.Connection, request: int, result: None) -> None: ...

    rollback_dropped_write = commit_outside_write = rollback_outside_write = commit_dropped_write


async def call(tx, operation):
    await tx.step(f"notes.{operation.root}", 0)


@pytest.mark.parametrize("mode", HazardMode, ids=lambda mode: mode.name)
@pytest.mark.parametrize("hazard", ["dropped_write", "outside_write"])
def test_a_hazard_is_refused_or_allowed(postgres, caplog, hazard, mode):
    url = new_database(postgres, "CREATE TABLE notes (name text)")
    name = f"notes.{hazard}"
    (notes := Careless()).other = new_engine(url, "psycopg")
    flow = Flow(name="call", input=RootModel[str], run=call, services=[notes])
    with connect(url, app=App([notes], [flow], **mode.options(name)), in_process=True) as client:
        outcome = client.submit(flow, RootModel[str](hazard)).outcome()
    if mode is HazardMode.REFUSED:
        assert outcome.code == "E_SERVICE_DEFINITION"
        check_refusal(name, outcome.message, "test_sql_service_hazards.py, line")
    assert outcome.committed is (mode is not HazardMode.REFUSED)
    assert sql(url, "SELECT count(*) FROM notes") == (
        outcome.committed and hazard == "outside_write"
    )
    check_no_warning(name, caplog.messages)
