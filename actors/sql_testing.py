"""Tests of a `SqlService`: drive it on a database, in a transaction that is never committed."""

# ruff: noqa: PLC0415 - psycopg is an extra

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Self

from raytx.actors.runtime.query import find_query
from raytx.actors.service import NotYet, Refused, Service
from raytx.actors.sql_service import SqlService
from raytx.actors.testing import ServiceBench
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.postgres.url import find_url
from raytx.orchestrator.values.codec import encode_plain

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raytx.orchestrator.runtime.participant import ServiceAudit


class SqlServiceBench(ServiceBench):
    """A `ServiceBench` on the app's tables; the end of a `with` block undoes all that was written.

    Handlers have the savepoints, timeouts and settings of a deployment. The ledger is in memory.

    Args:
        service: the service to test.
        url: of a database, `postgresql://...`; raytx creates nothing in it.

    Attributes:
        db: the handlers' connection; tests may create, write and read tables with it.

    Raises:
        DefiniteError: E_CONFIG, E_DATA_DIR, an argument is wrong.
        IndefiniteError: E_UNREACHABLE.
    """

    def __init__(self, service: SqlService, url: str) -> None:
        from raytx.orchestrator.storage.postgres.app_transaction import Timeouts, begin_test

        super().__init__(service)
        found = find_url(url)
        if found is None:
            raise DefiniteError(ErrorCode.CONFIG, "url: name a database, postgresql://...")
        timeouts = Timeouts(service.lock_timeout_ms, service.statement_timeout_ms)
        self._transaction = begin_test(found, timeouts)
        self.db = self._transaction.connection.driver

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Undo all that was written, and close the connection."""
        self._transaction.rollback()
        self.db.close()

    def query(self, name: str, request: Any) -> Any:
        """See `ServiceBench`; a query that writes raises psycopg's error."""
        query = find_query(self.service.bound_queries, self.service.name, name)
        return self._read(query.ask, query.read_request(encode_plain(request)))[0]

    def audit(self, **options: Any) -> ServiceAudit:
        """Run the service's own audit over its tables and the ledger."""
        rows = iter([self.rows[key] for key in sorted(self.rows)])
        found: ServiceAudit = self._read(partial(self.service.audit, **options), rows)
        return found

    def _check(self, service: Service) -> None:
        if not isinstance(service, SqlService):
            raise DefiniteError(
                ErrorCode.CONFIG, f"service: {service!r} is no SqlService: use ServiceBench"
            )

    def _run(self, transaction: str, name: str, request: Any, state: str) -> Any:
        with self._savepoint():
            result = super()._run(transaction, name, request, state)
            if not isinstance(result, Refused | NotYet):
                self._transaction.keep()
            return result

    def _finish(self, transaction: str, name: str, state: str) -> Refused | None:
        with self._savepoint():
            refused = super()._finish(transaction, name, state)
            self._transaction.keep()
            return refused

    def _call(self, handler: Any, *arguments: Any) -> Any:
        return self._transaction.call(handler, *arguments)

    def _read(self, read: Callable[..., Any], argument: Any) -> Any:
        with self._savepoint():
            self.db.execute("SET TRANSACTION READ ONLY")
            return self._call(read, argument)

    @contextmanager
    def _savepoint(self) -> Iterator[None]:
        """Keep what the test has written, and undo what the block does not keep."""
        rows = dict(self.rows)
        try:
            self._transaction.reread_constraints()
            self._transaction.keep()
            yield
        except BaseException:
            self.rows = rows
            raise
        finally:
            self._transaction.undo()
