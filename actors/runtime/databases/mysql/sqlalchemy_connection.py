"""Lends a step's MySQL connection to SQLAlchemy, as the only connection of an engine."""

from contextlib import closing
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine, NullPool, create_engine
from sqlalchemy.exc import InvalidRequestError

from raytx.actors.runtime.databases.adapters.orm_objects import load_objects
from raytx.actors.runtime.databases.mysql.driver import MysqlDriver, check_level
from raytx.actors.runtime.databases.mysql.second_sessions import UNDONE_COMMIT, SecondSessions
from raytx.actors.runtime.databases.port import Handler
from raytx.actors.runtime.handlers.operation import Refused

_SECOND: Final = "on MySQL, a step has only one connection: pass `db` to this code"
_ENDED: Final = (
    "a session with bind=db.connection() has rolled back the transaction of `db` too: use "
    '`with db.begin_nested():`, or give that session join_transaction_mode="create_savepoint"'
)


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
