"""An app's engine for each supported stack, and a service that runs any function as a step."""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count
from typing import Any, cast, override
from uuid import uuid4

import psycopg
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.util import greenlet_spawn

from databases.dialects import on
from raytx import DatabaseService
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.actors.runtime.databases.protocol import jobs
from raytx.hazards.rules import DEFAULT_RULES
from raytx.values.codec import encode_plain
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind

DRIVERS = ("psycopg", "psycopg2", "psycopg_async", "asyncpg")
NOTES = """CREATE TABLE notes (
    name varchar(20) PRIMARY KEY, parent text REFERENCES notes INITIALLY DEFERRED)"""


class Base(DeclarativeBase): ...


class Note(Base):
    __tablename__ = "notes"
    name: Mapped[str] = mapped_column(primary_key=True)
    parent: Mapped[str | None]


def new_engine(url: str, driver: str, **options) -> sa.Engine:
    """Return the synchronous form, so that the same test code can use every driver."""
    address = url.replace("postgresql:", f"postgresql+{driver}:")
    options = {"poolclass": sa.NullPool, **options}
    if "async" in driver:
        return create_async_engine(address, **options).sync_engine
    return sa.create_engine(address, **options)


def without_raytx(work):
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(greenlet_spawn(work))


class Plain(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"
    commits_last = False
    work: Callable[[Any], Any]

    def transact_work(self, db: psycopg.Connection, request: int) -> None:
        self.found = self.work(db)


class Orm(Plain):
    @override
    def transact_work(self, db: Session, request: int) -> None:  # type: ignore[override]
        self.found = self.work(db)


class AsyncOrm(Plain):
    @override
    async def transact_work(self, db: AsyncSession, request: int) -> None:  # type: ignore[override]
        self.found = await db.run_sync(self.work)


def service_on(engine: sa.Engine, **attributes) -> DatabaseService:
    kind = AsyncOrm if engine.dialect.is_async else Orm
    return type("Shop", (kind,), {"engine": engine, **attributes})()


class Steps(ExitStack):
    """Drives one lane of a service, as its core would."""

    def __init__(self, service: DatabaseService, url: str, rules=DEFAULT_RULES) -> None:
        super().__init__()
        self.service = cast(Plain, service)
        self.shared = Shared(service, uuid4().hex, service.bound, rules)
        self._lane = DatabaseLane(self.shared)
        self._numbers = count(1)
        self._position = 0
        self.callback(self._lane.close)
        self._do(jobs.Survey())
        self.other = self.enter_context(on(url).transaction(url, autocommit=True))

    def attempt(self, work) -> jobs.Answer | jobs.Failure:
        if not self._position:
            self._id = make_id(next(self._numbers), 0, 0, 0)
            self._do(jobs.Begin(1, self._id))
        self.service.work = work
        step = (self._id, "work", Kind.PREPARE, 1, 1, "work")
        command = Command(*step, encode_plain(0), execution=1, position=self._position)
        self._position += 1
        return self._lane.do(jobs.Run(command))

    def run(self, work):
        answer = self.attempt(work)
        assert answer == jobs.Answer(answer[0]), answer
        return self.service.found

    def seal(self) -> jobs.Failure | None:
        return self._lane.do(jobs.Seal(jobs.Receipt(self._id, self._id, 1, 1, b"\x80"), None))

    def commit(self) -> list[str]:
        assert self.seal() is None
        return self._finish(commit=1)

    def abort(self) -> list[str]:
        return self._finish(rollbacks=(1,))

    def take_notes(self) -> list[str]:
        found = self.other.execute("SELECT name FROM notes")
        # PyMySQL's cursor returns a count, and has the rows itself.
        cursor = self.other if isinstance(found, int) else found
        names = sorted(name for (name,) in cursor)
        self.other.execute("DELETE FROM notes")
        return names

    def _finish(self, **how) -> list[str]:
        self._position = 0
        self._do(jobs.Finish(self._id, **how))
        return self.take_notes()

    def _do(self, job: jobs.Job) -> None:
        result = self._lane.do(job)
        assert not isinstance(result, jobs.Failure), result
