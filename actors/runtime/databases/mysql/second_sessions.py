"""Notices when a rollback of a handler's `Session` undoes what a second session has committed.

Without raytx, `Session(db.get_bind())` has a connection of its own. In a step on MySQL, it shares
the transaction of `db`, as `Session(db.connection())` does everywhere.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session

from raytx.actors.runtime.databases.mysql.driver import MysqlDriver

UNDONE_COMMIT: Final = (
    "a rollback of `db` has undone the commit of a second session, because a step on MySQL has "
    "only one connection: commit or roll back `db` before you use that session"
)
_CURRENT: Final = ContextVar["SecondSessions | None"]("raytx_second_sessions", default=None)


class SecondSessions:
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
