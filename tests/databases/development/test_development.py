"""Breakpoints, bugs and deleted data, with services in databases of their own."""

import asyncio
import io
import pdb  # noqa: T100
import shutil
import threading

import psycopg
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from databases.banks import sql
from polling import WAIT_S, until
from raytx import App, DatabaseService, Flow, Settings, Tx
from raytx.doctor.own_databases import examine_own_databases


class Job(BaseModel):
    handler: str
    statement: str = ""


class Prompt(io.StringIO):
    def __init__(self):
        super().__init__()
        self.answered = threading.Event()

    def readline(self, *_):
        self.answered.wait(WAIT_S)
        return "continue\n"

    def stop(self):
        pdb.Pdb(stdin=self, stdout=io.StringIO(), nosigint=True, readrc=False).set_trace()


class Desk(DatabaseService):
    name = "desk"
    commits_last = False
    lock_timeout_ms = 20
    runs = 0

    def transact_run(self, db: psycopg.Connection, statement: str) -> None:
        self.runs += 1
        db.execute(statement)

    def transact_plain(self, db: psycopg.Connection, _: str) -> None:
        self.prompt.stop()

    def query_look(self, db: psycopg.Connection, _: str) -> int:
        self.prompt.stop()
        return 1


class AsyncDesk(DatabaseService):
    name = "desk"
    commits_last = False

    async def transact_awaited(self, db: AsyncSession, _: str) -> None:
        self.prompt.stop()

    async def transact_threaded(self, db: AsyncSession, _: str) -> None:
        await asyncio.to_thread(self.prompt.stop)


def app_of(desk):
    @Flow.define(services=[desk])
    async def work(tx: Tx, job: Job) -> None:
        await tx.step(getattr(desk, f"transact_{job.handler}"), job.statement)

    return App(flows=[work])


@pytest.mark.parametrize("handler", ["plain", "look", "awaited", "threaded"])
def test_a_breakpoint_in_any_handler_stops_the_clock(url, raytx_connect, handler):
    desk = Desk(url) if handler in ("plain", "look") else AsyncDesk(url)
    desk.prompt = Prompt()
    client = raytx_connect(app_of(desk))
    if handler == "look":
        handle = client.query("desk", "look", "")
    else:
        handle = client.submit("work", Job(handler=handler)).applied()
    until(lambda: client.deployment._host._group.clock.is_stopped)
    desk.prompt.answered.set()
    answer = handle.answer()
    assert answer == 1 or answer.committed


def test_wrong_sql_fails_fast_but_a_lock_conflict_is_retried(url, raytx_connect):
    desk = Desk(url)
    client = raytx_connect(app_of(desk), Settings(fail_fast=True))
    outcome = client.submit("work", Job(handler="run", statement="TABLE ntoes")).outcome(WAIT_S)
    assert outcome.code == "E_SERVICE_ERROR"
    assert desk.runs == 1
    with psycopg.connect(url) as other:
        other.execute("LOCK notes")
        handle = client.submit("work", Job(handler="run", statement="TABLE notes"))
        until(lambda: desk.runs > 2)
    assert handle.outcome(WAIT_S).committed


@pytest.mark.each_dialect
def test_the_votes_of_a_deleted_deployment_are_listed_but_never_ended(rig, ops):
    with ops.stalled():
        assert "of_other_deployments" not in ops.command("settle")
        ops.kill()
    shutil.rmtree(rig.data)
    assert rig.client
    rig.stop()
    found = ops.command("settle")["of_other_deployments"]
    warnings = [one.do for one in examine_own_databases(ops.place, lambda _: rig.app)]
    assert rig.prepared() == [1, 1]
    for vote in found:
        assert vote["rollback"] in ops.command("settle", as_json=False)
        assert any(vote["rollback"] in text for text in warnings)
        (url,) = (url for url in rig.urls if vote["database"].split()[0] in url)
        sql(url, vote["rollback"])
    assert rig.prepared() == [0, 0]
