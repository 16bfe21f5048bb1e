"""A temporary PostgreSQL database with one service's tables, for the contract check."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from copy import copy
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from raytx.actors.runtime.databases.attributes import has_engine
from raytx.actors.runtime.databases.connector import Connector, has_url
from raytx.actors.runtime.databases.postgres.connection import link_to
from raytx.actors.runtime.databases.postgres.engines import link_opener, usable_engine
from raytx.actors.runtime.databases.postgres.requirements import check_database
from raytx.lending.loan import Loan, SentStatement
from raytx.orchestrator.errors import DefiniteError, config_error
from raytx.orchestrator.storage.postgres.url import DatabaseUrl
from raytx.testing.databases.escaped_writes import redirected, table_digests
from raytx.testing.databases.scratch_database import filled_database
from raytx.testing.databases.table_contents import TableReader

_COLUMNS = """
SELECT c.oid::regclass, c.oid::regclass, attname, quote_ident(attname), (attnum = ANY(indkey))::int
FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
    LEFT JOIN pg_index ON indrelid = c.oid AND indisprimary
WHERE relkind = 'r' AND c.oid >= 16384 AND relpersistence <> 't' AND relname !~ '^raytx_'
    AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""


class PostgresScratch:
    """See `Scratch`."""

    def __init__(self, service: Any, options: Mapping[str, Any]) -> None:
        self._options = _with_own_settings(service, options)
        self.name = options["dbname"]
        self.settings = _with_scratch_database(service, self._options)
        self._observer = link_to(self._options)

    def check(self) -> None:
        with self.confining():
            check_database(self.settings)
            with closing(link_opener(Connector(self.settings))()) as link:
                if link.rows("SELECT current_database()") != [[self.name]]:
                    problem = (
                        "its `engine` cannot be led to a scratch database: test with a plain one"
                    )
                    raise config_error(f"service {self.settings.name!r}: {problem}", "engine")

    def confining(self) -> AbstractContextManager[None]:
        return redirected(self._options)

    def digests(self) -> dict[str, str] | None:
        return table_digests(self._observer)

    def reader(self) -> TableReader:
        return TableReader(self._observer, _COLUMNS)

    def observing(self, loan: Loan, before: Callable[[str], None]) -> AbstractContextManager[Any]:
        def observe(_loan: Loan, statement: SentStatement, send: Callable[[], Any]) -> Any:
            before(statement.text)
            return send()

        loan.observers.append(observe)
        return nullcontext()

    def close(self) -> None:
        self._observer.close()


@contextmanager
def postgres_scratch(service: Any, server: DatabaseUrl, schema: Path) -> Iterator[PostgresScratch]:
    with filled_database(server, schema) as name:
        options = conninfo_to_dict(server.conninfo) | server.secrets() | {"dbname": name}
        with closing(PostgresScratch(service, options)) as scratch:
            yield scratch


def _with_own_settings(service: Any, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the settings from the service's address, such as a search path, if they work here."""
    # A function for the URL may fetch a secret.
    if callable(service.url):
        return options
    with suppress(DefiniteError, KeyError, psycopg.OperationalError):
        own = {**options, "options": service.connection_options()["options"]}
        with closing(link_to(own)) as link:
            if link.rows("SELECT current_schema()") != [[""]]:
                return own
    return options


def _with_scratch_database(service: Any, options: Mapping[str, Any]) -> Any:
    settings = copy(service)
    vars(settings).update(url="scratch", connection_options=lambda: options)
    with suppress(DefiniteError):
        if has_engine(service):
            its = usable_engine(service).url
            if not has_url(service):
                vars(settings)["url"] = None
                return settings
            own = service.connection_options()
            roles = {its.username, own.get("user")} - {None}
            if its.database not in (own.get("dbname"), None) or len(roles) > 1:
                # That engine is for another database or role, so it does not join the steps.
                vars(settings)["engine"] = None
    return settings
