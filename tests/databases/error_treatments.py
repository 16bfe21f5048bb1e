"""Records how a service treats every SQLSTATE and MySQL error, in each kind of job.

The simulator replaces the lanes, so its fingerprints miss this. Run it before and after a change
that should keep behaviour, and diff the two files:

    PYTHONPATH=tests python -m databases.error_treatments FILE [CODE...]

A real server raises each error, in place of a statement of the handler or of raytx.
"""

import re
import ssl
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import django.db
import psycopg
import pymysql
import sqlalchemy as sa

from benchmarks.mysql_server import MysqlServer
from raytx import DatabaseService
from raytx.actors.runtime.databases.access import DatabaseAccess
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.actors.runtime.databases.mysql.driver import MysqlDriver
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.handlers import invocation
from raytx.lending.link import PsycopgLink
from raytx.storage.app_sql import Timeouts
from raytx.testing.postgres_server import PostgresServer
from raytx.values.codec import encode_plain
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind

SQLSTATES = [*sorted(code for code in psycopg.errors._sqlcodes if len(code) == 5), "ZZ999"]
# The numbers that MySQL 8.4 and its clients report. Those from 10,000 appear only in its log.
_RANGES = (1000, 1900), (2000, 2080), (3000, 3240), (3500, 4170), (6000, 6140)
NUMBERS = [str(number) for limits in _RANGES for number in range(*limits)]
TEXT = "bad secret for key k"
# The treatment of these errors also depends on their text.
OTHER_TEXTS = dict.fromkeys(("23505", "1062", "1452", "1146"), f"{TEXT}.raytx_receipts") | {
    "1399": "in the ROLLBACK ONLY state",
    "1644": "two\nlines",
}
_ID = make_id(1, 0, 0, 0)
_STORE = "0" * 32
_VARYING = re.compile(r" \([^()]*, line \d+.*|^ .*\n?|\w+ on /[^\s:]+", re.MULTILINE)


class Subject(DatabaseService):
    work: Callable[[Any], Any]

    name = "subject"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_plain(self, db, request: int) -> None:
        self.work(db.cursor().execute)

    def transact_sqlalchemy(self, db: sa.Connection, request: int) -> None:
        self.work(db.exec_driver_sql)

    def transact_django(self, db, request: int) -> None:
        try:
            self.work(db.cursor().execute)
        except (psycopg.Error, pymysql.Error) as error:
            raise django.db.DatabaseError(*error.args) from error


class Recorder(ExitStack):
    def __init__(self, url: str) -> None:
        super().__init__()
        self._is_mysql = url.startswith("mysql")
        self._service = Subject(url + "&ssl_mode=DISABLED" * self._is_mysql)
        shared = Shared(self._service, _STORE, self._service.bound)
        self._lane = self.enter_context(closing(DatabaseLane(shared)))
        self._lane.do(jobs.Survey())
        # What the handler has caught, and what was logged.
        self._seen = []
        log = lambda _, **fields: self._seen.append(fields["traceback"])  # noqa: E731
        self.enter_context(patch.object(invocation, "log_event", log))

    def of_code(self, code: str):
        for text in filter(None, (TEXT, OTHER_TEXTS.get(code))):
            statement = (
                f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {code}, MESSAGE_TEXT = '{text}'"
                if self._is_mysql
                else f"DO $$ BEGIN RAISE '{text}' USING ERRCODE = '{code}'; END $$"
            )
            yield from self._in_handlers(code, lambda execute, sql=statement: execute(sql))
            for job, result in self._in_jobs(partial(self._failing, statement)):
                yield self._line(f"{code} {job}", result)

    def of_other_errors(self):
        """Record the errors that no statement can ask for."""
        timeout = psycopg.errors.LockNotAvailable("timeout")
        untrusted = pymysql.OperationalError(2003, "untrusted")
        timeout.server_source_function = "ProcessInterrupts"  # type: ignore[attr-defined]
        untrusted.original_exception = ssl.SSLCertVerificationError()  # type: ignore[attr-defined]
        kinds = "OperationalError", "ProgrammingError", "InterfaceError", "DataError"
        errors = [getattr(driver, kind)(TEXT) for driver in (psycopg, pymysql) for kind in kinds]
        for error in (*errors, timeout, psycopg.errors.UniqueViolation(TEXT), ValueError(TEXT)):
            yield from self._in_handlers(str(type(error)), partial(_raise_copy, error))
        yield from self._in_handlers("parameter", lambda run: run("SELECT %s", ({"a": 1},)))
        yield from self._in_handlers("nan", lambda run: run("SELECT %s", (float("nan"),)))
        self._lane.close()
        with patch.object(MysqlDriver, "connect", side_effect=untrusted):
            yield self._line("untrusted connect", self._lane.do(jobs.FindWaits()))
            yield self._line("untrusted check", _result_of(self._service.check_database))

    def _in_handlers(self, code: str, fail):
        def work(execute, *, catches=False) -> None:
            try:
                fail(execute)
            except Exception as error:
                self._seen.append(f"{type(error).__name__}{error.args} from {error.__cause__!r}")
                if not catches:
                    raise

        for way in ("plain", "sqlalchemy", "django", "caught", "refusal"):
            self._service.work = partial(work, catches=way == "caught")
            self._service.refusals = {Exception: "NO"} if way == "refusal" else {}
            with self._transaction():
                result = self._lane.do(_run(way if way in self._service.bound else "plain"))
            yield self._line(f"{code} {way}", result)
        self._service.refusals = {}
        for way in ("plain", "django"):
            query = getattr(self._service, f"transact_{way}")
            result = _result_of(partial(self._lane.read, Timeouts(1_000, 0), query, 0))
            yield self._line(f"{code} {way} query", result)

    def _in_jobs(self, failing):
        lane = self._lane
        self._service.work = lambda _: None
        seal = jobs.Seal(jobs.Receipt(_ID, _ID, 1, 1, b"\x80"), None)
        for job in (_run("plain", 1), jobs.Undo(0), seal):
            with self._transaction():
                lane.do(_run("plain"))
                yield type(job).__name__, failing(partial(lane.do, job))
        alone = jobs.Begin(1, _ID), jobs.Finish(_ID, commit=1), jobs.Interrupt((1,))
        for job in (*alone, jobs.FindReceipt(_ID), jobs.Survey()):
            lane.do(jobs.FindReceipt(_ID))
            within = "raytx_receipts" if isinstance(job, jobs.Survey) else ""
            yield type(job).__name__, failing(partial(lane.do, job), within)
            lane.do(jobs.Finish(_ID))
        lane.close()
        yield "connect", failing(partial(lane.do, jobs.FindWaits()))
        if not self._is_mysql:
            # The lane leaves a connection without a session to the garbage collector.
            self._failed_link.close()
        yield "check", failing(self._service.check_database)
        with closing(DatabaseAccess(self._service, _STORE, 0)) as access:
            yield "settle", failing(partial(access.finish, jobs.ExecutionId(_ID, 1), commits=False))

    @contextmanager
    def _transaction(self):
        began = self._lane.do(jobs.Begin(1, _ID))
        assert isinstance(began, jobs.BeginResult), began
        yield
        self._lane.do(jobs.Finish(_ID))

    def _failing(self, statement: str, call, within: str = ""):
        """Fail the first of raytx's statements that contains `within`."""
        kind = MysqlDriver if self._is_mysql else PsycopgLink
        names = ("send", "send_together") if self._is_mysql else ("rows",)
        send = getattr(kind, names[0])
        unsent = [statement]

        def replacing(own):
            def replaced(link, sql, **options):
                if unsent and within in str(sql):
                    self._failed_link = link
                    send(link, unsent.pop())
                return own(link, sql, **options)

            return replaced

        with patch.multiple(kind, **{name: replacing(getattr(kind, name)) for name in names}):
            result = _result_of(call)
        assert not unsent
        return result

    def _line(self, case: str, result: object) -> str:
        parts = [type(result).__name__]
        if isinstance(result, jobs.Failure | jobs.Answer | jobs.Finished):
            parts += result
        elif isinstance(result, Exception | bool):
            parts.append(result)
        parts = [*parts, *self._seen]
        self._seen = []
        return f"{case}: {[_VARYING.sub('', str(part)) for part in parts]}\n"


def _run(operation: str, position: int = 0) -> jobs.Run:
    # MySQL may still have the transaction of a closed connection, so no name is used twice.
    step = uuid4().hex, "step", Kind.PREPARE, 1, 1, operation
    return jobs.Run(Command(*step, encode_plain(0), execution=1, position=position))


def _raise_copy(error: Exception, _execute) -> None:
    copy = type(error)(*error.args)
    vars(copy).update(vars(error))
    raise copy


def _result_of(call):
    try:
        return call()
    except Exception as error:  # noqa: BLE001 - it is the result
        return error


def record(file: Path, only: list[str]) -> None:
    postgres = PostgresServer(max_prepared_transactions="8", fsync="off")
    with file.open("w") as lines:
        for server, codes in ((postgres, SQLSTATES), (MysqlServer(), NUMBERS)):
            with server, Recorder(server.url) as recorder:
                lines.writelines(recorder.of_other_errors())
                for code in codes:
                    if not only or code in only:
                        lines.writelines(recorder.of_code(code))


if __name__ == "__main__":
    record(Path(sys.argv[1]), sys.argv[2:])
