"""PyMySQL's connection as a handler receives it."""

import re
import socket
import ssl
import sys
from collections import defaultdict
from typing import Any, Final

import pymysql
from pymysql.constants import CR, ER

from raytx.actors.runtime.databases.dialect import MYSQL
from raytx.actors.runtime.databases.mysql import errors
from raytx.actors.runtime.databases.mysql.statements import NOT_CODE, statements_in
from raytx.hazards.rules import Hazard
from raytx.lending.loan import HAS_RETURNED, Loan
from raytx.lending.silence.activity import Activity
from raytx.lending.silence.login_limit import LoginLimit

NAMED_LOCK: Final = "a lock from GET_LOCK would end before the flow commits: lock a row instead"
_REFUSED: Final = {
    errors.NOT_IN_XA: (
        "a handler must not end the transaction, which MySQL also does for BEGIN, LOCK TABLES, "
        "TRUNCATE and DDL, even in a procedure: return to keep the changes, raise to undo them"
    ),
    errors.TEMPORARY_TABLE: (
        "MySQL cannot prepare a transaction that uses a temporary table: use WITH instead"
    ),
}
_OTHER_LEVEL: Final = (
    "a step cannot change its isolation level to {}: set the service's transaction_isolation"
)
_TOO_LARGE: Final = "a statement exceeds the server's max_allowed_packet: split it, or raise that"
_DROPPED: Final = (
    "a handler closes `db`, as `with db:` does, and so discards its writes: leave `db` open, or "
    "call its commit() or rollback() first"
)
# The limits by the server's address.
_LOGIN_LIMITS: Final = defaultdict[tuple[object, ...], LoginLimit](LoginLimit)
_GETS_LOCK: Final = re.compile(rf"{NOT_CODE}|\b(get_lock)\s*\(", re.IGNORECASE)
_SETS_LEVEL: Final = re.compile(
    r"\s*set\b.*?transaction[\s_]+isolation(?:\s+level)?\W+(\w+(?:[-\s]+(?:\w*committed|read))?)",
    re.IGNORECASE | re.DOTALL,
)
_SETS_NEXT_LEVEL: Final = re.compile(r"set\s+transaction\s+isolation[\w\s]+", re.IGNORECASE)
_CALLS: Final = re.compile(r"call\b", re.IGNORECASE)


class BareDriver(pymysql.Connection):
    """A connection of raytx that no step uses, such as that of a callback."""

    def __init__(self, *, read_timeout: float | None = None, **options: Any) -> None:
        self.activity = Activity()
        address = tuple(options.get(name) for name in ("host", "port", "unix_socket"))
        # PyMySQL's `connect_timeout` does not cover the login.
        with _LOGIN_LIMITS[address].attempt() as limit_s:
            login_s = min(limit_s, read_timeout or limit_s)
            super().__init__(**options, read_timeout=login_s)
        vars(self)["_read_timeout"] = read_timeout

    def fileno(self) -> int:
        return int(vars(self)["_sock"].fileno())

    def _read_packet(self, *kind: Any) -> Any:
        with self.activity:
            return super()._read_packet(*kind)  # type: ignore[no-untyped-call]

    def _write_bytes(self, data: bytes) -> None:
        with self.activity:
            super()._write_bytes(data)  # type: ignore[misc]

    def _create_ssl_ctx(self, sslp: Any) -> Any:
        """PyMySQL would load the system's certificates even when it verifies nothing."""
        if not sslp:
            sslp = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            sslp.check_hostname = False
            sslp.verify_mode = ssl.CERT_NONE
        return super()._create_ssl_ctx(sslp)  # type: ignore[misc]


class MysqlDriver(BareDriver):
    """The handler's `db`, whose commits and rollbacks act on a savepoint.

    Attributes:
        loan: None unless a handler is running.
        mark: the savepoint of the latest commit, or of the step's start.
        is_orms: whether SQLAlchemy has borrowed the connection from the handler.
        writes: how many of the flow's statements have changed rows.
        has_changes: whether the handler has done so since `mark`.
        doom: the error with which the server has rolled the whole transaction back.
        packet_max: the server's `max_allowed_packet`.
        kept: what the ORMs have learned about the server.
    """

    raytx_dialect = MYSQL
    # The checks for writes outside a step know a lent connection by this attribute.
    borrower = None

    def __init__(self, **options: Any) -> None:
        self.loan: Loan | None = None
        self.doom: errors.MysqlError | None = None
        self.kept: dict[str, Any] = {}
        self.mark = ""
        self._is_set_up = False
        self.packet_max = sys.maxsize
        self.writes = 0
        self.is_orms = False
        self.has_changes = False
        self.is_waiting = False
        super().__init__(**options)
        self._is_set_up = True

    def query(self, sql: Any, unbuffered: bool = False) -> Any:  # noqa: FBT001, FBT002 - PyMySQL's signature
        if not self._is_set_up:
            return self.send(sql)
        loan = self.current()
        text = sql if isinstance(sql, str) else bytes(sql).decode("latin-1")
        statements = _checked_statements(loan, text)
        if len(statements) == 1 and _SETS_NEXT_LEVEL.fullmatch(statements[0]):
            # The step has this level already, but MySQL refuses the statement in a transaction.
            sql = "DO 0"
        encoded = sql.encode(self.encoding) if isinstance(sql, str) else sql
        if len(encoded) + 1 >= self.packet_max:
            # The server would close the connection, which looks like an outage.
            raise pymysql.OperationalError(ER.NET_PACKET_TOO_LARGE, _TOO_LARGE)
        count = self.send(encoded, unbuffered=unbuffered)
        self._note_write(count, is_call=any(map(_CALLS.match, statements)))
        return count

    def next_result(self, unbuffered: bool = False) -> int:  # noqa: FBT001, FBT002 - PyMySQL's signature
        count = super().next_result(unbuffered)
        self._note_write(count)
        return count

    def send(self, sql: Any, *, unbuffered: bool = False) -> Any:
        """Send a statement without any check."""
        self.is_waiting = True
        try:
            return super().query(sql, unbuffered)
        finally:
            self.is_waiting = False

    def send_together(self, commands: list[tuple[int, str]]) -> list[Any]:
        """Send short commands in one write, and return their results or raise the first error.

        The server runs them in order, even after an error.
        """
        own: Any = self
        if not self.open:
            raise pymysql.InterfaceError(0, "")
        self.drain()
        bodies = (bytes([kind]) + text.encode(self.encoding) for kind, text in commands)
        results = list[Any]()
        failures = []
        self.is_waiting = True
        try:
            own._write_bytes(b"".join(len(one).to_bytes(4, "little") + one for one in bodies))  # noqa: SLF001 - PyMySQL waits for each answer
            while self.open and len(results) < len(commands):
                own._next_seq_id = 1  # noqa: SLF001
                try:
                    own._read_query_result()  # noqa: SLF001
                    self.drain()
                except pymysql.Error as error:
                    failures.append(error)
                results.append(self.result)
        finally:
            self.is_waiting = False
        if failures:
            raise failures[0]
        return results

    def drain(self) -> None:
        """Read the rest of the latest statement's results, which may end with an error."""
        while self.open and (result := self.result):
            if result.unbuffered_active:
                result._finish_unbuffered_query()  # noqa: SLF001 - PyMySQL has no public way
            if not result.has_next:
                return
            self.next_result()

    @property
    def result(self) -> Any:
        return vars(self)["_result"]

    def current(self) -> Loan:
        if self.loan is None:
            raise RuntimeError(HAS_RETURNED)
        return self.loan

    def commit(self) -> None:
        mark = "raytx_orm_commit" if self.is_orms else "raytx_commit"
        self.query(f"SAVEPOINT {mark}")
        self.mark = mark
        self.has_changes = False

    def begin(self) -> None:
        """As in MySQL, this commits the earlier statements."""
        self.commit()

    def rollback(self) -> None:
        if self.loan and self.open and not self.doom:
            self.query(f"ROLLBACK TO {self.mark}")
            self.has_changes = False

    def close(self) -> None:
        if self.loan and self.has_changes and not (self.is_orms or sys.exception()):
            self.loan.meet(Hazard.DROPPED_WRITE, _DROPPED)
        self.rollback()

    def disconnect(self) -> None:
        if self.open:
            super().close()

    def autocommit(self, value: Any) -> None:
        if not self._is_set_up:
            super().autocommit(value)
        elif value:
            self.current().refuse("a step cannot switch autocommit on: call commit() instead")

    def connect(self, sock: Any = None) -> None:
        if self._is_set_up:
            # After `ping(reconnect=True)`, the handler's next statements would commit at once.
            raise pymysql.OperationalError(CR.CR_SERVER_GONE_ERROR, "a step cannot reconnect")
        super().connect(self._open_socket() if self.unix_socket else sock)

    def _open_socket(self) -> socket.socket:
        """PyMySQL would leave a Unix socket open if it cannot connect."""
        opened = socket.socket(socket.AF_UNIX)
        opened.settimeout(self.connect_timeout)
        try:
            opened.connect(str(self.unix_socket))
        except OSError as error:
            opened.close()
            raise pymysql.OperationalError(CR.CR_CONNECTION_ERROR, str(error)) from None
        # The login may then send its password without a key.
        vars(self)["_secure"] = True
        return opened

    def _read_packet(self, *kind: Any) -> Any:
        """An error may follow streamed rows or a procedure's results, long after `query`."""
        try:
            return super()._read_packet(*kind)
        except pymysql.Error as error:
            if errors.number_of(error) in errors.ENDS_SESSION:
                self.disconnect()
            if self.loan:
                self._note_error(self.loan, error)
            raise

    def _note_write(self, count: int, *, is_call: bool = False) -> None:
        if self.loan and (is_call or (count and self.result.description is None)):
            self.writes += 1
            self.has_changes = True

    def _note_error(self, loan: Loan, error: pymysql.Error) -> None:
        """Fail the step after an error that the handler must not get over by catching it."""
        found = errors.classified(error)
        number = errors.number_of(error)
        if isinstance(found, errors.RolledBack):
            loan.failure = self.doom = self.doom or found
        elif number == errors.INTERRUPTED:
            loan.failure = loan.failure or found
        elif number in _REFUSED:
            loan.refuse(_REFUSED[number])


def check_level(loan: Loan, level: str) -> None:
    level = re.sub(r"[-\s]+", " ", level.lower())
    if level != loan.isolation and not loan.is_query:
        loan.refuse(_OTHER_LEVEL.format(level.upper()))


def _checked_statements(loan: Loan, text: str) -> list[str]:
    """Return the statements in a text, or none if it lacks the words that need attention."""
    lower = text.lower()
    if "get_lock" in lower and any(_GETS_LOCK.findall(text)):
        loan.refuse(NAMED_LOCK)
    if not ("isolation" in lower or "call" in lower):
        return []
    statements = statements_in(text)
    # MySQL would accept a level for the session, but apply it only to later transactions.
    for found in filter(None, map(_SETS_LEVEL.match, statements)):
        check_level(loan, found[1])
    return statements
