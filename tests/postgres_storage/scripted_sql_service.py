"""An SQL service whose handlers a test scripts, and its database."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any, override

from psycopg import Connection
from pydantic import BaseModel

from raytx import FaultSettings, NotYet, Refused, ServiceAudit, SqlService
from raytx.actors.runtime.rounds.round_runner import run_round
from raytx.actors.runtime.sql.sql_runner import SqlRoundRunner, queries_on, with_connection
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.runtime.under_test.fault_injection import FaultyService
from raytx.storage.engines import place_at
from raytx.storage.postgres.app_tables import AppTables
from raytx.storage.postgres.days import DAY_MS
from raytx.storage.postgres.url import find_url
from raytx.values.codec import decode_plain, encode_plain
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status
from sql_example import own_tables

NOW_MS = 1_800_000_000_000
YES = Status.YES
NO = Status.NO
ACK = Status.ACK
ERROR = Status.ERROR
# `effects` has no primary key, so that a step that ran twice leaves two rows.
TABLES = """
CREATE TABLE effects (number int, part text);
CREATE TABLE people (name text PRIMARY KEY);
CREATE TABLE pets (owner text REFERENCES people DEFERRABLE INITIALLY DEFERRED);
INSERT INTO people VALUES ('Ada Lovelace'), ('Grace')"""


class Job(BaseModel):
    number: int


class Done(BaseModel):
    text: str = ""


class Scripted(SqlService):
    """Each handler writes its effect, then runs the action that the test planned for it."""

    name = "scripted"

    def __init__(self, **limits: Any) -> None:
        vars(self).update(limits)
        super().__init__()
        self.plans: dict[int, str | Callable[[Connection], Any]] = {}
        self.calls = 0

    def prepare_x(self, db: Connection, request: Job) -> Done | Refused | NotYet:
        return self._write(db, request, "prepare")

    def commit_x(self, db: Connection, request: Job, result: Done) -> None:
        self._write(db, request, "commit")

    def rollback_x(self, db: Connection, request: Job, result: Done) -> None:
        self._write(db, request, "rollback")

    def perform_y(self, db: Connection, request: Job) -> Done | Refused:
        return self._write(db, request, "perform")

    async def ask_z(self, request: Job) -> str:
        return "asked"

    def prepare_z(self, db: Connection, request: Job, answer: str) -> Done:
        return self._write(db, request, answer)

    commit_z = commit_x
    rollback_z = rollback_x

    def query_q(self, db: Connection, request: Job) -> Done:
        return self._follow(db, request)

    @override
    def audit(self, db, rows, *, purged=False) -> ServiceAudit:
        self._follow(db, Job(number=-1))
        (effects,) = db.execute("SELECT count(*) FROM effects").fetchone()
        steps = len(list(rows))
        return ServiceAudit({"steps": steps}, [] if effects == steps else [f"{effects} effects"])

    def _write(self, db: Connection, request: Job, part: str) -> Any:
        self.calls += 1
        db.execute("INSERT INTO effects VALUES (%s, %s)", [request.number, part])
        return self._follow(db, request)

    def _follow(self, db: Connection, request: Job) -> Any:
        plan = self.plans.get(request.number, "")
        found = plan(db) if callable(plan) else plan and db.execute(plan)
        return found if isinstance(found, Done | Refused | NotYet) else Done()


def work(number, kind=Kind.PREPARE, operation="x", day=0, **more) -> Work:
    txn = make_id(NOW_MS + day * DAY_MS, 0, 1, number)
    request = encode_plain({"number": number})
    return Work(
        Command(txn, "step", kind, attempt=1, epoch=1, operation=operation, request=request),
        "shard",
        **more,
    )


class SqlOwner:
    """The resources of one process of the service."""

    def __init__(self, data: str, faults: FaultSettings | None = None, **limits: int) -> None:
        self.service = Scripted(**limits)
        self.plans = self.service.plans
        self.store = Store(AppTables(find_url(data), "service/scripted", "run"))
        operations = with_connection(self.service.bound)
        if faults:
            operations = FaultyService(operations, faults, 1).bound
        self.runner = SqlRoundRunner(self.service, operations, self.store)

    def run(self, *steps: int | Work, now_ms: int = NOW_MS) -> list[Status | None]:
        works = [work(one) if isinstance(one, int) else one for one in steps]
        outcomes = run_round(self.runner, self.store, works, Retention(), now_ms)
        self.replies = [outcome.reply for outcome in outcomes]
        return [reply.status if reply else None for reply in self.replies]

    def query(self, plan) -> str:
        self.plans[0] = plan
        query = queries_on(self.store.tables, self.service)["q"]
        return decode_plain(query.reply(None, encode_plain({"number": 0})))["text"]


class Database(ExitStack):
    def __init__(self, data: str) -> None:
        super().__init__()
        self.data, self.other = self.enter_context(own_tables(data, TABLES))
        self.place = place_at(self.data)
        self.place.create_stores(["scripted"])

    def open(self, data: str = "", **options: Any) -> SqlOwner:
        owner = SqlOwner(data or self.data, **options)
        self.callback(owner.store.close)
        return owner

    def effects(self, part: str = "prepare") -> list[int]:
        rows = self.other.execute("SELECT number FROM effects WHERE part = %s ORDER BY 1", [part])
        return [number for (number,) in rows]

    def reader(self, service: Scripted | None = None):
        return closing((service or Scripted()).reader(self.place.read_service("scripted")))

    def audit(self, service: Scripted | None = None) -> ServiceAudit:
        with self.reader(service) as reader:
            return reader.audit()
