"""Lends a step's MySQL connection to SQLAlchemy, as the only connection of an engine."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine, NullPool, create_engine, event
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session

from raytx.actors.runtime.databases.adapters.orm_objects import load_objects
from raytx.actors.runtime.databases.mysql.driver import MysqlDriver, check_level
from raytx.actors.runtime.databases.port import Handler
from raytx.actors.runtime.handlers.operation import Refused

_SECOND: Final = "on MySQL, a step has only one connection: pass `db` to this code"
_ENDED: Final = (
    "a session with bind=db.connection() has rolled back the transaction of `db` too: use "
    '`with db.begin_nested():`, or give that session join_transaction_mode="create_savepoint"'
)

UNDONE_COMMIT: Final = (
    "a rollback of `db` has undone the commit of a second session, because a step on MySQL has "
    "only one connection: commit or roll back `db` before you use that session"
)
_CURRENT: Final = ContextVar["SecondSessions | None"]("raytx_second_sessions", default=None)


def lend_to_sqlalchemy(kind: Any, db: MysqlDriver, handler: Handler) -> Any:
    mark = db.mark
    had_changes = db.has_changes
    try:
        with _engine_of(db).connect() as connection:
            is_plain = issubclass(kind, Connection)
            own = (
                connection if is_plain else kind(connection, join_transaction_mode="control_fully")
            )
            with closing(own):
                others = SecondSessions(db, own)
                with others.watching():
                    result = handler(own)
                if others.has_undone_commit and not isinstance(result, Refused):
                    db.current().refuse(UNDONE_COMMIT)
                if not (isinstance(result, Refused) or connection.closed):
                    vars(own)["expire_on_commit"] = False
                    own.commit()
                    load_objects(result)
                return result
    except InvalidRequestError as error:
        if "transaction is inactive" in str(error):
            db.current().refuse(_ENDED)
        raise
    finally:
        db.mark = mark
        db.has_changes = had_changes
        db.is_orms = False


def _engine_of(db: MysqlDriver) -> Engine:
    """An engine holds the cache of compiled statements, and what it has learned of its server."""
    if "engine" not in db.kept:
        db.kept["engine"] = create_engine(
            "mysql+pymysql://",
            creator=partial(_only_connection, db),
            poolclass=NullPool,
            pool_reset_on_return=None,
            hide_parameters=True,
        )
        # SQLAlchemy would follow each change of the level with a COMMIT.
        vars(db.kept["engine"].dialect).update(
            set_isolation_level=lambda _, level: _keep_level(db, level),
            reset_isolation_level=lambda _: None,
        )
    engine: Engine = db.kept["engine"]
    return engine


def _keep_level(db: MysqlDriver, level: str) -> None:
    db.autocommit(level == "AUTOCOMMIT")
    check_level(db.current(), level)


def _only_connection(db: MysqlDriver) -> MysqlDriver:
    if db.is_orms:
        db.current().refuse(_SECOND)
    db.is_orms = True
    # SQLAlchemy's rollbacks must spare what a calling handler has written.
    db.commit()
    return db


class SecondSessions:
    """Notices when a rollback of a handler's `Session` undoes what a second session has committed.

    Without raytx, `Session(db.get_bind())` has a connection of its own. In a step on MySQL, it
    shares the transaction of `db`, as `Session(db.connection())` does everywhere.
    """

    def __init__(self, db: MysqlDriver, own: Session | Connection) -> None:
        self.has_undone_commit = False
        self._db = db
        self._own = own
        # Whether the app has last asked for the connection, rather than for the engine.
        self._means_to_share = False
        self._writes_before: dict[Session, int] = {}
        # The transaction and the savepoints of `own` that were open at a second session's commit.
        self._enclosing: set[object] = set()

    @contextmanager
    def watching(self) -> Iterator[None]:
        if not isinstance(self._own, Session):
            yield
            return
        vars(self._own).update(get_bind=self._get_bind, connection=self._connection)
        token = _CURRENT.set(self)
        try:
            yield
        finally:
            _CURRENT.reset(token)
            del vars(self._own)["get_bind"], vars(self._own)["connection"]

    def note_begin(self, session: Session) -> None:
        own: Any = self._own
        if session is not own and session.bind is own.bind and not self._means_to_share:
            self._writes_before.setdefault(session, self._db.writes)

    def note_commit(self, session: Session) -> None:
        own: Any = self._own
        transaction = own.get_nested_transaction() or own.get_transaction()
        if session is own:
            self._enclosing.discard(transaction)
        elif session in self._writes_before and not session.in_nested_transaction():
            has_written = self._writes_before[session] < self._db.writes
            while transaction and has_written and own.bind.in_transaction():
                self._enclosing.add(transaction)
                transaction = transaction.parent

    def note_end(self, session: Session, transaction: Any) -> None:
        if transaction.parent is None:
            self._writes_before.pop(session, None)
        # The inner transaction of a flush has no commit of its own.
        if transaction.parent is None or transaction.nested:
            self.has_undone_commit |= transaction in self._enclosing

    def _get_bind(self, *values: Any, **options: Any) -> Any:
        own: Any = self._own
        # SQLAlchemy's own calls have arguments.
        self._means_to_share &= bool(values or options)
        return type(own).get_bind(own, *values, **options)

    def _connection(self, *values: Any, **options: Any) -> Any:
        own: Any = self._own
        found = type(own).connection(own, *values, **options)
        self._means_to_share = True
        return found


@event.listens_for(Session, "after_begin")
def _on_begin(session: Session, *_: object) -> None:
    if current := _CURRENT.get():
        current.note_begin(session)


@event.listens_for(Session, "after_commit")
def _on_commit(session: Session) -> None:
    if current := _CURRENT.get():
        current.note_commit(session)


@event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: object) -> None:
    if current := _CURRENT.get():
        current.note_end(session, transaction)
