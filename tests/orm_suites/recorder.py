"""Runs the body of a test, plainly or as the one step of a flow, and records the result."""

import json
import os
import re
import time
import traceback
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from unittest.mock import patch

import psycopg
from pydantic import BaseModel

from orm_suites.comparison import Result
from raytx import App, Flow, Refused, Tx, connect
from raytx.actors.runtime.databases.lanes.lane import Shared

URL = os.environ["ORM_SUITE_URL"]
RESULTS = Path(os.environ["ORM_SUITE_RESULTS"])
IS_IN_STEP = RESULTS.stem == "step"
TEST_S_MAX = 20
IDS_PER_TEST = 1_000
# Timestamps and random UUIDs differ between any two runs.
VOLATILE = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:[\d.]+|\b[\da-f]{32}\b")
TABLES = "SELECT relid::regclass::text FROM pg_stat_user_tables WHERE relname !~ '^raytx_'"
VOTES = "SELECT FROM pg_prepared_xacts WHERE database = current_database() AND gid ~ '^raytx'"
SET_SEQUENCES = (
    "SELECT setval(seqrelid, %(id)s) FROM pg_sequence WHERE %(id)s BETWEEN seqmin AND seqmax"
)


class Numbered(BaseModel):
    number: int


class RaisedError(Exception):
    """Carries a test's exception out of the handler, as a refusal that is not retried."""


REFUSALS = {RaisedError: "TEST_RAISED"}


class Recorder:
    """The service's handler `transact_run` must call `handle`."""

    def __init__(self, skip, passes_through=()):
        self._skip = skip
        self._passes_through = passes_through
        self._stack = ExitStack()
        self._count = 0
        self._body = None
        self._raised = None
        self.has_joined = False
        self._warnings = []

    def start(self, service):
        self._db = self._stack.enter_context(psycopg.connect(URL, autocommit=True))
        self._db.execute("CREATE SCHEMA test_schema")
        self._db.execute(f"SET lock_timeout = '{TEST_S_MAX}s'")

        async def run(tx: Tx, given: Numbered) -> None:
            await tx.step(service.transact_run, given.number)

        if IS_IN_STEP:
            # The service itself would report each warning only once.
            self._stack.enter_context(patch.object(Shared, "warn", self._warnings.append))
            self._flow = Flow(name="test", input=Numbered, run=run, services=[service])
            app = App(services=[service], flows=[self._flow])
            data = RESULTS.with_name("data")
            self._client = self._stack.enter_context(connect(data, app=app, in_process=True))

    def stop(self):
        self._stack.close()

    def record(self, test, body):
        self._body = body
        self._raised = None
        self.has_joined = False
        self._count += 1
        self._warnings.clear()
        before = self._tables()
        code = ""
        message = ""
        if IS_IN_STEP:
            code, message = self._run_flow()
        else:
            self._call()
        if code == "E_SERVICE_DEFINITION" or not isinstance(self._raised, self._skip):
            error = _describe(self._raised) if self._raised else ""
            warning = "\n".join(self._warnings)
            result = Result(error, before, self._tables(), code, message, self.has_joined, warning)
            with RESULTS.open("a", encoding="utf-8") as file:
                print(json.dumps([test, asdict(result)]), file=file)
        # A test that stops early would otherwise shift the ids of all later tests.
        self._db.execute(SET_SEQUENCES, {"id": self._count * IDS_PER_TEST})

    def handle(self):
        if self._body is None:
            return Refused("RETRIED", _describe(self._raised) if self._raised else "")
        self._call()
        if isinstance(self._raised, self._passes_through):
            raise self._raised
        if self._raised:
            raise RaisedError(_describe(self._raised)) from self._raised
        return None

    def _call(self):
        body = self._body
        self._body = None
        try:
            body()
        except BaseException as error:  # noqa: BLE001 - pytest's verdicts are not Exceptions
            self._raised = error
            traceback.print_exc()

    def _run_flow(self):
        deadline = time.monotonic() + TEST_S_MAX
        outcome = self._client.submit(self._flow, Numbered(number=self._count)).outcome()
        # The caller may learn the outcome before the database does.
        while self._db.execute(VOTES).rowcount:
            assert time.monotonic() < deadline, "a transaction has stayed prepared"
            time.sleep(0.005)
        return str(outcome.code or ""), outcome.message or ""

    def _tables(self):
        return {table: self._rows(table) for (table,) in self._db.execute(TABLES).fetchall()}

    def _rows(self, table):
        rows = self._db.execute(f"SELECT whole::text FROM {table} AS whole")
        return sorted(VOLATILE.sub("*", row) for (row,) in rows)


def _describe(error):
    return f"{type(error).__name__}: {error}".partition("\n")[0][:300]
