r"""Connections to a deployment's database, and the encoding of values.

PostgreSQL's text type cannot hold the character \0, which a key or a message may contain. \0 is
therefore stored as \1\1, and \1 as \1\2. This encoding preserves the sort order.

raytx's sessions turn `synchronous_commit` on, unless it is `remote_apply`, so that a confirmed
commit is durable. They also disable `idle_session_timeout` and `transaction_timeout`. raytx needs
neither an extension nor a superuser.

raytx sets parameters and prepares statements for a whole session. Behind PgBouncer in transaction
or statement mode, raytx would lose that session state, and other programs would inherit it. A
pooler does not report its mode to ordinary clients, so this module opens two connections and
compares their server processes.
"""

import os
import re
import select
import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import lru_cache, partial
from itertools import count
from typing import Any, Final, NamedTuple

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import Dumper, Loader
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import Format
from psycopg.rows import tuple_row

from raytx.errors import DefiniteError, ErrorCode, RaytxError, unreachable_error
from raytx.lending.drivers.driver_errors import PASSING
from raytx.lending.drivers.driver_errors import may_pass as may_pass
from raytx.lending.link import Link, PsycopgLink
from raytx.lending.silence.activity import Activity, follow_psycopg
from raytx.lending.silence.routes import POSTGRES_LOGIN, PostgresRoute
from raytx.lending.silence.watcher import Watch
from raytx.storage.postgres.session_marks import OwnMark
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.tables import Columns, Rows, Sql, SqlQuery
from raytx.telemetry.event_log import silence_reporter

# These defaults detect a vanished server within seconds. The URL can override them.
_DEFAULTS: Final = {
    "connect_timeout": os.environ.get("PGCONNECT_TIMEOUT", "3"),
    "target_session_attrs": "read-write",
    "tcp_user_timeout": "5000",
    "keepalives_idle": "2",
    "keepalives_interval": "1",
    "keepalives_count": "3",
}
# These session settings override those of the server, the database and the role.
_SESSION: Final = """
SET search_path = "{schema}";
SET default_transaction_isolation = 'read committed';
SET statement_timeout = 0;
SET lock_timeout = 0;
SET jit = off;
SET client_min_messages = warning;
SET idle_in_transaction_session_timeout = '10s';
SET tcp_keepalives_idle = 2;
SET tcp_keepalives_interval = 1;
SET tcp_keepalives_count = 5;
-- The second exists since PostgreSQL 17
SELECT set_config(name, '0', false)
FROM unnest('{{idle_session_timeout, transaction_timeout}}'::text[]) name
WHERE current_setting(name, true) IS NOT NULL;
SELECT set_config('synchronous_commit', 'on', false)
WHERE current_setting('synchronous_commit') <> 'remote_apply'
"""
# Errors that only a successor can get past: a bad value, which is dropped with its write, and a
# missing schema, table or function, which an opening recreates or reports as damage.
_FOR_SUCCESSOR: Final = ("22", "3F000", "42P01", "42883")
_OIDS: Final = {"bigint": 20, "bytea": 17, "text": 25}
_ESCAPED = re.compile("\1([\1\2])")
_pack_header = struct.Struct(">5i").pack
_pack_length = struct.Struct(">i").pack
_pack_bigint = partial(struct.Struct(">iq").pack, 8)

# Check several times, because in a busy pool two clients may keep their server processes for a few
# statements by chance.
ROUNDS: Final = 4
# Limit the wait, because a full pool in session mode leaves the second connection waiting.
WAIT_MS_MAX: Final = 500
# The SET makes a proxy such as RDS Proxy pin the session, as raytx's own settings would, and is
# rolled back afterwards. The RESET is needed because PgBouncer leaves a client's application_name
# in place for the next client that sets no name.
_ASK: Final = (
    b"SELECT pg_backend_pid(); BEGIN; SET search_path = ''; ROLLBACK; RESET application_name"
)

# libpq gives a refused login no SQLSTATE. These are the words of PostgreSQL and of common poolers.
NO_ROOM: Final = re.compile(
    r"too many (clients|connections)|connection slots are reserved|no more connections allowed"
    r"|client connections exceeded|query_wait_timeout|max ?client",
    re.IGNORECASE,
)
HOLDERS_SHOWN_MAX: Final = 8
_HOLDERS: Final = """
SELECT count(*), CASE
    WHEN application_name ~ '^raytx(:|/service$|/watch/)' THEN 'raytx''s database services'
    WHEN application_name = 'raytx/reader' THEN 'raytx''s clients, commands and readers'
    WHEN application_name ~ '^raytx/' THEN 'raytx''s instances'
    WHEN application_name = '' THEN 'unnamed programs of role ' || usename
    ELSE quote_literal(application_name) END
FROM pg_stat_activity
WHERE datid IS NOT NULL AND usesysid IS NOT NULL
    AND coalesce(backend_type, 'client backend') = 'client backend' AND {under_limit}
GROUP BY 2 ORDER BY 1 DESC, 2 LIMIT {shown}"""
_UNDER_LIMIT: Final = {
    "for role": "usename = session_user",
    "for database": "datname = current_database()",
}
_UNKNOWN_HOLDERS: Final = (
    "raytx's instances and clients, whose sessions are named raytx..., share them with your other "
    "programs. To see who holds them, run this on an open connection: SELECT usename, "
    "application_name, count(*) FROM pg_stat_activity GROUP BY 1, 2"
)
_REMEDY: Final = "Close some of them, or raise the limit; `raytx doctor` says how many raytx needs"

LOGIN: Final = f"SELECT {POSTGRES_LOGIN}"
_ADDRESS: Final = ("host", "hostaddr", "port", "dbname", "user", "service")


class PostgresSql(Sql):
    def rows_in(self, query: str, values: Sequence[str] | Sequence[bytes]) -> list[Columns]:
        return self.rows(*any_of(query, values)[:2]) if values else []


class PostgresConnection(PostgresSql):
    """One connection in autocommit mode; every method may raise `psycopg.Error`.

    `role` appears in `pg_stat_activity`. `options` are libpq's, and override the URL.
    """

    def __init__(self, url: DatabaseUrl, role: str, **options: str) -> None:
        def current_options() -> dict[str, Any]:
            return with_defaults(role, conninfo_to_dict(url.conninfo) | url.secrets() | options)

        self.driver, chosen = connect(role, current_options())
        try:
            watch = start_watch(self.driver, chosen, current_options)
            refuse_shared_session(self.driver, chosen)
            self._cursor = self._new_cursor()
            watch.identify(self.first_row(f"{LOGIN}; {_SESSION.format(schema=url.schema)}"))
        except BaseException:
            self.close()
            raise

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        return _rows_of(_execute(self._cursor, query, values))

    def together(self, *queries: SqlQuery) -> list[Rows]:
        sent = {
            index: any_of(query.text, query.values) if query.is_in else query
            for index, query in enumerate(queries)
            if query.values or not query.is_in
        }
        # The system's libpq may be older than 14.
        if len(sent) <= 1 or not psycopg.Pipeline.is_supported():
            return super().together(*queries)
        found = dict(zip(sent, self._pipeline(list(sent.values())), strict=True))
        return [found.get(index, []) for index in range(len(queries))]

    def script(self, statements: str) -> None:
        self._cursor.execute((OwnMark.text + statements).encode(), prepare=False)

    def first_row(self, statements: str) -> Columns:
        """Run statements as `script` does, and return the only row of the first query."""
        (row,) = self.script_rows(statements)[0]
        return row

    def script_rows(self, statements: str) -> list[Rows]:
        """Run statements as `script` does, and return each query's rows, with text as stored."""
        self.script(statements)
        found = []
        while True:
            if self._cursor.rownumber is not None:
                found.append(self._cursor.fetchall())
            if not self._cursor.nextset():
                return found

    def close(self) -> None:
        self.driver.close()

    def _pipeline(self, queries: Sequence[SqlQuery]) -> list[Rows]:
        cursors = [self._new_cursor() for _ in queries]
        errors = []
        # Keep only the first error. If that left the block, psycopg would log the later ones.
        try:
            with self.driver.pipeline():
                try:
                    for cursor, query in zip(cursors, queries, strict=True):
                        _execute(cursor, query.text, query.values)
                except psycopg.Error as error:
                    errors.append(error)
        except psycopg.Error as error:
            errors.append(error)
        if errors:
            raise errors[0]
        return [_rows_of(cursor) for cursor in cursors]

    def _new_cursor(self) -> psycopg.RawCursor[Columns]:
        cursor = psycopg.RawCursor(self.driver, row_factory=tuple_row)
        cursor.adapters.register_loader("text", _TextLoader)
        cursor.adapters.register_dumper(Array, _ArrayDumper)
        return cursor


def any_of(query: str, values: Sequence[str] | Sequence[bytes], rest: str = "") -> SqlQuery:
    """Complete a query that ends in `IN`, with the same text for any number of values."""
    kind = "bytea" if values and not isinstance(values[0], str) else "text"
    return SqlQuery(f"{query.removesuffix('IN')} = ANY(?::{kind}[]){rest}", [array(kind, values)])


def connect(
    role: str, options: Mapping[str, Any]
) -> tuple[psycopg.Connection[Any], dict[str, Any]]:
    """Open a connection in autocommit mode, and return it with all the options that it has."""
    chosen = with_defaults(role, options)
    return psycopg.connect(autocommit=True, **chosen), chosen


def with_defaults(role: str, options: Mapping[str, Any]) -> dict[str, Any]:
    return {"application_name": f"raytx/{role}", **_DEFAULTS, **options, "client_encoding": "UTF8"}


class Array(NamedTuple):
    """An array in PostgreSQL's binary format; the statement must specify its type."""

    data: bytes


def array(kind: str, values: Sequence[Any]) -> Array:
    """Encode values of type "bigint", "bytea" or "text".

    This is faster than psycopg's list encoding, which runs Python code several times per element.
    """
    # The fields: dimensions, has nulls, element type, length, and first index.
    header = _pack_header(1, 0, _OIDS[kind], len(values), 1)
    if kind == "bigint":
        return Array(header + b"".join(map(_pack_bigint, values)))
    if kind == "text":
        joined = "".join(values)
        texts = map(_escape, values) if "\0" in joined or "\1" in joined else values
        values = list(map(str.encode, texts))
    parts = [header] * (2 * len(values) + 1)
    parts[1::2] = map(_pack_length, map(len, values))
    parts[2::2] = values
    return Array(b"".join(parts))


def is_rejection(error: psycopg.Error) -> bool:
    """Whether the server will reject the statement until an administrator changes something."""
    return error.sqlstate is not None and not error.sqlstate.startswith(PASSING + _FOR_SUCCESSOR)


def describe(error: psycopg.Error) -> str:
    """Describe an error in one line, without the statement's values."""
    text = error.diag.message_primary or str(error).strip().partition("\n")[0]
    if not error.sqlstate and "timeout expired" in text:
        text += " (if logins are only slow, raise connect_timeout in the URL, or PGCONNECT_TIMEOUT)"
    return text


def user_error(
    url: DatabaseUrl, error: psycopg.Error, session: psycopg.Connection[Any] | None = None
) -> RaytxError:
    """`session` is another connection to the server, on which the error can be looked into."""
    if lacks_room(error):
        refusal = describe(error)
        return unreachable_error(f"{url.text}: {refusal}; {explain_full_server(refusal, session)}")
    if may_pass(error):
        remedy = error.diag.message_hint or "check the server, the URL and the password"
        return unreachable_error(f"{url.text}: {describe(error)}; {remedy}")
    return DefiniteError(ErrorCode.DATA_DIR, f"{url.text}: {describe(error)}")


def damaged(name: str, reason: str) -> DefiniteError:
    """Build the E_STORE_REFUSED error for tables that are damaged, lost or replaced."""
    return DefiniteError(
        ErrorCode.STORE_REFUSED,
        f"{name}: {reason}; restore the newest copy of the whole schema, never a part of it",
    )


class _ArrayDumper(Dumper):
    format = Format.BINARY

    def dump(self, obj: Array) -> bytes:
        return obj.data


class _TextLoader(Loader):
    format = Format.BINARY

    def load(self, data: Buffer) -> str:
        text = str(data, "utf-8")
        return _ESCAPED.sub(lambda found: chr(ord(found[1]) - 1), text) if "\1" in text else text


def _execute(
    cursor: psycopg.RawCursor[Columns], query: str, values: Sequence[Any]
) -> psycopg.RawCursor[Columns]:
    escaped = [_escape(value) if isinstance(value, str) else value for value in values]
    prepare = None if values and not query.startswith("DECLARE") else False
    # In a query without values, a "?" is no placeholder. It may be part of a name or a pattern.
    text = _numbered(query) if values else query.encode()
    return cursor.execute(OwnMark.text.encode() + text, escaped, binary=True, prepare=prepare)


def _rows_of(cursor: psycopg.RawCursor[Columns]) -> Rows:
    return [] if cursor.rownumber is None else cursor.fetchall()


def _escape(text: str) -> str:
    return text.replace("\1", "\1\2").replace("\0", "\1\1")


@lru_cache(maxsize=512)
def _numbered(query: str) -> bytes:
    numbers = count(1)
    return re.sub(r"\?", lambda _: f"${next(numbers)}", query).encode()


def refuse_shared_session(driver: psycopg.Connection[Any], options: Mapping[str, Any]) -> None:
    """Raise `psycopg.NotSupportedError` if a new connection shares its server session.

    Call this function in autocommit mode, before changing any of the connection's settings, and
    pass the options that the connection was opened with.
    """
    info = driver.info
    # A pooler announces a made-up process id, because it has to receive cancel requests itself.
    if (process := _process_of(driver)) == info.backend_pid:
        return
    same_pooler = {"host": info.host, "hostaddr": info.hostaddr, "port": info.port}
    options = {**options, **same_pooler, "target_session_attrs": "any"}
    with closing(psycopg.connect(**options)) as other:
        if _is_shared(driver, process, other):
            raise psycopg.NotSupportedError(
                "this is a connection pooler in transaction or statement mode, such as PgBouncer "
                "with pool_mode = transaction, and raytx needs sessions of its own: connect to "
                "PostgreSQL directly, or to a pool with pool_mode = session"
            )
    driver.execute(
        "SELECT set_config('application_name', %s, false)", [options["application_name"]]
    )


def _is_shared(
    driver: psycopg.Connection[Any], process: int, other: psycopg.Connection[Any]
) -> bool:
    """Whether the first connection's server process changes, or also serves the second one."""
    answer = select.poll()
    answer.register(other, select.POLLIN)
    for _ in range(ROUNDS):
        other.pgconn.send_query(OwnMark.text.encode() + _ASK)
        answer.poll(WAIT_MS_MAX)
        # Check twice, in case the pool alternates between two sessions.
        if _process_of(driver) != process or _process_of(driver) != process:
            return True
        # A shared pool serves its clients in order, so it would have served the second connection
        # by now.
        if not answer.poll(0):
            return False
        first, *_rest = iter(other.pgconn.get_result, None)
        if first.ntuples and first.get_value(0, 0) == b"%d" % process:
            return True
    return False


def _process_of(driver: psycopg.Connection[Any]) -> int:
    ((process,),) = driver.execute(OwnMark.text.encode() + _ASK, prepare=False)
    return int(process)


def lacks_room(error: psycopg.Error) -> bool:
    """Whether a login has failed because the server, or its pooler, has too many connections."""
    if error.sqlstate == "53300":
        return True
    return isinstance(error, psycopg.OperationalError) and bool(NO_ROOM.search(str(error)))


def explain_full_server(refusal: str, session: psycopg.Connection | None = None) -> str:
    """Say who holds the connections. Only an open `session` at that server can count them."""
    holders = _count_holders(refusal, session) if session else ""
    return f"no connection is free: {holders or _UNKNOWN_HOLDERS}. {_REMEDY}"


def _count_holders(refusal: str, session: psycopg.Connection) -> str:
    under_limit = next((sql for words, sql in _UNDER_LIMIT.items() if words in refusal), "true")
    query = _HOLDERS.format(under_limit=under_limit, shown=HOLDERS_SHOWN_MAX)
    with suppress(psycopg.Error), session.transaction():
        rows = session.execute(query.encode()).fetchall()
        return "they are held by " + ", ".join(f"{name} ({count})" for count, name in rows)
    return ""


def start_watch(
    driver: psycopg.Connection[Any],
    options: Mapping[str, Any],
    current_options: Callable[[], Mapping[str, Any]],
) -> Watch:
    """Watch a connection that was opened with `options`. A later one may need a newer password."""

    def connect() -> Link:
        named: dict[str, Any] = {**current_options(), "application_name": "raytx/inquiry"}
        return _marked_link(psycopg.connect(autocommit=True, **named))

    activity = Activity()
    follow_psycopg(driver, activity)
    key = tuple(str(options.get(name)) for name in _ADDRESS)
    route = PostgresRoute(key, connect, silence_reporter())
    return Watch(driver.fileno(), driver.pgconn.backend_pid, activity, route)


def watched_link(
    driver: psycopg.Connection[Any],
    options: Mapping[str, Any],
    current_options: Callable[[], Mapping[str, Any]],
) -> Link:
    """Like `start_watch`, but also identify the session. A failure closes the connection."""
    try:
        watch = start_watch(driver, options, current_options)
        link = _marked_link(driver)
        watch.identify(link.rows(LOGIN)[0])
    except BaseException:
        driver.close()
        raise
    return link


def _marked_link(driver: psycopg.Connection[Any]) -> Link:
    link = PsycopgLink(driver)
    link.begin_statements_with(OwnMark.text)
    return link
