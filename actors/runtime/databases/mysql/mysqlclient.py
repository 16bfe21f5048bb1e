"""Makes a PyMySQL connection convert values and raise errors as mysqlclient does.

A step cannot use mysqlclient itself, whose C code lets raytx neither pipeline nor watch statements.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial, wraps
from typing import Any, Final

import pymysql
from pymysql.connections import TEXT_TYPES
from pymysql.constants import FIELD_TYPE

# The errors to which the two drivers give different classes.
_CLASSES: Final = dict.fromkeys((1169, 1364), "IntegrityError") | dict.fromkeys(
    (1166, 1263, 1366, 1367), "OperationalError"
)
_CURSORS: Final = ("Cursor", "DictCursor", "SSCursor", "SSDictCursor")
_UNKNOWN_COUNT: Final = 2**64 - 1
_MAY_RAISE: Final = (
    *("execute", "executemany", "callproc", "mogrify", "nextset", "close"),
    *("fetchone", "fetchmany", "fetchall"),
)
# mysqlclient replaces the converters of these types with its own.
_TEXTS: Final = {*TEXT_TYPES, FIELD_TYPE.JSON} - {FIELD_TYPE.BIT, FIELD_TYPE.GEOMETRY}


def imitate_mysqlclient(db: Any, driver: Any, *, has_binary_prefix: bool) -> None:
    """`driver` is the module MySQLdb, whose converters `db` has already."""

    def cursor(cursorclass: Any = None) -> Any:
        return _imitation_of(cursor_class_for(cursorclass or db.cursorclass), driver)(db)

    db.decoders = {kind: read for kind, read in db.decoders.items() if kind not in _TEXTS}
    db.escape = partial(_literal, db, has_binary_prefix=has_binary_prefix)
    db.cursor = cursor


def cursor_class_for(kind: type) -> Any:
    """Return PyMySQL's counterpart of a cursor class, or raise TypeError."""
    if issubclass(kind, pymysql.cursors.Cursor):
        return kind
    if kind.__module__ != "MySQLdb.cursors" or kind.__name__ not in _CURSORS:
        raise TypeError(
            f"a step runs on PyMySQL, which cannot use {kind.__name__}: choose one of "
            f"mysqlclient's own classes {', '.join(_CURSORS)}"
        )
    return getattr(pymysql.cursors, kind.__name__)


class _MysqlclientCursor(pymysql.cursors.Cursor):
    def execute(self, query: Any, args: Any = None) -> int:
        if args is not None:
            query = query if isinstance(query, str) else query.decode(self.connection.encoding)
            args = args if isinstance(args, dict) else tuple(args)
        if super().execute(query, args) == _UNKNOWN_COUNT:
            self.rowcount = -1
        self.lastrowid = self.lastrowid or 0
        return self.rowcount

    def fetchmany(self, size: int | None = None) -> Any:
        return tuple(super().fetchmany(size))

    def fetchall(self) -> Any:
        return tuple(super().fetchall())


@cache
def _imitation_of(kind: type, driver: Any) -> type:
    imitation = type(kind.__name__, (_MysqlclientCursor, kind), {})
    for name in _MAY_RAISE:
        setattr(imitation, name, _with_errors_of(driver, getattr(imitation, name)))
    return imitation


def _with_errors_of(driver: Any, method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(*values: Any, **options: Any) -> Any:
        try:
            return method(*values, **options)
        except pymysql.Error as error:
            name = _CLASSES.get(next(iter(error.args), 0), type(error).__name__)
            error.__class__ = _error_class(driver, name)
            raise

    return call


@cache
def _error_class(driver: Any, name: str) -> type:
    """Django and the app catch mysqlclient's class, while raytx knows PyMySQL's."""
    own = getattr(pymysql, name)
    return type(name, (own, getattr(driver, name)), {"__module__": own.__module__})


def _literal(
    db: Any, value: Any, _mapping: Mapping[type, Any] | None = None, *, has_binary_prefix: bool
) -> str:
    quote: Callable[[str | bytes], str] = partial(type(db).escape, db)
    if isinstance(value, str):
        return quote(value)
    if isinstance(value, bytes | bytearray):
        prefix = "_binary " if has_binary_prefix else ""
        return prefix + quote(_as_text(bytes(value), db.encoding))
    if type(value) in (tuple, list):
        return f"({','.join(map(db.escape, value))})"
    if type(value) in (set, frozenset):
        return quote(",".join(value))
    if (encode := db.encoders.get(type(value))) is None:
        return quote(str(value))
    text = encode(value, db.encoders)
    return text.decode(db.encoding) if isinstance(text, bytes) else str(text)


def _as_text(data: bytes, encoding: str) -> str | bytes:
    """Like mysqlclient, send bytes as text, which compares and converts unlike a binary value."""
    with suppress(UnicodeError):
        text = data.decode(encoding)
        if text.encode(encoding) == data:
            return text
    return data
