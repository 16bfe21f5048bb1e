"""A pytest plugin that records the tests in SQLAlchemy's source."""

import re
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

import pytest
from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import close_all_sessions

from orm_suites.recorder import IS_IN_STEP, REFUSALS, Recorder
from raytx import DatabaseService, Refused

recorder = Recorder(pytest.skip.Exception)


def pytest_collection_finish():
    from sqlalchemy.testing import config  # noqa: PLC0415 - needs SQLAlchemy's own plugin

    class Suite(DatabaseService):
        name = "suite"
        transaction_isolation = "READ COMMITTED"
        commits_last = False
        engine = config.db
        refusals = REFUSALS

        def transact_run(self, db: Connection, number: int) -> Refused | None:
            return recorder.handle()

    event.listen(Engine, "before_cursor_execute", note_statement)
    recorder.start(Suite())


def pytest_sessionfinish():
    recorder.stop()


def pytest_pyfunc_call(pyfuncitem):
    from sqlalchemy.testing import asyncio  # noqa: PLC0415 - needs SQLAlchemy's own plugin

    fixtures = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    connections = {name: one for name, one in fixtures.items() if isinstance(one, Connection)}
    begun = {name for name, one in connections.items() if one.in_transaction()}
    for connection in connections.values():
        asyncio._maybe_async(connection.commit)

    def body():
        # The test is already in a greenlet, and must not move to another event loop.
        with patch.object(asyncio, "ENABLE_ASYNCIO", new=False), ExitStack() as stack:
            for name, connection in connections.items():
                fixtures[name] = stack.enter_context(connection.engine.connect())
                if name in begun:
                    fixtures[name].begin()
            stack.callback(close_all_sessions)
            pyfuncitem.obj(**fixtures)

    # The names of classes end with the driver and the server's version.
    test = re.sub(r"^test/|_postgresql\+\w+", "", pyfuncitem.nodeid)
    recorder.record(test, body if IS_IN_STEP else partial(asyncio._maybe_async, body))
    return True


def note_statement(connection, *_):
    if not connection.invalidated and hasattr(connection.connection, "borrower"):
        recorder.has_joined = True
